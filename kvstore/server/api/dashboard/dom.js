/* DOM and formatting functions. Strings are always inserted as text, never as HTML. */
const byId = (id) => document.getElementById(id);

/* el("td", { class: "n", title: "..." }, "text", child, ...): properties that are functions are listeners. */
function el(name, properties = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (value === undefined || value === false || value === null) continue;
    if (typeof value === "function") element.addEventListener(key, value);
    else if (key === "class") element.className = value;
    else if (key === "tint") element.style.background = value; // the Content-Security-Policy forbids style attributes
    else if (key === "width") element.style.width = value;
    else element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/* Rebuild the children only if `signature` changed, which preserves focus and selection. */
function fill(element, signature, make) {
  if (element.signature === signature) return;
  element.signature = signature;
  element.replaceChildren(...make().filter((child) => child !== null && child !== undefined && child !== false));
}

const setText = (element, text) => fill(element, text, () => [text]);

/* Keep one child per item, in order. `make` creates a child and `renew` updates it. */
function keyed(parent, items, keyOf, make, renew) {
  const known = (parent.known ??= new Map());
  const kept = new Map();
  let place = parent.firstChild;
  for (const item of items) {
    const key = keyOf(item);
    const child = known.get(key) ?? make(item);
    kept.set(key, child);
    renew(child, item);
    if (child === place) place = place.nextSibling;
    else parent.insertBefore(child, place);
  }
  for (const [key, child] of known) if (!kept.has(key)) child.remove();
  parent.known = kept;
}

const styleOf = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const NONE = "–";

function count(number) {
  if (number === null || number === undefined) return NONE;
  if (number > 0 && number < 10 && number % 1) return number.toFixed(1);
  if (number < 10_000) return Math.round(number).toLocaleString("en");
  for (const [unit, size] of [["G", 1e9], ["M", 1e6], ["k", 1e3]]) {
    if (number >= size) return `${(number / size).toFixed(number >= size * 100 ? 0 : 1)}${unit}`;
  }
  return String(number);
}

function bytes(number) {
  if (!number) return number === 0 ? "0 B" : NONE;
  let amount = number, unit = 0;
  while (amount >= 1_000 && unit < 4) { amount /= 1_024; unit += 1; }
  return `${amount.toFixed(unit && amount < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

function millis(number) {
  if (number === null || number === undefined) return NONE;
  if (number >= 10_000) return `${(number / 1_000).toFixed(0)} s`;
  if (number === 0) return "0 ms";
  return `${number < 10 ? number.toFixed(number < 1 ? 2 : 1) : Math.round(number)} ms`;
}

function duration(ms) {
  if (ms === null || ms === undefined) return NONE;
  const seconds = Math.max(0, Math.round(ms / 1_000));
  const parts = [[Math.floor(seconds / 86_400), "d"], [Math.floor(seconds / 3_600) % 24, "h"], [Math.floor(seconds / 60) % 60, "m"], [seconds % 60, "s"]];
  while (parts.length > 1 && !parts[0][0]) parts.shift();
  return parts.slice(0, 2).filter(([number], index) => number || !index).map((part) => part.join("")).join(" ");
}

const clockTime = (ms) => new Date(ms).toLocaleTimeString("en-GB");
const plural = (number, one, many = `${one}s`) => `${number.toLocaleString("en")} ${number === 1 ? one : many}`;

/* Node colours: well-separated hues of equal lightness, from green to violet. Red and amber mean trouble. */
const HUES = [268, 142, 318, 226, 184, 293, 163, 247, 205, 305];
const hueOf = (place) => (place < HUES.length ? HUES[place] : 150 + ((place * 105) % 170));
const colour = { cell: "", ink: "" };
function readColours() {
  colour.cell = styleOf("--cell");
  colour.ink = styleOf("--cell-ink");
}
const tintOf = (place) => (place < 0 ? styleOf("--faint") : `oklch(${colour.cell} ${hueOf(place)})`);

function sized(canvas) {
  const ratio = devicePixelRatio || 1, width = canvas.clientWidth, height = canvas.clientHeight;
  if (canvas.width !== Math.round(width * ratio) || canvas.height !== Math.round(height * ratio)) {
    canvas.width = Math.round(width * ratio);
    canvas.height = Math.round(height * ratio);
  }
  const pen = canvas.getContext("2d");
  pen.setTransform(ratio, 0, 0, ratio, 0, 0);
  pen.clearRect(0, 0, width, height);
  return { pen, width, height };
}

function showTip(text, x, y) {
  const tip = byId("tip");
  tip.hidden = !text;
  if (!text) return;
  tip.textContent = text;
  const box = tip.getBoundingClientRect();
  tip.style.left = `${Math.max(6, Math.min(x + 14, innerWidth - box.width - 6))}px`;
  tip.style.top = `${y + 18 + box.height > innerHeight ? Math.max(6, y - box.height - 10) : y + 18}px`;
}
