/* The event timeline, the event list and the placement operators. */
const LANES = [["member", "nodes"], ["leader", "leaders"], ["split", "splits, merges"], ["replicas", "replicas"], ["damage", "disk damage"]];
const LANE_OF = { member: 0, leader: 1, leaderless: 1, split: 2, merge: 2, replicas: 3, damage: 4 };
const SHOWN_MAX = 120;
let minutes = 15, marks = [];

function drawLanes() {
  const { pen, width, height } = sized(byId("lanes"));
  const span = minutes * 60_000, end = now(), begin = end - span, gutter = 88, tall = (height - 18) / LANES.length;
  const x = (at) => gutter + ((at - begin) / span) * (width - gutter - 8);
  pen.font = `11.5px ${styleOf("--sans")}`;
  pen.lineWidth = 1;
  LANES.forEach(([, label], lane) => {
    const y = Math.round(tall * (lane + 0.5)) + 0.5;
    pen.strokeStyle = styleOf("--line");
    pen.beginPath();
    pen.moveTo(gutter, y);
    pen.lineTo(width - 4, y);
    pen.stroke();
    pen.fillStyle = styleOf("--soft");
    pen.textBaseline = "middle";
    pen.textAlign = "left";
    pen.fillText(label, 0, y);
  });
  pen.textBaseline = "alphabetic";
  pen.fillStyle = styleOf("--faint");
  for (const part of width > 420 ? [0, 1 / 3, 2 / 3, 1] : [0, 1]) {
    pen.textAlign = part === 1 ? "right" : part === 0 ? "left" : "center";
    const ago = Math.round(minutes * (1 - part) * 10) / 10;
    pen.fillText(ago ? `−${ago} min` : "now", gutter + part * (width - gutter - 4), height - 3);
  }
  marks = [];
  const tints = { good: styleOf("--good"), info: styleOf("--accent"), warning: styleOf("--warn"), bad: styleOf("--bad") };
  for (const event of [...cluster.events].reverse()) {
    if (event.at_ms < begin) continue;
    const mark = { event, x: x(event.at_ms), y: tall * (LANE_OF[event.kind] + 0.5), r: 4 + Math.min(4, Math.log2(1 + event.count) * 0.6) };
    marks.push(mark);
    pen.fillStyle = tints[event.level];
    pen.globalAlpha = 0.85;
    pen.beginPath();
    pen.arc(mark.x, mark.y, mark.r, 0, 7);
    pen.fill();
    pen.globalAlpha = 1;
    pen.strokeStyle = styleOf("--paper");
    pen.stroke();
  }
}

byId("lanes").addEventListener("pointermove", (pointer) => {
  const near = marks.filter((mark) => Math.hypot(mark.x - pointer.offsetX, mark.y - pointer.offsetY) < mark.r + 4).slice(-4);
  showTip(near.map(({ event }) => `${clockTime(event.at_ms)}  ${event.text}`).join("\n"), pointer.clientX, pointer.clientY);
});
byId("lanes").addEventListener("pointerleave", () => showTip(""));
for (const button of document.querySelectorAll("[data-minutes]")) {
  button.addEventListener("click", () => {
    minutes = Number(button.dataset.minutes);
    for (const other of document.querySelectorAll("[data-minutes]")) other.setAttribute("aria-pressed", String(other === button));
    changed();
  });
}

function ago(ms) {
  const passed = now() - ms;
  return passed < 10_000 ? "just now" : `${duration(passed < 60_000 ? Math.floor(passed / 10_000) * 10_000 : Math.floor(passed / 60_000) * 60_000)} ago`;
}

function makeEvent(event) {
  const text = el("p", {}, event.text);
  const shard = event.shards.length && shardById(event.shards[0]);
  if (shard) text.append(" ", el("button", { type: "button", click: () => showPicked(event.shards[0]) }, event.count > 1 ? "show one" : "show"));
  return el("li", { class: event.level }, el("time", { datetime: new Date(event.at_ms).toISOString() }, clockTime(event.at_ms)), el("i", { class: "dot" }), text, el("span", { class: "ago" }));
}

function showPicked(id) {
  pick(shardById(id));
  byId("space-title").scrollIntoView({ block: "center" });
}

function showEvents() {
  const shown = cluster.events.slice(0, SHOWN_MAX);
  const none = { number: 0, level: "info", none: true };
  keyed(byId("events"), shown.length ? shown : [none], (event) => `${event.number} ${event.at_ms}`, (event) => (event.none
    ? el("li", { class: "empty" }, el("p", { class: "dim" })) : makeEvent(event)), (row, event) => {
    if (event.none) row.firstChild.textContent = "No events since this node started.";
    else fill(row.lastChild, ago(event.at_ms), () => [ago(event.at_ms)]);
  });
}

const STATE_LEVEL = { running: "", done: "good", failed: "bad", timeout: "bad", cancelled: "warning" };
function showOperators() {
  const operators = cluster.beat.operators.slice(0, 60);
  const running = operators.filter((one) => one.state === "running").length;
  byId("moves-count").textContent = running ? `${running} running` : "none running";
  const none = { id: 0, none: true };
  keyed(byId("operators"), operators.length ? operators : [none], (one) => one.id, (one) => el("li", { class: one.none ? "empty" : undefined }), (row, one) => {
    if (one.none) return fill(row, "none", () => [el("p", { class: "dim" }, cluster.beat.driver ? "No recent operators." : "The placement driver is unavailable.")]);
    const when = one.state === "running" ? `for ${duration(one.age_seconds * 1_000)}` : `${duration(Math.floor(Math.max(0, one.age_seconds - one.seconds) / 10) * 10_000)} ago`;
    return fill(row, JSON.stringify([one.state, when, one.error, one.steps]), () => [
      el("span", { class: "what" }, el("span", {}, one.kind), el("button", { type: "button", click: () => showPicked(one.shard) }, `shard ${one.shard}`), el("span", { class: `pill ${STATE_LEVEL[one.state] ?? "warning"}` }, one.state)),
      el("span", { class: "when" }, when),
      el("p", {}, one.reason, one.error ? `: ${one.error}` : ""),
      el("span", { class: "steps" }, ...one.steps.map((step) => el("span", { class: step.done ? "done" : undefined }, `${step.kind} ${step.node ?? ""}${step.other ? ` for ${step.other}` : ""}`.trim()))),
    ]);
  });
}

onChange(() => {
  if (view.name !== "overview" || !cluster.beat) return;
  drawLanes();
  showEvents();
  showOperators();
});
