/* The key browser. Editing requires --dashboard-writes and uses compare-and-set, so concurrent writes are never lost. */
const browser = { chosen: null, opened: false };

const isText = (data) => { try { utf8.decode(bytesOf(data)); return true; } catch { return false; } };

function scan(query) {
  stopFollowing();
  Object.assign(listing, { query, pages: 1, items: [], edge: null, status: "", problem: "", loaded: false });
  choose(null);
}

const typedDelimiter = () => fromText(byId("delimiter").value);
const typable = (key) => (fromText(keyText(key)) === key ? keyText(key) : ""); // a field cannot hold a binary key

function openFolder(prefix) {
  byId("prefix").value = typable(prefix);
  scan({ ...listing.query, prefix });
  byId("path").focus(); // the button that had the focus is about to be removed
}

/* The folders that lead to the listed prefix, from the top of the keyspace ("") down. */
function ancestors() {
  const { prefix = "", delimiter } = listing.query ?? {}, found = [""];
  for (let at; delimiter && (at = prefix.indexOf(delimiter, found.at(-1).length)) >= 0;) found.push(prefix.slice(0, at + delimiter.length));
  return found;
}

function showPath(folders) {
  const { keyspace, prefix, delimiter } = listing.query ?? {}, grants = ownGrants();
  const mayList = (folder) => grants?.some((grant) => grant.keyspace === keyspace && folder.startsWith(decodeField(grant, "prefix"))) ?? true;
  fill(byId("path"), JSON.stringify([listing.query, grants]), () => (delimiter ? folders : []).map((folder, depth) => {
    const name = depth ? keyText(folder.slice(folders[depth - 1].length)) : keyspace;
    if (folder === prefix || !mayList(folder)) return el("span", { "aria-current": folder === prefix && "location" }, name);
    return el("button", { type: "button", click: () => openFolder(folder) }, name);
  }));
}

function showFound(problem) {
  const { items, edge, status, loaded } = listing, folders = ancestors(), inside = folders.at(-1).length;
  showPath(folders);
  keyed(byId("found"), items, (item) => `${Boolean(item.folder)} ${inside} ${item.key}`, (item) => el("li", {}, el("button", {
    type: "button", class: item.folder && "folder", title: keyText(item.key),
    click: (event) => (item.folder ? openFolder(item.key) : choose(event.currentTarget.item)),
  }, el("span", { class: "key" }, keyText(item.key.slice(inside) || item.key)), el("span", { class: "dim" }))), ({ firstChild: button }, item) => {
    button.item = item;
    button.setAttribute("aria-current", !item.folder && item.key === browser.chosen?.key);
    fill(button.lastChild, item.value?.length ?? "folder", () => [item.folder ? "folder" : bytes(item.value.length)]);
  });
  byId("found-none").textContent = problem || (!loaded ? "Loading…" : edge === null ? "No matching keys." : "No matching keys so far. Select More to continue.");
  byId("found-none").hidden = !problem && items.length > 0;
  byId("more").hidden = edge === null;
  Object.assign(byId("following"), { hidden: !status, className: `pill ${status === "live" ? "good" : "warning"}` });
  fill(byId("following"), status, () => [status]);
}

function choose(item) {
  browser.chosen = item;
  byId("editor").replaceChildren();
  byId("actions").signature = null;
  if (item) followDetails();
  showChosen();
  changed();
}

