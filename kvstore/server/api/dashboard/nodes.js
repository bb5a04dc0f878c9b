/* The status line, the cluster totals and the node table. WARN comes from warn_levels.py. */
const NOTICES_SHOWN_MAX = 12;
const VERDICT_LEVELS = { healthy: "good", unavailable: "bad" };
const NOTICE_ACTIONS = {
  node: ({ node }) => pickNode(node),
  shards: () => goTo("#/shards?unwell=1"),
  keyspaces: () => byId("tenants").scrollIntoView(),
};
const levelOf = (verdict) => (verdict ? VERDICT_LEVELS[verdict.state] ?? "warning" : "");
const findingsOf = (node) => node.disk?.findings ?? [];
const reasonsOf = (node) => node.health?.reasons ?? [];

function showVerdict() {
  if (cluster.status === "gone") {
    fill(byId("verdict"), "gone", () => [el("strong", {}, el("i", { class: "dot" }), "Cluster status unknown: disconnected from this node")]);
    return;
  }
  const { verdict, notices } = cluster.beat;
  const level = levelOf(verdict);
  fill(byId("verdict"), JSON.stringify([verdict?.text, notices]), () => [
    el("strong", {}, el("i", { class: `dot ${level}` }), verdict?.text ?? "Asking the nodes…"),
    ...notices.slice(0, NOTICES_SHOWN_MAX).map((one) => (one.subject
      ? el("button", { type: "button", class: `pill ${one.level}`, click: () => NOTICE_ACTIONS[one.subject](one) }, one.text)
      : el("span", { class: `pill ${one.level}` }, one.text))),
    notices.length > NOTICES_SHOWN_MAX && el("span", { class: "pill" }, `and ${notices.length - NOTICES_SHOWN_MAX} more`),
  ]);
}

function showSums() {
  const alive = cluster.nodes.filter((node) => node.state.up).length;
  const data = cluster.shards.reduce((sum, shard) => sum + shard.bytes, 0);
  const used = cluster.nodes.reduce((sum, node) => sum + node.used_bytes, 0), capacity = cluster.nodes.reduce((sum, node) => sum + node.capacity_bytes, 0);
  const zones = new Set(cluster.nodes.map((node) => node.labels.zone).filter(Boolean));
  const rows = [
    ["Nodes alive", `${alive} of ${cluster.nodes.length}`], ["Zones", zones.size ? String(zones.size) : NONE], ["Shards", `${cluster.shards.length.toLocaleString("en")} + meta`],
    ["Data", bytes(data)], ["Disks", capacity ? `${Math.round((used / capacity) * 100)}% of ${bytes(capacity)}` : NONE],
    ["Placement driver", cluster.beat.driver ?? "none"],
  ];
  fill(byId("sums"), rows.join(), () => rows.map(([term, value]) => el("div", {}, el("dt", {}, term), el("dd", {}, value))));
  const { driver, driver_ready, driver_error } = cluster.beat;
  byId("driver").textContent = !driver ? `no placement driver: ${driver_error}` : driver_ready ? "" : `placement driver ${driver} is waiting for node reports`;
}

function meter(share, text, { level = "meter", tint } = {}) {
  const bar = el("i", { width: `${Math.round(Math.max(0, Math.min(1, share)) * 100)}%`, tint: level === "meter" ? tint : undefined });
  return el("span", { class: level }, el("span", { class: "track" }, bar), el("b", {}, text));
}

const isSelf = (node) => node.name === cluster.hello?.node;
const roundTrip = (node) => [millis(node.state.up ? node.round_trip_ms : null)];
function healthNotes(node) {
  if (node.replacing) return ["it has lost its data directory, and is replacing itself"];
  if (reasonsOf(node).length) return reasonsOf(node).map((reason) => reason.text);
  return node.health?.probation_seconds ? [`no leaders for ${duration(node.health.probation_seconds * 1000)}`] : [];
}

