/* Draws shards in key order as a ribbon that wraps into rows. Colour: the leader; line below: load; red: no leader or
   quorum; amber line above: a replica is down or does not follow. */
const CELL_MIN = 7, ROWS_MAX = 14, GAP = 4;
const picked = { shard: null, node: null, width: "equal" };
const ribbons = new Map(); // keyspace -> { canvas, shards, rows, per, group, tall, places }

/* Where each shard begins on a ribbon of length rows * width, and the last one's end. */
function layOut(shards, width) {
  const number = shards.length;
  const per = Math.min(number, Math.max(1, Math.floor(width / CELL_MIN)));
  let rows = Math.min(ROWS_MAX, Math.ceil(number / per));
  const across = Math.ceil(number / rows);
  rows = Math.max(1, Math.ceil(number / across));
  const tall = rows === 1 ? 44 : rows <= 4 ? 26 : 19;
  let places;
  if (picked.width === "equal") {
    places = Float64Array.from({ length: number + 1 }, (_, index) => (index / across) * width);
  } else {
    const weights = shards.map((shard) => shard.bytes + 1);
    const least = weights.reduce((sum, weight) => sum + weight, 0) / number / 8; // keeps empty shards visible
    const total = weights.reduce((sum, weight) => sum + Math.max(weight, least), 0);
    places = new Float64Array(number + 1);
    weights.forEach((weight, index) => { places[index + 1] = places[index] + (Math.max(weight, least) / total) * rows * width; });
  }
  return { rows, across, tall, places, width };
}

function drawRibbon(ribbon) {
  const { canvas, shards } = ribbon;
  Object.assign(ribbon, layOut(shards, canvas.clientWidth));
  canvas.style.height = `${ribbon.rows * (ribbon.tall + GAP) - GAP + 2}px`;
  const { pen, width } = sized(canvas);
  const hottest = Math.max(20, ...cluster.shards.map((shard) => shard.load));
  const ink = { bad: styleOf("--bad"), warn: styleOf("--warn"), heat: styleOf("--heat"), line: styleOf("--raised"), ink: styleOf("--ink"), paper: styleOf("--paper"), mono: styleOf("--mono") };
  shards.forEach((shard, index) => {
    for (const piece of piecesOf(ribbon, index, width)) drawCell(pen, shard, piece, ribbon.tall, hottest, ink);
  });
  const place = shards.indexOf(picked.shard);
  if (place >= 0) for (const piece of piecesOf(ribbon, place, width)) drawFrame(pen, piece, ribbon.tall, ink);
  describeRibbon(ribbon);
}

/* A shard that wraps across rows is drawn as several rectangles. */
function* piecesOf({ places, tall, rows }, index, width) {
  let from = places[index];
  const to = places[index + 1];
  while (from < to - 0.01) {
    const row = Math.min(rows - 1, Math.floor(from / width + 1e-9));
    const end = Math.min(to, (row + 1) * width);
    if (end - from < 1e-9) return;
    yield { x: from - row * width, y: row * (tall + GAP) + 1, w: end - from };
    from = end;
  }
}

function drawCell(pen, shard, { x, y, w }, tall, hottest, ink) {
  const seam = w > 5 ? 1 : w > 2.5 ? 0.5 : 0;
  const left = x, right = Math.max(x + w - seam, x + 0.6), wide = right - left, body = tall - 6;
  const isLost = shard.trouble >= TROUBLE.quorum;
  pen.globalAlpha = 1;
  if (picked.node) pen.globalAlpha = shard.leader === picked.node ? 1 : shard.voters.includes(picked.node) || shard.learners.includes(picked.node) ? 0.42 : 0.1;
  pen.fillStyle = isLost ? ink.bad : tintOf(cluster.places.get(shard.leader)?.place ?? -1);
  pen.fillRect(left, y, wide, body);
  if (shard.trouble >= TROUBLE.not_following && !isLost) { pen.fillStyle = ink.warn; pen.fillRect(left, y, wide, 3); }
  if (shard.trouble === TROUBLE.learning) { pen.fillStyle = ink.ink; pen.fillRect(left + wide / 2 - 1, y + 2, 2, 2); }
  pen.globalAlpha = 1;
  pen.fillStyle = ink.line;
  pen.fillRect(left, y + body + 1, wide, 5);
  const warmth = Math.log1p(shard.load) / Math.log1p(hottest);
  if (shard.load > 0) {
    pen.globalAlpha = 0.1 + 0.9 * warmth ** 3;
    pen.fillStyle = ink.heat;
    pen.fillRect(left, y + body + 1, wide, 5);
    pen.globalAlpha = 1;
  }
  if (w > 44 && tall > 20) label(pen, shard, left, y, wide, body, isLost ? ink.paper : colour.ink, ink.mono);
}

