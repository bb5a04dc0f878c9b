/* Navigation, keyboard shortcuts, themes and connection status. */
const VIEWS = { overview: "overview", shards: "shards", keys: "browser", workflows: "workflows" };
const view = { name: "overview" };
const navLink = (name) => document.querySelector(`nav [data-view="${name}"]`);
/* Whether a view that loads data may do so: it is visible, and the caller's grants are known. */
const isShown = (name) => view.name === name && !document.hidden && login.asked && !login.needed;

function openView() {
  const [, name = "overview", query = ""] = /^#\/(\w+)(?:\?(.*))?$/.exec(location.hash) ?? [];
  view.name = Object.hasOwn(VIEWS, name) ? name : "overview";
  if (!mayView(view.name)) view.name = "keys";
  const fields = new URLSearchParams(view.name === name ? query : "");
  if (view.name === name) navLink(name).href = location.hash || "#/overview"; // the link leads back to this place
  byId("confirm").close();
  if (view.name === "shards") openShards(fields);
  if (view.name === "keys") openKeys(fields);
  if (view.name === "workflows") openRuns(fields);
  for (const [one, id] of Object.entries(VIEWS)) byId(id).hidden = one !== view.name;
  for (const link of document.querySelectorAll("nav a")) {
    if (link.dataset.view === view.name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  showTip("");
  draw(); // at once, so that no click meets the previous place's buttons
}

/* The verdict in the title and the header, whatever the view. */
function showStanding() {
  const gone = cluster.status === "gone", verdict = gone || login.needed || !mayMonitor() ? null : cluster.beat?.verdict, level = levelOf(verdict);
  const title = gone ? "○ disconnected · kvstore" : { good: "kvstore", "": "kvstore", bad: "● unavailable · kvstore" }[level] ?? `○ ${verdict.state} · kvstore`;
  if (document.title !== title) document.title = title;
  Object.assign(byId("standing"), { hidden: !verdict, className: `pill ${level}`, title: verdict?.text ?? "" });
  setText(byId("standing"), verdict?.state ?? "");
}

function showLink() {
  const { status, hello } = cluster;
  const link = byId("link");
  link.className = `link ${status}`;
  const text = { live: "live", gone: "disconnected", connecting: "connecting" }[status];
  if (link.lastChild.textContent !== text) link.lastChild.textContent = text;
  document.body.classList.toggle("stale", status === "gone");
  byId("cluster").textContent = hello ? hello.cluster.slice(0, 8) : "";
  byId("self").textContent = hello ? `${hello.node}, kvstore ${hello.version}` : location.host;
  showLost();
}

/* When disconnected, link to the other nodes' dashboards. */
function showLost() {
  const lost = byId("lost");
  lost.hidden = cluster.status !== "gone";
  if (lost.hidden) return;
  const others = cluster.nodes.filter((node) => node.state.up && node.name !== cluster.hello?.node);
  fill(lost, `${cluster.since} ${others.map((node) => node.address)}`, () => [
    `No connection to ${cluster.hello?.node ?? location.host} since ${clockTime(cluster.since)}. Reconnecting; the data below is out of date.`,
    ...others.slice(0, 5).map((node) => el("a", { href: `${location.protocol}//${node.address}/`, rel: "noreferrer" }, `open ${node.name}`)),
  ]);
}

/* One line per warning, with the nodes that report it. */
function showSecurity() {
  const names = new Map();
  for (const node of cluster.nodes) {
    for (const warning of node.security_warnings) names.set(warning, [...(names.get(warning) ?? []), node.name]);
  }
  const banner = byId("security");
  banner.hidden = !names.size;
  fill(banner, JSON.stringify([...names]), () => [...names].map(([warning, nodes]) =>
    el("p", {}, el("b", {}, nodes.length > 5 ? `${nodes.length} nodes` : nodes.join(", ")), `: ${warning}.`)));
}

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  readColours();
  changed();
}
function toggleTheme() {
  const theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  try { localStorage.setItem("kvstore-theme", theme); } catch { /* without storage, the theme lasts until reload */ }
  setTheme(theme);
}

function nextNode() {
  const names = cluster.nodes.map((node) => node.name);
  pickNode(names[names.indexOf(picked.node) + 1] ?? null);
}

function focusSearch() {
  if (view.name === "overview") go("shards");
  if (view.name === "workflows") goToRuns({ run: "" });
  byId({ shards: "find", keys: "prefix", workflows: runs.query.list ? "schedules-prefix" : "runs-id" }[view.name]).focus();
}

const turn = (step) => ({ workflows: turnRunsPage, shards: turnPage })[view.name]?.(step);
const go = (name) => goTo(navLink(name).hash);
const KEYS = {
  1: () => go("overview"), 2: () => go("shards"), 3: () => go("keys"), 4: () => go("workflows"), d: toggleTheme, n: nextNode,
  w: () => setWidth(picked.width === "equal" ? "size" : "equal"),
  k: () => { go("overview"); byId("ribbons").querySelector("canvas")?.focus(); },
  "/": focusSearch,
  "[": () => turn(-1), "]": () => turn(1), "?": () => byId("help").showModal(),
  Escape: () => { picked.shard = picked.node = null; showTip(""); changed(); },
};
addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || login.needed || document.querySelector("dialog[open]")) return;
  if (event.target.closest?.("input, textarea, select")) {
    if (event.key === "Escape") event.target.blur();
    return;
  }
  const action = Object.hasOwn(KEYS, event.key) ? KEYS[event.key] : null;
  if (!action) return;
  event.preventDefault();
  action();
});

document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // following the link would replace the address
  byId("main").focus();
});
byId("theme").addEventListener("click", toggleTheme);
byId("shortcuts").addEventListener("click", KEYS["?"]);
addEventListener("hashchange", openView);
addEventListener("resize", changed);
const dark = matchMedia("(prefers-color-scheme: dark)");
let stored = null;
try { stored = localStorage.getItem("kvstore-theme"); } catch { /* as above */ }
dark.addEventListener("change", () => { if (!stored) setTheme(dark.matches ? "dark" : "light"); });
onChange(showSecurity);
onChange(showLink);
setTheme(stored ?? (dark.matches ? "dark" : "light"));
openView();
refreshIdentity(); // also without a token: a client certificate may identify the caller