const NODE_CELLS = [
  ["Node", (node) => [el("span", { class: "name" }, el("i", { tint: tintOf(node.place) }), node.name, isSelf(node) && el("span", { class: "self" }, "this node")), ...[node.address, node.labels.host].filter(Boolean).map((text) => el("span", { class: "where" }, text))], (node) => [node.name, node.address, node.labels.host, isSelf(node)]],
  ["State", (node) => [el("span", { class: `pill ${node.state.level}`, title: node.state_age_ms === null ? "" : `for ${duration(node.state_age_ms)}` }, node.state.text), ...healthNotes(node).map((text) => el("span", { class: "scrub" }, text))], (node) => [node.state.text, healthNotes(node)]],
  ["Zone", (node) => [node.labels.zone ?? NONE], (node) => [node.labels.zone]],
  ["Leaders", (node, most) => [meter(node.leaders / most.leaders, count(node.leaders), { tint: tintOf(node.place) })], (node, most) => [node.leaders, most.leaders]],
  ["Replicas", (node, most) => [meter(node.replicas / most.replicas, count(node.replicas), { tint: tintOf(node.place) })], (node, most) => [node.replicas, most.replicas]],
  ["Reads/s", (node) => [count(node.reads)], (node) => [count(node.reads)]],
  ["Writes/s", (node) => [count(node.writes)], (node) => [count(node.writes)]],
  ["Write p99", (node) => [millis(node.commit_p99_ms)], (node) => [node.commit_p99_ms]],
  ["Fsync p99", (node) => [millis(node.fsync_p99_ms)], (node) => [node.fsync_p99_ms]],
  ["Disk", (node) => [...diskCell(node), ...scrubNotes(node).map((text) => el("span", { class: "scrub" }, text))], (node) => [node.used_bytes, node.capacity_bytes, node.disk_full, scrubNotes(node)]],
  ["Round trip", roundTrip, roundTrip],
  ["Uptime", (node) => [duration(node.uptime_ms)], (node) => [duration(node.uptime_ms)]],
];

function diskCell(node) {
  if (!node.capacity_bytes) return [NONE];
  const share = node.used_bytes / node.capacity_bytes;
  const isShort = node.space ? node.space.free_bytes < node.space.low_bytes : share > WARN.disk_used;
  const level = node.disk_full ? "meter full" : isShort ? "meter hot" : "meter";
  const cell = meter(share, `${Math.round(share * 100)}%`, { level });
  cell.title = `${bytes(node.used_bytes)} of ${bytes(node.capacity_bytes)}`;
  return [cell];
}

function scrubNotes({ disk }) {
  if (!disk) return [];
  const { interval_seconds, finished_ms, age_seconds } = disk.scrub;
  const [size, unit] = [[86_400, "d"], [3_600, "h"], [60, "m"]].find(([seconds]) => age_seconds >= seconds) ?? [60, "m"];
  const scrub = !interval_seconds ? "scrub off" : finished_ms ? `scrubbed ${Math.floor(age_seconds / size)}${unit} ago` : "not scrubbed yet";
  return disk.scrub.protected ? [scrub] : [scrub, "not fully protected"];
}

const FINDINGS_SHOWN_MAX = 12;
/* Unrepaired damage first, then the newest. */
function showDamage() {
  const all = cluster.nodes.flatMap((node) => findingsOf(node).map((one) => ({ ...one, node: node.name, when: ago(one.repaired_ms || one.found_ms) })));
  all.sort((a, b) => Boolean(a.repaired_ms) - Boolean(b.repaired_ms) || b.found_ms - a.found_ms);
  byId("damage").hidden = !all.length;
  fill(byId("damage"), JSON.stringify(all), () => [
    ...all.slice(0, FINDINGS_SHOWN_MAX).map((one) => el("li", {},
      el("span", { class: `pill ${one.repaired_ms ? "warning" : "bad"}` }, one.repaired_ms ? "repaired" : "damaged"),
      " ", el("b", {}, one.node), ` ${one.text} `, el("span", { class: "dim" }, one.when))),
    all.length > FINDINGS_SHOWN_MAX && el("li", { class: "dim" }, `and ${all.length - FINDINGS_SHOWN_MAX} more: see kvctl doctor`),
  ]);
}

const NUMERIC = new Set(["Reads/s", "Writes/s", "Write p99", "Fsync p99", "Round trip", "Uptime"]);
function makeNode() {
  return el("tr", {}, ...NODE_CELLS.map(([label], index) => el(index ? "td" : "th", index ? { "data-label": label, class: NUMERIC.has(label) ? "n" : undefined } : { scope: "row" })));
}

function showNodes() {
  const most = { leaders: Math.max(1, ...cluster.nodes.map((node) => node.leaders)), replicas: Math.max(1, ...cluster.nodes.map((node) => node.replicas)) };
  keyed(byId("nodes").tBodies[0], cluster.nodes, (node) => node.name, makeNode, (row, node) => {
    row.className = node.state.up ? "" : "gone";
    NODE_CELLS.forEach(([, make, signature], index) => {
      fill(row.children[index], JSON.stringify([node.place, document.documentElement.dataset.theme, ...signature(node, most)]), () => make(node, most));
    });
  });
}

onChange(() => {
  if (view.name !== "overview" || !cluster.beat) return;
  showVerdict();
  showSums();
  showNodes();
  showDamage();
});