/* The buttons outlive changes of the value, so that a busy key can be edited too. */
function showChosen() {
  const item = browser.chosen, exists = item && item.type !== "delete";
  byId("key-details").hidden = !item;
  byId("ttl").hidden = !exists;
  fill(byId("current"), `${exists} ${item?.mod_revision} ${item?.key}`, () => {
    if (!exists) return [el("p", { class: "empty" }, item ? `${keyText(item.key)} was deleted or has expired.` : "Select a key to see its value.")];
    const shard = shardOfKey(item.key, Number(Object.keys(cluster.keyspaces).find((number) => keyspaceName(number) === listing.query.keyspace)));
    const [text, form] = pretty(item.value);
    const facts = [
      `revision ${item.mod_revision}`, `create revision ${item.create_revision}`, `version ${item.version}`, bytes(item.value.length),
      shard ? `shard ${shard.id}, leader ${shard.leader ?? "none"}` : "", form,
    ];
    return [
      el("h3", {}, keyText(item.key)), el("p", { class: "facts" }, ...facts.filter(Boolean).map((fact) => el("span", {}, fact))),
      el("pre", { tabindex: "0", "aria-label": "Value" }, text),
    ];
  });
  const editable = exists && mayEdit(listing.query.keyspace, item.key), text = editable && (item.isText ??= isText(item.value));
  fill(byId("actions"), `${editable} ${text}`, () => [
    text && el("button", { type: "button", click: () => edit(browser.chosen) }, "Edit"),
    editable && el("button", { type: "button", class: "danger", click: (event) => remove(event.target) }, "Delete"),
  ]);
}