function label(pen, shard, x, y, wide, body, tint, mono) {
  pen.save();
  pen.beginPath();
  pen.rect(x, y, wide - 6, body);
  pen.clip();
  pen.fillStyle = tint;
  pen.textBaseline = "middle";
  pen.font = `600 12px ${mono}`;
  const two = body > 32 && wide > 60;
  pen.fillText(String(shard.id), x + 7, y + body * (two ? 0.32 : 0.53));
  if (two) {
    pen.font = `11px ${mono}`;
    pen.fillText(shard.start ? keyText(shard.start) : "first key", x + 7, y + body * 0.72);
  }
  pen.restore();
}

function drawFrame(pen, { x, y, w }, tall, ink) {
  pen.strokeStyle = ink.paper;
  pen.lineWidth = 4;
  pen.strokeRect(x + 1, y + 0.5, Math.max(1, w - 2.5), tall - 1);
  pen.strokeStyle = ink.ink;
  pen.lineWidth = 2;
  pen.strokeRect(x + 1, y + 0.5, Math.max(1, w - 2.5), tall - 1);
}

function shardAt(ribbon, x, y) {
  const row = Math.max(0, Math.min(ribbon.rows - 1, Math.floor(y / (ribbon.tall + GAP))));
  const at = row * ribbon.width + Math.max(0, Math.min(x, ribbon.width - 0.01));
  let low = 0, high = ribbon.shards.length - 1;
  while (low < high) {
    const middle = (low + high + 1) >> 1;
    if (ribbon.places[middle] <= at) low = middle;
    else high = middle - 1;
  }
  return at < ribbon.places[ribbon.shards.length] ? ribbon.shards[low] : undefined;
}

const rangeText = (shard) => `${shard.start ? keyText(shard.start) : "first key"} … ${shard.end ? keyText(shard.end) : "last key"}`;
function shardText(shard) {
  const trouble = shard.trouble ? `\n${TROUBLE_TEXT[shard.trouble]}` : "";
  return `shard ${shard.id}\n${rangeText(shard)}\nleader ${shard.leader ?? "none"}, replicas on ${[...shard.voters, ...shard.learners].join(", ")}\n${bytes(shard.bytes)}, ${count(shard.reads)} reads/s, ${count(shard.writes)} writes/s${trouble}`;
}

function describeRibbon({ canvas, shards }) {
  const index = shards.indexOf(picked.shard);
  canvas.setAttribute("aria-valuemin", "0");
  canvas.setAttribute("aria-valuemax", String(shards.length));
  canvas.setAttribute("aria-valuenow", String(index + 1));
  canvas.setAttribute("aria-valuetext", index < 0 ? `${plural(shards.length, "shard")}, none selected` : shardText(shards[index]).replaceAll("\n", ", "));
}

function makeSpace(keyspace) {
  const canvas = el("canvas", { tabindex: "0", role: "slider", "aria-label": `Shards of keyspace ${keyspaceName(keyspace)}, in key order` });
  const ribbon = { canvas, shards: [], rows: 1, across: 1, tall: 44, places: new Float64Array(1), width: 1 };
  ribbons.set(keyspace, ribbon);
  canvas.addEventListener("pointermove", (event) => {
    const shard = shardAt(ribbon, event.offsetX, event.offsetY);
    showTip(shard ? shardText(shard) : "", event.clientX, event.clientY);
  });
  canvas.addEventListener("pointerleave", () => showTip(""));
  canvas.addEventListener("click", (event) => {
    const shard = shardAt(ribbon, event.offsetX, event.offsetY);
    pick(shard === picked.shard ? null : shard);
  });
  canvas.addEventListener("keydown", (event) => {
    const index = ribbon.shards.indexOf(picked.shard);
    const to = { ArrowLeft: index - 1, ArrowRight: index + 1, ArrowUp: index - ribbon.across, ArrowDown: index + ribbon.across, Home: 0, End: ribbon.shards.length - 1 }[event.key];
    if (event.key === "Enter" && index >= 0) goTo(addressOf("shards", { find: picked.shard.id }));
    else if (to !== undefined) pick(ribbon.shards[Math.max(0, Math.min(to, ribbon.shards.length - 1))]);
    else return;
    event.preventDefault();
    event.stopPropagation();
  });
  const title = el("h3", {}, keyspaceName(keyspace), el("span", {}));
  return el("div", { class: "space" }, title, canvas);
}

