/* Finds the keyspaces that have paused runs, on request. It reads the index of those runs (kvstore/runs/keys.py),
   because a list by status would read every run.
   Invariant: a keyspace that was not searched to the end is named, and never counted as having none. */
const SEARCHES_AT_ONCE = 4; // a browser opens six connections to a node, and the page needs two
const SEARCH_KEYSPACE_MS = 5_000, SEARCH_MS = 300_000, RUN_PARTITIONS = 16;
/* `found` maps a keyspace to the id of one paused run, and `unread` maps one to the reason. */
const pausedSearch = { stop: null, total: 0, done: 0, found: new Map(), unread: new Map(), at: 0 };
const partitionKey = (partition) => `workflows/${String(partition).padStart(2, "0")}/`;

/* The id of a paused run, or "". Each request reads one key, which also shows the partitions that can be skipped. */
async function firstPausedRun(keyspace, signal) {
  for (let partition = 0, cursor = ""; partition < RUN_PARTITIONS;) {
    const query = queryText({ start: `${partitionKey(partition)}paused/`, end: partitionKey(RUN_PARTITIONS), cursor, limit: 1, keys_only: true, consistent: "false" });
    const page = await fetchJson(`/v1/kv/${encodeURIComponent(keyspace)}?${query}`, { signal });
    cursor = page.items.length ? "" : page.cursor;
    if (cursor) continue;
    if (!page.items.length) break;
    const key = page.items[0].key ?? decodeField(page.items[0], "key"), id = /^workflows\/\d\d\/paused\/[^/]+\/([^/]+)$/.exec(key)?.[1];
    if (id) return decodeURIComponent(id);
    do partition += 1; while (partition < RUN_PARTITIONS && `${partitionKey(partition)}paused/` <= key);
  }
  return "";
}

async function searchPausedRuns() {
  const names = inNameOrder(runKeyspaces()), waiting = names.values(), stop = new AbortController();
  const ended = AbortSignal.any([stop.signal, AbortSignal.timeout(SEARCH_MS)]);
  Object.assign(pausedSearch, { stop, total: names.length, done: 0, found: new Map(), unread: new Map() });
  const takeTurns = async () => {
    for (const name of waiting) {
      try {
        const id = await firstPausedRun(name, AbortSignal.any([ended, AbortSignal.timeout(SEARCH_KEYSPACE_MS)]));
        if (id) pausedSearch.found.set(name, id);
      } catch (error) {
        pausedSearch.unread.set(name, ended.aborted ? "the search was stopped" : error.detail ?? "the node did not answer");
      }
      pausedSearch.done += 1;
      changed();
    }
  };
  changed();
  await Promise.all(Array.from({ length: SEARCHES_AT_ONCE }, takeTurns));
  Object.assign(pausedSearch, { stop: null, at: now() });
  changed();
}

function pausedSearchNote() {
  const { stop, total, done, found, unread, at } = pausedSearch;
  if (stop) return `Searched ${count(done)} of ${plural(total, "keyspace")}…`;
  if (!total) return "";
  const rest = unread.size ? ` ${count(unread.size)} could not be searched.` : "";
  return `At ${clockTime(at)}, ${count(found.size)} of ${plural(total - unread.size, "keyspace")} had paused runs.${rest}`;
}

function showPausedSearch() {
  const { stop, found, unread, at } = pausedSearch, { keyspace, status, run, list } = runs.query;
  byId("paused-search").hidden = Boolean(run || list) || runKeyspaces().length < 2;
  byId("paused-find").disabled = Boolean(stop);
  setText(byId("paused-note"), pausedSearchNote());
  const link = (name, level, text, title) => el("a", { class: `pill ${level}`, title, href: addressOf("workflows", { keyspace: name, status: "paused" }) }, text);
  fill(byId("paused-keyspaces"), `${at} ${found.size} ${unread.size}`, () => [
    ...inNameOrder(found.keys()).map((name) => link(name, "warning", name)),
    ...inNameOrder(unread.keys()).map((name) => link(name, "", `${name}: not searched`, unread.get(name)))]);
  const older = status === "paused" && runs.data?.cursor && !runs.data.runs?.length && found.get(keyspace); // the list has not reached it
  fill(byId("paused-older"), `${runs.path} ${older}`, () => (older ? ["The search found an older paused run: ", runLink(older)] : []));
}

byId("paused-find").addEventListener("click", () => { if (!pausedSearch.stop) searchPausedRuns(); });
onChange(() => { if (view.name === "workflows") showPausedSearch(); else pausedSearch.stop?.abort(); });
