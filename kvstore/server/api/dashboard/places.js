/* The user's place, which is the page's address, and unsent input, which is in the tab's sessionStorage.
   Invariant: a view takes its keyspace from the address. A menu only changes the address, and shows what that says. */
const queryText = (fields) => new URLSearchParams(Object.entries(fields).filter(([, value]) => value)).toString();
const addressOf = (name, fields) => `#/${name}?${queryText(fields)}`.replace(/\?$/, "");

/* `replace` adds no entry to the browser's history. */
function goTo(address, { replace = false } = {}) {
  if (address !== location.hash) history[replace ? "replaceState" : "pushState"](null, "", address);
  openView();
}

/* tenant-2 comes before tenant-10. */
const NAME_ORDER = new Intl.Collator("en", { numeric: true });
const inNameOrder = (names) => [...names].sort(NAME_ORDER.compare);

function showKeyspaces(menu, known, keyspace) {
  const names = inNameOrder(new Set([...known, keyspace])).filter(Boolean);
  fill(menu, JSON.stringify(names), () => names.map((name) => el("option", { value: name }, name)));
  if (menu.value !== keyspace) menu.value = keyspace;
}

const drafts = new Map(JSON.parse(recall("drafts") || "[]"));
let draftsStored = true;

/* Without `draft`, forgets it. */
function keepDraft(id, draft) {
  if (draft) drafts.set(id, draft);
  else drafts.delete(id);
  draftsStored = remember("drafts", JSON.stringify([...drafts]));
  if (!draftsStored) remember("drafts", ""); // an older draft must not come back
}

function forgetDrafts() {
  drafts.clear();
  keepDraft("");
}

addEventListener("beforeunload", (event) => { if (drafts.size && !draftsStored) event.preventDefault(); });