function pick(shard) {
  picked.shard = shard ?? null;
  changed();
}

function drawSpace() {
  if (picked.shard) picked.shard = shardById(picked.shard.id) ?? null; // a new map has new values
  const byKeyspace = new Map();
  for (const shard of cluster.shards) {
    if (!byKeyspace.has(shard.keyspace)) byKeyspace.set(shard.keyspace, []);
    byKeyspace.get(shard.keyspace).push(shard);
  }
  keyed(byId("ribbons"), [...byKeyspace], ([keyspace]) => keyspace, ([keyspace]) => makeSpace(keyspace), (space, [keyspace, shards]) => {
    const total = shards.reduce((sum, shard) => sum + shard.bytes, 0);
    const text = `${plural(shards.length, "shard")}, ${bytes(total)}`;
    space.querySelector("h3 span").textContent = text;
    const ribbon = ribbons.get(keyspace);
    ribbon.shards = shards;
    drawRibbon(ribbon);
  });
  showLegend();
  showShard();
}

function showLegend() {
  const signature = JSON.stringify([cluster.nodes.map((node) => node.name), picked.node, document.documentElement.dataset.theme]);
  fill(byId("legend"), signature, () => [
    ...cluster.nodes.map((node) => el("button", {
      type: "button", "aria-pressed": String(picked.node === node.name), title: `Highlight the leaders and replicas on ${node.name}`,
      click: () => pickNode(picked.node === node.name ? null : node.name),
    }, el("i", { tint: tintOf(node.place) }), node.name)),
    el("span", { class: "key-of" }, el("i", { class: "heat" }), "load"),
  ]);
}

function pickNode(name) {
  picked.node = name;
  changed();
}

const nodeName = (name) => {
  const node = cluster.places.get(name);
  return el("span", { class: node?.state.up === false ? "name down" : "name" }, el("i", { tint: tintOf(node?.place ?? -1) }), name);
};

function showShard() {
  const shard = picked.shard;
  if (!shard) {
    const hot = cluster.shards.filter((one) => one.load > 0).sort((a, b) => b.load - a.load).slice(0, 5);
    return fill(byId("shard"), `hint ${hot.map((one) => `${one.id} ${count(one.load)}`)} ${cluster.shards.length}`, () => [el("div", { class: "hint" },
      hot.length ? "Busiest:" : "Hover over or select a shard for details.",
      ...hot.map((one) => el("button", { type: "button", class: "pill", click: () => pick(shardById(one.id)) }, `shard ${one.id}`, el("span", { class: "dim" }, `${count(one.load)}/s`))))]);
  }
  const signature = JSON.stringify([shard.id, shard.start, shard.end, shard.leader, shard.voters, shard.learners, shard.term, shard.version, shard.conf, shard.trouble, shard.bytes, shard.reads, shard.writes, document.documentElement.dataset.theme]);
  return fill(byId("shard"), signature, () => {
    const fact = (term, ...value) => el("div", {}, el("dt", {}, term), el("dd", {}, ...value));
    const range = fact("Keys", el("span", { class: "key", title: rangeText(shard) }, rangeText(shard)));
    range.className = "span";
    const places = fact("Replicas", el("span", { class: "chips" }, ...shard.voters.map(nodeName), ...shard.learners.map((name) => el("span", {}, nodeName(name), " (learner)"))));
    places.className = "span";
    return [el("dl", {},
      fact("Shard", el("b", {}, String(shard.id)), " ", shard.trouble ? el("span", { class: shard.trouble >= TROUBLE.quorum ? "pill bad" : "pill warning" }, TROUBLE_TEXT[shard.trouble]) : ""),
      range, fact("Leader", shard.leader ? nodeName(shard.leader) : "none"), places, fact("Size", bytes(shard.bytes)),
      fact("Reads, writes", `${count(shard.reads)} /s, ${count(shard.writes)} /s`), fact("Epoch, term", `${shard.version}.${shard.conf}, ${shard.term}`),
      isHidden(shard.start) || isHidden(shard.end) ? "" : fact("Data", el("a", { href: addressOf("keys", { keyspace: keyspaceName(shard.keyspace), start: keyText(shard.start) }) }, "browse keys")))];
  });
}

for (const button of document.querySelectorAll("[data-width]")) {
  button.addEventListener("click", () => setWidth(button.dataset.width));
}
function setWidth(width) {
  picked.width = width;
  for (const button of document.querySelectorAll("[data-width]")) button.setAttribute("aria-pressed", String(button.dataset.width === width));
  changed();
}
onChange(() => { if (view.name === "overview" && cluster.beat) drawSpace(); });
