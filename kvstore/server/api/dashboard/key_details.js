/* The selected key: its value, TTL and history. Only this key's value is downloaded.
   It is polled, because it may lie outside the watched range, and a change of its TTL causes no event. */
const DETAILS_MS = 1_000, HISTORY_SHOWN = 20, HISTORY_BYTES = 500_000, PREVIEW_MAX = 120;
const PRETTY_MAX = 200_000, DUMP_MAX = 32_768; // characters and bytes; more would make the page slow
/* Null, or { keyspace, key, record, form, notice, problem }. `record` is null until it is loaded. */
let chosen = null;
const keyPath = ({ keyspace, key }) => `${encodeURIComponent(keyspace)}/${percent(key)}`;
const hasPath = (key) => key !== "." && key !== ".."; // browsers drop these path segments, even when encoded

function choose(keyspace, key) {
  if (chosen?.keyspace === keyspace && chosen.key === key) return;
  chosen = key ? { keyspace, key, record: null, form: "", notice: "", problem: "" } : null;
  byId("ttl").textContent = "";
  showHistory({ changes: [], note: "" });
  if (chosen) followDetails(chosen);
}

/* A poll, an event or the response to an edit may each be ahead of the others. */
function takeRecord(keyspace, record) {
  if (chosen?.keyspace === keyspace && chosen.key === record.key && record.mod_revision > (chosen.record?.mod_revision ?? -1)) chosen.record = record;
  changed();
}

/* A scan reads every key, unlike a path, and can leave the value out. */
async function readKey({ keyspace, key }, { keysOnly }) {
  const query = `prefix=${percent(key)}&limit=1&consistent=false&keys_only=${keysOnly}`;
  const { items: [item] } = await fetchJson(`/v1/kv/${encodeURIComponent(keyspace)}?${query}`, { signal: AbortSignal.timeout(ACTION_TIMEOUT_MS) });
  return item && decodeField(item, "key") === key ? decodeItem(item) : null;
}

async function loadRecord(one) {
  const known = one.record;
  let found = await readKey(one, { keysOnly: true });
  if (found && found.mod_revision === known?.mod_revision && known.type !== "delete") return;
  found &&= await readKey(one, { keysOnly: false });
  if (one.record === known) one.record = found ?? { type: "delete", key: one.key, mod_revision: known?.mod_revision ?? 0 };
}

async function followDetails(one) {
  const path = keyPath(one), signal = () => AbortSignal.timeout(SILENT_MS);
  for (let shown = ""; chosen === one; await pause(isShown("keys") ? DETAILS_MS : DETAILS_MS / 5)) {
    if (!isShown("keys")) continue;
    one.problem = await loadRecord(one).then(() => "", (error) => error.message);
    changed();
    if (one.problem || !hasPath(one.key)) continue;
    const { type, mod_revision: revision } = one.record, state = `${type === "delete"} ${revision}`;
    const [ttl, past] = await Promise.all([type === "delete" ? "" : loadTtl(path, signal()), state !== shown && loadHistory(path, signal())]);
    if (chosen !== one) return;
    byId("ttl").textContent = ttl;
    if (past) showHistory(past);
    if (past && !past.failed) shown = state;
  }
}

