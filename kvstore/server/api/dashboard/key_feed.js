/* Keeps the key browser's list current: open a watch, scan, then apply the watch's events.
   The events bring the scan's pages to one moment, so it need not have one, and locks no shard.
   Every interruption starts over with a new scan, so no resume token or history is needed.
   The list holds no values. With a delimiter, the list is one level: an entry is a key, or a folder that stands for all keys that begin with its name.
   Invariant: the list holds at most SCAN_LIMIT entries per page requested, and the work per second is bounded. */
const SCAN_LIMIT = 100, PAGES_MAX = 50; // pages stop at shard boundaries, so they may be short or empty
const FLOOD_CHARACTERS = 500_000; // of events per second, about 2,000 small ones; beyond that, scanning is cheaper
const RESCAN_MS = 2_000, WATCH_SILENT_MS = 25_000;
const FOLDER_CHECK_MS = 500, FOLDER_CHECKS_MAX = 10; // per round
/* `edge` is the last entry that the list covers, or null if it covers the whole range. */
const listing = { query: null, pages: 1, items: [], edge: null, status: "", problem: "", loaded: false, run: null };

const decodeItem = (item) => ({ ...item, key: decodeField(item, "key"), value: decodeField(item, "value") });

/* The name of the listed folder that holds the key, or null. The node applies the same rule. */
function folderOf(key) {
  const { prefix = "", delimiter } = listing.query, at = delimiter && key.startsWith(prefix) ? key.indexOf(delimiter, prefix.length) : -1;
  return at < 0 ? null : key.slice(0, at + delimiter.length);
}

function stopFollowing() {
  listing.run?.abort();
  listing.run = null;
}

async function follow() {
  stopFollowing();
  const { signal } = (listing.run = new AbortController());
  const { keyspace, prefix, start } = listing.query;
  const range = `${encodeURIComponent(keyspace)}?${start === undefined ? `prefix=${percent(prefix)}` : `start=${percent(start)}`}`;
  while (!signal.aborted && !login.needed) {
    const status = await followOnce(range, signal);
    if (signal.aborted) return;
    listing.status = status;
    changed();
    await pause(RESCAN_MS);
  }
}

/* Returns the status to show until the next attempt. Without a watch, the scan still runs. */
async function followOnce(range, stopped) {
  const connection = new AbortController(), signal = AbortSignal.any([stopped, connection.signal]);
  let status = "reconnecting", second = 0, characters = 0, timer = setTimeout(() => connection.abort(), WATCH_SILENT_MS);
  const rescan = () => { status = "refreshing"; connection.abort(); };
  const refill = () => { if (listing.edge !== null && listing.items.length < SCAN_LIMIT / 2) rescan(); };
  const take = (event) => {
    if (signal.aborted) return;
    takeChange(listing.query.keyspace, decodeItem(event));
    if (event.type === "delete") refill();
  };
  try {
    const response = await authorizedFetch(`/v1/watch/${range}&timeout_ms=${RESCAN_MS}`, { signal });
    await loadKeys(range, signal);
    if (!response.ok) return status;
    listing.status = "live";
    changed();
    dropEmptyFolders(signal, refill).catch(() => connection.abort());
    await readEvents(response.body, { put: take, delete: take }, (length) => {
      clearTimeout(timer);
      timer = setTimeout(() => connection.abort(), WATCH_SILENT_MS);
      if (performance.now() - second > 1_000) [second, characters] = [performance.now(), 0];
      characters += length;
      if (characters > FLOOD_CHARACTERS) rescan();
      signal.throwIfAborted();
    });
  } catch (error) {
    if (!signal.aborted) listing.problem = error.message;
  } finally {
    clearTimeout(timer);
    connection.abort();
  }
  return status;
}

async function loadKeys(range, signal) {
  const items = [], wanted = listing.pages * SCAN_LIMIT, { delimiter } = listing.query;
  const level = delimiter ? `&delimiter=${percent(delimiter)}` : "";
  let cursor = "";
  for (let pages = 0; cursor !== null && pages < listing.pages * PAGES_MAX && items.length < wanted; pages += 1) {
    const page = await fetchJson(`/v1/kv/${range}${level}&keys_only=true&consistent=false&limit=${Math.min(SCAN_LIMIT, wanted - items.length)}${cursor && `&cursor=${cursor}`}`, { signal });
    const folders = (page.folders ?? []).map((one) => ({ key: decodeField(one, "key"), folder: true }));
    items.push(...[...page.items.map(decodeItem), ...folders].sort((one, other) => (one.key < other.key ? -1 : 1)));
    cursor = page.cursor;
  }
  signal.throwIfAborted();
  Object.assign(listing, { items, edge: cursor === null ? null : items.at(-1)?.key ?? "", problem: "", loaded: true });
}

/* A delete may have emptied a folder, which only a scan can tell. A put during that scan keeps the folder. */
async function dropEmptyFolders(signal, dropped) {
  const { keyspace, delimiter } = listing.query;
  for (; delimiter && !signal.aborted; await pause(FOLDER_CHECK_MS)) {
    const doubted = listing.items.filter((one) => one.doubtedAt).sort((one, other) => one.doubtedAt - other.doubtedAt);
    for (const folder of doubted.slice(0, FOLDER_CHECKS_MAX)) {
      Object.assign(folder, { doubtedAt: 0, written: false });
      const query = `prefix=${percent(folder.key)}&delimiter=${percent(delimiter)}&limit=1&keys_only=true&consistent=false`;
      const page = await fetchJson(`/v1/kv/${encodeURIComponent(keyspace)}?${query}`, { signal });
      if (folder.written || page.items.length || page.folders.length || page.cursor !== null) continue;
      listing.items = listing.items.filter((one) => one !== folder);
      changed();
      dropped();
    }
  }
}

function isListed(key) {
  const { prefix = "", start = "" } = listing.query;
  return key.startsWith(prefix) && key >= start && (listing.edge === null || key <= listing.edge);
}

/* The scan, or the response to an edit, may already be ahead of a change. */
function takeChange(keyspace, item) {
  takeRecord(keyspace, item);
  if (keyspace !== listing.query?.keyspace) return;
  const folder = folderOf(item.key), key = folder ?? item.key, deleted = item.type === "delete";
  if (!isListed(key)) return;
  const { items } = listing, at = items.findLastIndex((one) => one.key < key) + 1, known = items[at]?.key === key;
  if (known && folder !== null) {
    if (deleted) items[at].doubtedAt ||= performance.now();
    else items[at].written = true;
    return;
  }
  if (known && items[at].mod_revision >= item.mod_revision) return;
  items.splice(at, known ? 1 : 0, ...(deleted ? [] : [folder === null ? { key, mod_revision: item.mod_revision } : { key, folder: true }]));
  if (items.length > listing.pages * SCAN_LIMIT) {
    items.pop();
    listing.edge = items.at(-1).key;
  }
}
