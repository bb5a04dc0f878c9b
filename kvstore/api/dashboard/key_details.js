/* The selected key's TTL and history. The TTL is polled, because changing it causes no event. */
const DETAILS_MS = 1_000, HISTORY_SHOWN = 20, PREVIEW_MAX = 120;
let detailsRun = 0;
const keyPath = (key) => `${encodeURIComponent(listing.query.keyspace)}/${percent(key)}`;

async function followDetails() {
  const run = (detailsRun += 1), current = () => run === detailsRun && browser.chosen && !login.needed;
  const path = keyPath(browser.chosen.key);
  const signal = () => AbortSignal.timeout(SILENT_MS);
  let shown = "";
  byId("ttl").textContent = "";
  showHistory({ changes: [], note: "" });
  if (/^\.\.?$/.test(browser.chosen.key)) return; // browsers drop these path segments, even when encoded
  for (; current(); await pause(DETAILS_MS)) {
    if (!listing.run) continue;
    const { type, mod_revision: revision } = browser.chosen, state = `${type === "delete"} ${revision}`;
    const [ttl, past] = await Promise.all([type === "delete" ? "" : loadTtl(path, signal()), state !== shown && loadHistory(path, signal())]);
    if (!current()) return;
    byId("ttl").textContent = ttl;
    if (past) showHistory(past);
    if (past && !past.failed) shown = state;
  }
}

async function loadTtl(path, signal) {
  try {
    const { ttl, lease } = await fetchJson(`/v1/ttl/${path}`, { signal });
    return ttl === null ? "no TTL" : `expires in ${duration(ttl * 1_000)}${lease ? ` unless lease ${lease} is renewed` : ""}`;
  } catch {
    return "TTL unknown";
  }
}

async function loadHistory(path, signal) {
  const changes = [];
  let cursor = "";
  try {
    for (let pages = 0; cursor !== null && pages < HISTORY_SHOWN && changes.length < HISTORY_SHOWN; pages += 1) {
      const page = await fetchJson(`/v1/history/${path}?limit=${HISTORY_SHOWN - changes.length}${cursor && `&cursor=${cursor}`}`, { signal });
      changes.push(...page.changes);
      cursor = page.cursor;
    }
  } catch (error) {
    return { changes, note: error.message, failed: true };
  }
  if (cursor !== null) return { changes, note: "kvctl history lists any older changes." };
  if (!changes.length) return { changes, note: "No changes are retained." };
  return { changes, note: changes.at(-1).version === 1 ? "" : "Older changes are no longer retained." };
}

function showHistory({ changes, note }) {
  byId("history-note").textContent = note;
  keyed(byId("history"), changes, (one) => one.mod_revision, (one) => {
    const label = el("span", { class: "dim" }, `revision ${one.mod_revision}`);
    if (one.type === "delete") return el("li", { class: "deleted" }, label, el("span", { class: "pill bad" }, "deleted"));
    const value = decodeField(one, "value"), [text, form] = pretty(value);
    const preview = form === "binary" || !value ? `${form}, ${bytes(value.length)}` : text.slice(0, PREVIEW_MAX);
    return el("li", {}, el("details", {}, el("summary", {}, label, el("span", { class: "key" }, preview)), el("pre", { tabindex: "0" }, text)));
  }, () => {});
}