/* The ways to show a value, the most readable first. */
function viewsOf(value) {
  const forms = formsOf(value), text = value.length <= PRETTY_MAX && !isBinary(value) ? FORMS.text.write(value, layoutOf(value)) : "";
  return /^\s*[[{]/.test(text) && isJson(text) ? ["JSON", ...forms] : forms;
}

function valueText(value, form) {
  const layout = layoutOf(value), limit = form === "hex" ? DUMP_MAX : PRETTY_MAX;
  const text = form === "hex" ? hexDump(value.slice(0, limit)) : form === "JSON" ? indented(FORMS.text.write(value, layout)) : FORMS[form].write(value, layout);
  return (form === "hex" ? value : text).length > limit ? `${text.slice(0, PRETTY_MAX)}\n… (truncated)` : text;
}

function kindOf(value) {
  if (!value || isBinary(value)) return value ? "binary" : "empty";
  return formsOf(value).includes("text") ? ["text", layoutText(layoutOf(value))].filter(Boolean).join(", ") : "text, mixed line ends";
}

const formButtons = (forms, current, pick) => forms.map((form) => el("button", { type: "button", "aria-pressed": String(form === current), click: () => pick(form) }, form));

function showValue(one, shard) {
  const { keyspace, key, record } = one, forms = viewsOf(record.value), form = forms.includes(one.form) ? one.form : forms[0];
  const facts = [
    `keyspace ${keyspace}`, `revision ${record.mod_revision}`, `create revision ${record.create_revision}`, `version ${record.version}`,
    bytes(record.value.length), shard ? `shard ${shard.id}, leader ${shard.leader ?? "none"}` : "", kindOf(record.value),
  ];
  const pick = (picked) => {
    one.form = picked;
    showChosen();
    byId("current").querySelector('[aria-pressed="true"]').focus();
  };
  return [
    el("h3", {}, keyText(key)), el("p", { class: "facts" }, ...facts.filter(Boolean).map((fact) => el("span", {}, fact))),
    el("div", { class: "choice", role: "group", "aria-label": "Show as" }, ...formButtons(forms, form, pick)),
    el("pre", { tabindex: "0", "aria-label": "Value", class: form }, valueText(record.value, form)),
  ];
}

/* The buttons outlive changes of the value, so that a busy key can be edited too. */
function showChosen() {
  const { keyspace, key, record, form, notice = "", problem } = chosen ?? {}, exists = Boolean(record) && record.type !== "delete";
  const shard = cluster.shards.find((one) => keyspaceName(one.keyspace) === keyspace && holds(one, key));
  byId("key-details").hidden = !record;
  byId("ttl").hidden = !exists;
  fill(byId("current"), JSON.stringify([keyspace, key, exists, record?.mod_revision, form, !record && problem, shard?.id, shard?.leader]), () => {
    if (exists) return showValue(chosen, shard);
    const absent = record?.mod_revision ? "was deleted or has expired" : "does not exist";
    return [el("p", { class: "empty" }, !chosen ? "Select a key to see its value." : record ? `${keyText(key)} ${absent}.` : problem ? keyText(key) : "Loading…")];
  });
  byId("actions").hidden = !exists || !mayEdit(keyspace, key);
  setText(byId("key-feedback"), [notice, problem && `Cannot read the key: ${problem}.`].filter(Boolean).join(" "));
}

async function loadTtl(path, signal) {
  try {
    const { ttl, lease } = await fetchJson(`/v1/ttl/${path}`, { signal });
    return ttl === null ? "no TTL" : `expires in ${duration(ttl * 1_000)}${lease ? ` unless lease ${lease} is renewed` : ""}`;
  } catch {
    return "TTL unknown";
  }
}

async function loadHistory(path, signal) {
  const changes = [], size = () => changes.reduce((sum, one) => sum + one.value.length, 0);
  let cursor = "";
  try {
    for (let pages = 0; cursor !== null && pages < HISTORY_SHOWN && changes.length < HISTORY_SHOWN && size() < HISTORY_BYTES; pages += 1) {
      const page = await fetchJson(`/v1/history/${path}?limit=${HISTORY_SHOWN - changes.length}${cursor && `&cursor=${cursor}`}`, { signal });
      changes.push(...page.changes.map(decodeItem));
      cursor = page.cursor;
    }
  } catch (error) {
    return { changes, note: error.message, failed: true };
  }
  if (cursor !== null) return { changes, note: "kvctl history lists any older changes." };
  if (!changes.length) return { changes, note: "No changes are retained." };
  return { changes, note: changes.at(-1).version === 1 ? "" : "Older changes are no longer retained." };
}

function showHistory({ changes, note }) {
  byId("history-note").textContent = note;
  keyed(byId("history"), changes, (one) => one.mod_revision, ({ type, value, mod_revision: revision }) => {
    const label = el("span", { class: "dim" }, `revision ${revision}`);
    if (type === "delete") return el("li", { class: "deleted" }, label, el("span", { class: "pill bad" }, "deleted"));
    const [form] = formsOf(value), text = valueText(value, form), facts = `${kindOf(value)}, ${bytes(value.length)}`;
    return el("li", {}, el("details", {},
      el("summary", {}, label, el("span", { class: "key" }, form === "hex" || !value ? facts : text.slice(0, PREVIEW_MAX))),
      el("p", { class: "facts" }, facts), el("pre", { tabindex: "0", class: form }, text)));
  }, () => {});
}
