/* Throughput and latency charts for up to five minutes. */
const SPANS = [1, 2, 5], LEFT = 52, BOTTOM = 18; // SPANS is in minutes; the shortest span that holds all points is used
const CHARTS = [
  { canvas: "rate", figures: "rate-now", lines: [["reads", "reads", "--reads"], ["writes", "writes", "--writes"]], text: count, unit: "/s", area: true },
  { canvas: "latency", figures: "latency-now", lines: [["p99_ms", "p99", "--p99"], ["p50_ms", "p50", "--p50"]], text: millis, unit: "", area: false },
];
let pointed = null; // { canvas, x } where the pointer is

/* A round number not below the largest value: 1, 2, 5 times a power of ten. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1e-9)));
  return [1, 2, 5, 10].map((step) => step * power).find((top) => top >= value);
}

function drawChart({ canvas: id, lines, text, area }) {
  const canvas = byId(id);
  const { pen, width, height } = sized(canvas);
  const end = now(), minutes = spanOf(end), begin = end - minutes * 60_000;
  const points = cluster.series.filter((point) => point.at_ms >= begin);
  const top = ceiling(Math.max(id === "rate" ? 10 : 1, ...points.flatMap((point) => lines.map(([field]) => point[field] ?? 0))));
  const x = (at) => LEFT + ((at - begin) / (end - begin)) * (width - LEFT - 4);
  const y = (value) => height - BOTTOM - (value / top) * (height - BOTTOM - 8);
  drawGrid(pen, { width, height, top, text, y, minutes });
  for (const [field, , name] of lines) {
    pen.strokeStyle = pen.fillStyle = styleOf(name);
    for (const run of runsOf(points, field)) {
      pen.beginPath();
      run.forEach((point, index) => pen[index ? "lineTo" : "moveTo"](x(point.at_ms), y(point[field])));
      pen.lineWidth = 1.75;
      pen.lineJoin = "round";
      pen.stroke();
      if (run.length === 1) pen.fillRect(x(run[0].at_ms) - 1, y(run[0][field]) - 1, 2, 2);
      if (!area) continue;
      pen.lineTo(x(run.at(-1).at_ms), y(0));
      pen.lineTo(x(run[0].at_ms), y(0));
      pen.globalAlpha = 0.09;
      pen.fill();
      pen.globalAlpha = 1;
    }
  }
  if (pointed?.canvas === canvas) drawPointed(pen, { points, x, y, height, lines });
}

function spanOf(end) {
  const passed = end - (cluster.series.find((point) => point.reads !== null)?.at_ms ?? end);
  return SPANS.find((minutes) => passed <= minutes * 60_000) ?? SPANS.at(-1);
}

function drawGrid(pen, { width, height, top, text, y, minutes }) {
  pen.font = `11px ${styleOf("--sans")}`;
  pen.textBaseline = "middle";
  pen.textAlign = "right";
  pen.lineWidth = 1;
  for (const value of [0, top / 2, top]) {
    pen.strokeStyle = styleOf("--line");
    pen.beginPath();
    pen.moveTo(LEFT, Math.round(y(value)) + 0.5);
    pen.lineTo(width - 4, Math.round(y(value)) + 0.5);
    pen.stroke();
    pen.fillStyle = styleOf("--faint");
    pen.fillText(text(value), LEFT - 7, y(value));
  }
  pen.textBaseline = "alphabetic";
  const marks = { 1: [60, 30, 0], 2: [120, 60, 0], 5: width > 430 ? [300, 240, 180, 120, 60, 0] : [240, 120, 0] }[minutes];
  for (const seconds of marks) {
    pen.textAlign = seconds === 0 ? "right" : seconds === minutes * 60 ? "left" : "center";
    const ago = seconds % 60 ? `−${seconds} s` : `−${seconds / 60} min`;
    pen.fillText(seconds ? ago : "now", LEFT + (1 - seconds / 60 / minutes) * (width - LEFT - 4), height - 2);
  }
}

/* Split points into runs at gaps over five seconds. Rates are null in the feed's first second. */
function runsOf(points, field) {
  const runs = [];
  let last = null;
  for (const point of points) {
    if (point[field] === null) continue;
    if (last === null || point.at_ms - last > 5_000) runs.push([]);
    runs.at(-1).push(point);
    last = point.at_ms;
  }
  return runs;
}

function drawPointed(pen, { points, x, y, height, lines }) {
  const point = points.reduce((best, one) => (!best || Math.abs(x(one.at_ms) - pointed.x) < Math.abs(x(best.at_ms) - pointed.x) ? one : best), null);
  if (!point) return;
  pen.strokeStyle = styleOf("--faint");
  pen.lineWidth = 1;
  pen.beginPath();
  pen.moveTo(Math.round(x(point.at_ms)) + 0.5, 4);
  pen.lineTo(Math.round(x(point.at_ms)) + 0.5, height - BOTTOM);
  pen.stroke();
  for (const [field, , name] of lines) {
    if (point[field] === null) continue;
    pen.fillStyle = styleOf(name);
    pen.beginPath();
    pen.arc(x(point.at_ms), y(point[field]), 3.5, 0, 7);
    pen.fill();
  }
  pointed.point = point;
}

function showFigures({ canvas, figures, lines, text, unit }) {
  const point = (pointed?.canvas === byId(canvas) && pointed.point) || cluster.series.at(-1) || {};
  const shown = [...lines].map(([field, label, name]) => [text(point[field]), label, name]);
  fill(byId(figures), shown.join(), () => shown.map(([value, label, name]) => {
    const mark = el("i", { tint: `var(${name})` });
    const [number, suffix] = value.includes(" ") ? value.split(" ") : [value, value === NONE ? "" : unit];
    return el("div", { class: "figure" }, el("b", {}, number, suffix && el("small", {}, suffix)), el("span", {}, mark, label));
  }));
  byId(canvas).setAttribute("aria-label", `Recent history. Current values: ${shown.map(([value, label]) => `${label} ${value}`).join(", ")}`);
}

function drawCharts() {
  for (const chart of CHARTS) {
    drawChart(chart);
    showFigures(chart);
  }
}

for (const chart of CHARTS) {
  const canvas = byId(chart.canvas);
  canvas.addEventListener("pointermove", (event) => {
    pointed = { canvas, x: event.offsetX };
    drawCharts();
    const point = pointed.point;
    showTip(point ? [clockTime(point.at_ms), ...chart.lines.map(([field, label]) => `${label}: ${chart.text(point[field])}${chart.unit}`)].join("\n") : "", event.clientX, event.clientY);
  });
  canvas.addEventListener("pointerleave", () => {
    pointed = null;
    showTip("");
    drawCharts();
  });
}
onChange(() => { if (view.name === "overview") drawCharts(); });
