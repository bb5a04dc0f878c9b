/* The key browser: its address, its controls and its list. */
const KEY_FIELDS = ["keyspace", "prefix", "start", "delimiter", "flat", "pages", "key", "new"];
const LIST_PAGES_MAX = 50;
/* `fields` mirrors the address, where keys are escaped text. */
const browser = { fields: {} };

const keysAddress = (changes) => addressOf("keys", { ...browser.fields, ...changes });
const GRANT_PILLS_MAX = 64; // patterns can give more; then only the chosen keyspace's are shown
const NO_KEY = { key: "", new: "" }, WHOLE_KEYSPACE = { ...NO_KEY, prefix: "", start: "", pages: "" };
const openFolder = (prefix, changes) => goTo(keysAddress({ ...WHOLE_KEYSPACE, prefix: keyText(prefix), ...changes }));
const openKey = (key, options) => goTo(keysAddress({ ...NO_KEY, key: keyText(key) }), options);

/* The top of what the caller may list in a keyspace. */
const topOf = (keyspace) => decodeField(ownGrants()?.find((grant) => grant.keyspace === keyspace) ?? {}, "prefix");

/* Without `key`: whether any key of the keyspace may be changed. */
function mayEdit(keyspace, key) {
  const allows = (grant) => grant.keyspace === keyspace && grant.access !== "read" && (key?.startsWith(decodeField(grant, "prefix")) ?? true);
  return cluster.writes && (ownGrants()?.some(allows) ?? true);
}

function openKeys(parameters) {
  const fields = (browser.fields = Object.fromEntries(KEY_FIELDS.map((name) => [name, parameters.get(name) ?? ""])));
  const { keyspace } = fields, delimiter = fields.flat ? "" : unescaped(fields.delimiter || "/");
  const query = !keyspace ? null : fields.start ? { keyspace, start: unescaped(fields.start) } : { keyspace, prefix: unescaped(fields.prefix), delimiter };
  const pages = Math.max(1, Math.min(LIST_PAGES_MAX, parseInt(fields.pages, 10) || 1));
  if (JSON.stringify(query) !== JSON.stringify(listing.query)) {
    stopFollowing();
    Object.assign(listing, { query, items: [], edge: null, status: "", problem: "", loaded: false });
    byId("prefix").value = fields.prefix;
    byId("delimiter").value = keyText(query && !query.delimiter ? "" : delimiter);
  }
  if (pages !== listing.pages) stopFollowing();
  listing.pages = pages;
  choose(keyspace, keyspace && !fields.new ? unescaped(fields.key) : "");
}

/* The folders that lead to the listed prefix, from the top of the keyspace ("") down. */
function ancestors() {
  const { prefix = "", delimiter } = listing.query ?? {}, found = [""];
  for (let at; delimiter && (at = prefix.indexOf(delimiter, found.at(-1).length)) >= 0;) found.push(prefix.slice(0, at + delimiter.length));
  return found;
}

function enterFolder(prefix) {
  openFolder(prefix);
  byId("path").focus(); // the button that had the focus has been removed
}

function showPath(folders) {
  const { keyspace, prefix, start } = listing.query ?? {}, grants = ownGrants();
  const mayList = (folder) => grants?.some((grant) => grant.keyspace === keyspace && folder.startsWith(decodeField(grant, "prefix"))) ?? true;
  fill(byId("path"), JSON.stringify([listing.query, grants]), () => [...(keyspace ? folders : []).map((folder, depth) => {
    const name = depth ? keyText(folder.slice(folders[depth - 1].length)) : keyspace;
    if (folder === prefix || !mayList(folder)) return el("span", { "aria-current": folder === prefix && "location" }, name);
    return el("button", { type: "button", click: () => enterFolder(folder) }, name);
  }), start && el("span", { "aria-current": "location" }, `from ${keyText(start)}`)]);
}

function showFound(problem) {
  const { items, edge, status, loaded } = listing, folders = ancestors(), inside = folders.at(-1).length;
  showPath(folders);
  keyed(byId("found"), items, (item) => `${Boolean(item.folder)} ${inside} ${item.key}`, (item) => el("li", {}, el("button", {
    type: "button", class: item.folder && "folder", title: keyText(item.key), click: () => (item.folder ? enterFolder(item.key) : openKey(item.key)),
  }, el("span", { class: "key" }, keyText(item.key.slice(inside) || item.key)), item.folder && el("span", { class: "dim" }, "folder"))), ({ firstChild: button }, item) => {
    button.setAttribute("aria-current", !item.folder && item.key === chosen?.key);
  });
  byId("found-none").textContent = problem || (!loaded ? "Loading…" : edge === null ? "No matching keys." : "No matching keys so far. Select More to continue.");
  byId("found-none").hidden = !problem && items.length > 0;
  byId("more").hidden = edge === null;
  byId("more").disabled = listing.pages === LIST_PAGES_MAX;
  Object.assign(byId("following"), { hidden: !status, className: `pill ${status === "live" ? "good" : "warning"}` });
  setText(byId("following"), status);
}

function showBrowser() {
  const grants = ownGrants(), { keyspace } = browser.fields;
  const names = grants ? grants.map((grant) => grant.keyspace) : Object.values(cluster.keyspaces);
  if (!keyspace && names.length) return goTo(keysAddress({ keyspace: names[0], prefix: browser.fields.prefix || keyText(topOf(names[0])) }), { replace: true });
  const pills = grants?.filter((grant) => grants.length <= GRANT_PILLS_MAX || grant.keyspace === keyspace);
  fill(byId("grants"), JSON.stringify(pills), () => (pills ?? []).map((grant) => el(
    "button", { type: "button", class: "pill", click: () => openFolder(decodeField(grant, "prefix"), { keyspace: grant.keyspace }) },
    `${grant.keyspace}: ${keyText(decodeField(grant, "prefix")) || "all keys"} (${grant.access})`,
  )));
  byId("scan").hidden = grants?.length === 0;
  showKeyspaces(byId("keyspace"), names, keyspace);
  byId("new").hidden = !keyspace || !mayEdit(keyspace);
  byId("mode").textContent = cluster.writes ? "" : grants ? "read-only" : "read-only; start the node with --dashboard-writes to edit keys";
  if (listing.query && !listing.run) follow();
  showFound(grants?.length === 0 ? "You have no grant on any keyspace, so keys and values are not shown." : listing.problem);
  showChosen();
  showEditor();
}

byId("scan").addEventListener("submit", (event) => {
  event.preventDefault();
  const delimiter = byId("delimiter").value;
  stopFollowing(); // the same address is scanned again too
  openFolder(unescaped(byId("prefix").value), { delimiter: delimiter === "/" ? "" : delimiter, flat: delimiter ? "" : "1" });
});
byId("keyspace").addEventListener("change", ({ target: { value: keyspace } }) => {
  const prefix = unescaped(byId("prefix").value), top = topOf(keyspace);
  openFolder(prefix.startsWith(top) ? prefix : top, { keyspace });
});
byId("more").addEventListener("click", () => goTo(keysAddress({ pages: listing.pages + 1 }), { replace: true }));
byId("new").addEventListener("click", () => goTo(keysAddress({ ...NO_KEY, new: "1" })));

/* Only a visible list holds a watch: browsers allow six connections per host. */
onChange(() => (isShown("keys") ? showBrowser() : stopFollowing()));
document.addEventListener("visibilitychange", () => (document.hidden ? stopFollowing() : changed()));
