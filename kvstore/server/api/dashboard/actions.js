/* What every button that acts shares: it counts a double click once, asks before it destroys, and reports only what it knows.
   Invariant: an action is bound to its keyspace and target before its first `await`. */
const ACTION_TIMEOUT_MS = 10_000, ACTION_ATTEMPTS = 3, ACTION_PAUSE_MS = 1_000;
const CONFIRM_AFTER_MS = 500; // the dialog may open under the pointer, and a browser does not number every second click or tap
const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
const pause = (ms) => new Promise((done) => { setTimeout(done, ms); });

/* The second click would hit whatever the first has put under the pointer. A held Enter repeats in the same way. */
function swallow(event) {
  event.preventDefault();
  event.stopPropagation();
}
for (const type of ["mousedown", "click"]) {
  addEventListener(type, (event) => { if (event.detail > 1 && event.target.closest("button, a, summary, canvas, dialog")) swallow(event); }, true);
}
addEventListener("keydown", (event) => { if (event.repeat && event.key === "Enter" && !event.target.closest("textarea")) swallow(event); }, true);

/* Runs `work`, unless an action on the same target is still running. */
const acting = new Set();
async function act(target, work) {
  if (acting.has(target)) return;
  acting.add(target);
  changed();
  try {
    await work();
  } finally {
    acting.delete(target);
    changed();
  }
}

/* Resolves to whether the user has agreed. The focus starts on the button that declines. */
function confirmed(verb, name, keyspace, detail = "") {
  const dialog = byId("confirm");
  Object.assign(byId("confirm-detail"), { textContent: detail, hidden: !detail });
  byId("confirm-title").replaceChildren(`${verb} `, el("bdi", { class: "key" }, name), " in keyspace ", el("b", {}, keyspace), "?");
  const yes = Object.assign(byId("confirm-yes"), { textContent: verb, disabled: true });
  clearTimeout(yes.timer);
  yes.timer = setTimeout(() => { yes.disabled = false; }, CONFIRM_AFTER_MS);
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((done) => { dialog.addEventListener("close", () => done(dialog.returnValue === "yes"), { once: true }); });
}

/* A refusal is thrown with the fields of its problem document. */
async function fetchJson(path, options) {
  const response = await authorizedFetch(path, { ...options, headers: { Accept: "application/json", ...options?.headers } });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.detail ?? response.statusText), body);
  return body;
}

/* Sends a write. Resolves to { answer }, to { refusal } if it was not applied, or to {} if that is unknown.
   One with an `id` is applied once however often it is sent, so sending it again finds out what became of it.
   `doubted` says that an earlier attempt may have been applied, which a refusal for overload, say, does not settle. */
async function write({ method = "POST", path, body, headers, id, repeatable = Boolean(id), doubted = false }, report) {
  headers = { ...(typeof body === "string" && { "Content-Type": "application/json" }), ...(id && { "Idempotency-Key": id }), ...headers };
  report("Sending…");
  for (let attempt = 1; ; attempt += 1) {
    try {
      return { answer: await fetchJson(path, { method, body, headers, signal: AbortSignal.timeout(ACTION_TIMEOUT_MS) }) };
    } catch (error) {
      if (error.outcome === "failed" && (!doubted || error.code === "CONFLICT")) return { refusal: error };
    }
    if (!repeatable || attempt === ACTION_ATTEMPTS) return {};
    doubted = true;
    report("No answer, so the outcome is unknown. Checking…");
    await pause(ACTION_PAUSE_MS);
  }
}