const PRETTY_MAX = 200_000; // characters; more would make the page slow
function pretty(value) {
  if (!value) return ["", "empty"];
  if (!isText(value)) {
    const rows = [];
    for (let at = 0; at < Math.min(value.length, 4_096); at += 16) {
      const part = value.slice(at, at + 16);
      const hex = Array.from(part, (character) => character.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
      rows.push(`${at.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${part.replace(/[^\x20-\x7e]/g, ".")}`);
    }
    return [rows.join("\n") + (value.length > 4_096 ? "\n…" : ""), "binary"];
  }
  const text = utf8.decode(bytesOf(value));
  if (text.length > PRETTY_MAX) return [`${text.slice(0, PRETTY_MAX)}…`, "text, truncated"];
  try {
    const parsed = JSON.parse(text);
    // Skip formatting if JavaScript might round a large number.
    if (typeof parsed === "object" && !/[0-9]{16}/.test(text)) return [JSON.stringify(parsed, null, 2), "JSON"];
  } catch { /* not JSON: show as text */ }
  return [text, "text"];
}

/* -- editing -- */

/* Without `key`: whether any key of the keyspace may be edited. */
function mayEdit(keyspace, key) {
  const allows = (grant) => grant.keyspace === keyspace && grant.access !== "read" && (key?.startsWith(decodeField(grant, "prefix")) ?? true);
  return Boolean(cluster.hello?.writes) && (ownGrants()?.some(allows) ?? true);
}

async function change(operation) {
  const keyspace = listing.query?.keyspace ?? byId("keyspace").value;
  return fetchJson(`/v1/batch/${encodeURIComponent(keyspace)}`, {
    method: "POST", body: JSON.stringify({ operations: [{ op: "cas", ...operation }] }), headers: { "Content-Type": "application/json" },
  });
}

function edit(item) {
  const keyField = el("input", { class: "key", "aria-label": "Key", placeholder: "key", hidden: Boolean(item) });
  keyField.value = typable(ancestors().at(-1));
  const area = el("textarea", { "aria-label": "Value", spellcheck: "false" });
  area.value = item ? utf8.decode(bytesOf(item.value)) : "";
  const feedback = el("span", { role: "status" });
  let warned = false;
  /* A plain write would remove the key's TTL or detach it from its lease. */
  const remainingTtl = () => fetchJson(`/v1/ttl/${keyPath(item.key)}`).catch((error) => {
    if (warned) return {};
    warned = true;
    throw new Error(`Cannot read the TTL: ${error.message}. Save again to store the value without a TTL or lease.`);
  });
  const save = async () => {
    const key = item ? item.key : fromText(keyField.value), value = fromText(area.value), { query } = listing;
    try {
      const condition = item ? { revision: item.mod_revision, ...(await remainingTtl()) } : { absent: true };
      if (listing.query !== query) return;
      const { revision } = await (condition.lease
        ? fetchJson(`/v1/kv/${keyPath(key)}?lease=${condition.lease}`, { method: "PUT", body: bytesOf(value), headers: { "If-Match": `"${condition.revision}"` } })
        : change({ key_base64: toBase64(key), value_base64: toBase64(value), ...condition }));
      const saved = { key, value, mod_revision: revision, create_revision: item?.create_revision ?? revision, version: (item?.version ?? 0) + 1 };
      if (listing.query !== query) return;
      if (key !== browser.chosen?.key) browser.chosen = saved;
      takeChange(saved);
      choose(browser.chosen);
    } catch (error) {
      feedback.textContent = error.code === "CONFLICT" ? (item ? "The key changed after you loaded it. Cancel to see the new value." : "This key already exists.") : error.message;
    }
  };
  byId("editor").replaceChildren(el("h3", {}, item ? keyText(item.key) : "New key"), keyField, area, el("div", { class: "row" },
    el("button", { type: "button", class: "primary", click: save }, "Save"), el("button", { type: "button", click: () => choose(browser.chosen) }, "Cancel"), feedback));
  (item ? area : keyField).focus();
}

/* Deletes only the revision that was shown at the first click. */
async function remove(button) {
  const { item } = button, { query } = listing;
  button.item = item ? null : browser.chosen;
  if (!item) {
    button.textContent = "Really delete?";
    return;
  }
  try {
    const { revision } = await change({ key_base64: toBase64(item.key), revision: item.mod_revision });
    if (listing.query === query) takeChange({ type: "delete", key: item.key, mod_revision: revision });
  } catch (error) {
    button.textContent = error.code === "CONFLICT" ? "The key has changed. Delete" : error.message;
  }
}

/* -- event handlers -- */

byId("scan").addEventListener("submit", (event) => {
  event.preventDefault();
  scan({ keyspace: byId("keyspace").value, prefix: fromText(byId("prefix").value), delimiter: typedDelimiter() });
});
byId("more").addEventListener("click", () => { listing.pages += 1; follow(); });
byId("new").addEventListener("click", () => edit(null));

function scanGrant(grant) {
  byId("keyspace").value = grant.keyspace;
  byId("prefix").value = grant.prefix ?? "";
  scan({ keyspace: grant.keyspace, prefix: decodeField(grant, "prefix"), delimiter: typedDelimiter() });
}

function showBrowser() {
  const grants = ownGrants();
  const names = grants ? [...new Set(grants.map((grant) => grant.keyspace))] : Object.values(cluster.keyspaces);
  fill(byId("grants"), JSON.stringify(grants), () => (grants ?? []).map((grant) => el(
    "button", { type: "button", class: "pill", click: () => scanGrant(grant) },
    `${grant.keyspace}: ${keyText(decodeField(grant, "prefix")) || "all keys"} (${grant.access})`,
  )));
  byId("scan").hidden = grants?.length === 0;
  fill(byId("keyspace"), names.join("\n"), () => names.map((name) => el("option", {}, name)));
  byId("new").hidden = !mayEdit(listing.query?.keyspace);
  byId("mode").textContent = cluster.hello?.writes ? "" : grants ? "read-only" : "read-only; start the node with --dashboard-writes to edit keys";
  if (!browser.opened && names.length) {
    browser.opened = true;
    if (grants && !browser.wanted) scanGrant(grants[0]);
    else scan(browser.wanted ?? { keyspace: names[0], prefix: "", delimiter: typedDelimiter() });
  }
  if (listing.query && !listing.run) follow();
  showFound(grants?.length === 0 ? "You have no grant on any keyspace, so keys and values are not shown." : listing.problem);
  showChosen();
}

function openKeys(fields) {
  if (!fields.has("start")) return;
  browser.wanted = { keyspace: fields.get("keyspace") ?? "default", start: atob(fields.get("start")) };
  browser.opened = false;
}
/* Only a visible list holds a watch: browsers allow six connections per host. */
onChange(() => (view.name === "keys" && !document.hidden ? showBrowser() : stopFollowing()));
document.addEventListener("visibilitychange", () => (document.hidden ? stopFollowing() : changed()));
