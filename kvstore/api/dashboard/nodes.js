/* The status line, the cluster totals and the node table. WARN comes from warn_levels.py. */
const isScrubOverdue = ({ disk }) => Boolean(disk) && disk.scrub.age_limit_seconds > 0 && disk.scrub.age_seconds > disk.scrub.age_limit_seconds;

function issues() {
  const found = [];
  const add = (level, text, action) => found.push({ level, text, action });
  const leaderless = cluster.shards.filter((shard) => shard.trouble === TROUBLE.leaderless);
  const stuck = cluster.shards.filter((shard) => shard.trouble === TROUBLE.quorum);
  const missing = cluster.shards.filter((shard) => shard.trouble === TROUBLE.missing);
  const open = () => { location.hash = "#/shards?unwell=1"; };
  // Offsets are relative to the serving node, whose own clock may be wrong, so compare with the median.
  const clocks = cluster.nodes.map((node) => node.clock_ms).filter((ms) => ms !== null).sort((a, b) => a - b);
  const median = clocks[(clocks.length - 1) >> 1] ?? 0;
  if (leaderless.length) add("bad", `${plural(leaderless.length, "shard")} without a leader`, open);
  if (stuck.length) add("bad", `${plural(stuck.length, "shard")} without a quorum`, open);
  for (const node of cluster.nodes) {
    const show = () => pickNode(node.name);
    if (node.state.level !== "good") add(node.state.level, `${node.name}: ${node.state.text}`, show);
    const used = node.capacity_bytes ? node.used_bytes / node.capacity_bytes : 0;
    if (used > WARN.disk_used && !node.disk_full) add("warning", `${node.name}: disk ${Math.round(used * 100)}% full`, show);
    if (findingsOf(node).length && !unrepaired(node).length) add("warning", `${node.name}: disk damage repaired`, () => byId("damage").scrollIntoView({ block: "center" }));
    if (isScrubOverdue(node)) add("warning", `${node.name}: scrub overdue`, show);
    const off = (node.clock_ms ?? median) - median;
    if (Math.abs(off) > WARN.clock_ms && node.state.text !== AILMENTS.clock) add("warning", `${node.name}: clock ${off > 0 ? "ahead" : "behind"} by ${duration(Math.abs(off))}`, show);
    if (node.stall_p99_ms > WARN.stall_ms) add("warning", `${node.name}: event loop lag p99 ${millis(node.stall_p99_ms)}`, show);
    if (node.fsync_p99_ms > WARN.fsync_ms) add("warning", `${node.name}: fsync p99 ${millis(node.fsync_p99_ms)}`, show);
  }
  const heaviest = cluster.beat.keyspaces ?? [];
  if (heaviest.some(isShedding)) add("warning", `overloaded: the heaviest keyspace is ${heaviest[0].name}`, () => byId("tenants").scrollIntoView());
  if (missing.length) add("warning", `${plural(missing.length, "shard")} with a replica down`, open);
  const versions = new Set(cluster.nodes.filter((node) => node.state.up && node.version).map((node) => node.version));
  if (versions.size > 1) add("warning", `mixed versions: ${[...versions].sort().join(", ")}`);
  if (!cluster.beat.driver) add("warning", "no placement driver");
  return found;
}

function showVerdict() {
  if (cluster.status === "gone") {
    document.title = "○ disconnected · kvstore";
    fill(byId("verdict"), "gone", () => [el("strong", {}, el("i", { class: "dot" }), "Cluster status unknown: disconnected from this node")]);
    return;
  }
  const found = issues();
  const isBroken = cluster.shards.some((shard) => shard.trouble >= TROUBLE.quorum) || cluster.nodes.some((node) => node.disk_full);
  const worst = isBroken ? "bad" : found.length ? "warning" : "good";
  const alive = cluster.nodes.filter((node) => node.state.up).length;
  const text = {
    good: `Healthy: ${plural(alive, "node")} alive, ${cluster.shards.length === 1 ? "the shard has a leader" : `all ${plural(cluster.shards.length, "shard")} have a leader`}`,
    warning: "All shards are available, with warnings",
    bad: cluster.shards.every((shard) => shard.trouble >= TROUBLE.quorum) ? "The store is unavailable" : "Part of the store is unavailable",
  }[worst];
  fill(byId("verdict"), JSON.stringify([text, found]), () => [
    el("strong", {}, el("i", { class: `dot ${worst}` }), text),
    ...found.slice(0, 12).map((one) => (one.action
      ? el("button", { type: "button", class: `pill ${one.level}`, click: one.action }, one.text)
      : el("span", { class: `pill ${one.level}` }, one.text))),
    found.length > 12 && el("span", { class: "pill" }, `and ${found.length - 12} more`),
  ]);
  document.title = worst === "good" ? "kvstore" : worst === "bad" ? "● unavailable · kvstore" : "○ warning · kvstore";
}

function showSums() {
  const alive = cluster.nodes.filter((node) => node.state.up).length;
  const data = cluster.shards.reduce((sum, shard) => sum + shard.bytes, 0);
  const used = cluster.nodes.reduce((sum, node) => sum + node.used_bytes, 0), capacity = cluster.nodes.reduce((sum, node) => sum + node.capacity_bytes, 0);
  const zones = new Set(cluster.nodes.map((node) => node.labels.zone).filter(Boolean));
  const rows = [
    ["Nodes alive", `${alive} of ${cluster.nodes.length}`], ["Zones", zones.size ? String(zones.size) : NONE], ["Shards", cluster.shards.length.toLocaleString("en")],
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
  const level = node.disk_full ? "meter full" : share > WARN.disk_used ? "meter hot" : "meter";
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
