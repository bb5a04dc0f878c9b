/* Retries, cancels, signals and forks the run that is shown. Like editing keys, it requires --dashboard-writes. */
const runActions = { path: "", confirming: false, signal: null, fork: null };
const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
const reportAction = (text) => setText(byId("run-feedback"), text);

/* Returns the response, or null after reporting an error. */
async function actOnRun(action, body, describe, extraHeaders = {}) {
  const { path } = runs, headers = body ? { "Content-Type": "application/json", ...extraHeaders } : {};
  reportAction("Sending…");
  let response = null, text;
  try {
    response = await fetchJson(`${path}/${action}`, { method: "POST", body, headers, signal: AbortSignal.timeout(RUNS_TIMEOUT_MS) });
    text = describe(response);
  } catch (error) {
    text = error.code ? error.message : "The node did not answer, so the request may have been applied.";
  }
  if (runs.path === path) reportAction(text);
  stopPollingRuns(); // the next refresh starts at once
  changed();
  return response;
}

function cancelRun() {
  runActions.confirming = !runActions.confirming;
  changed();
  if (!runActions.confirming) actOnRun("cancel", null, (done) => (done.cancel_requested ? "Cancellation requested." : "The run has already finished."));
}

/* A signal keeps its id until it is known to have arrived, so that sending it again after an error delivers it once. */
async function signalRun(event) {
  event.preventDefault();
  const name = byId("run-signal-name").value, value = byId("run-signal-value").value.trim() || "null";
  try {
    JSON.parse(value);
  } catch {
    return reportAction('The value must be JSON. A string needs double quotes, as in "text".');
  }
  const content = JSON.stringify([name, value]);
  if (runActions.signal?.content !== content) runActions.signal = { content, id: randomId() };
  // The value is sent as it was typed, since parsing would round large integers.
  const body = `{"name": ${JSON.stringify(name)}, "signal_id": "${runActions.signal.id}", "value": ${value}}`;
  if (await actOnRun("signal", body, (done) => (done.created ? "Signal sent." : "The signal was already sent."))) runActions.signal = null;
}

/* Likewise, repeating a fork after an error starts one run. */
async function forkRun(event) {
  event.preventDefault();
  const { path } = runs, step = byId("run-fork-step").value;
  if (runActions.fork?.step !== step) runActions.fork = { step, key: randomId() };
  const done = await actOnRun("fork", JSON.stringify({ from_step: step }), () => "Forked.", { "Idempotency-Key": runActions.fork.key });
  if (done && runs.path === path) goToRuns({ run: done.id });
}

function showForkSteps(run) {
  const steps = run.finished_at || run.status === "paused" ? run.timeline.filter((entry) => entry.kind === "step" || entry.kind === "child") : [];
  byId("run-fork").hidden = !steps.length;
  fill(byId("run-fork-step"), `${runs.path} ${run.updated_at} ${steps.length}`, () => [
    el("option", { value: "" }, "from step…"), ...steps.map((entry) => el("option", { value: entry.position }, `${entry.position}: ${entry.name}`))]);
}

function showRunActions(run) {
  if (runActions.path !== runs.path) {
    Object.assign(runActions, { path: runs.path, confirming: false, signal: null, fork: null });
    byId("run-signal").reset();
    reportAction("");
  }
  byId("run-actions").hidden = !run || !mayEdit(runsKeyspace(), "workflows/");
  if (!run) return;
  showForkSteps(run);
  byId("run-retry").hidden = !["failed", "paused"].includes(run.status);
  byId("run-cancel").hidden = byId("run-signal").hidden = Boolean(run.finished_at);
  setText(byId("run-cancel"), runActions.confirming ? "Really cancel?" : "Cancel run");
  const names = [...new Set(run.timeline.filter((entry) => entry.kind === "signal" && entry.status === "waiting").map((entry) => entry.name))];
  fill(byId("run-signal-names"), JSON.stringify(names), () => names.map((name) => el("option", { value: name })));
}

byId("run-retry").addEventListener("click", () => actOnRun("retry", null, () => "Retrying."));
byId("run-cancel").addEventListener("click", cancelRun);
byId("run-cancel").addEventListener("blur", () => { runActions.confirming = false; changed(); });
byId("run-signal").addEventListener("submit", signalRun);
byId("run-fork").addEventListener("submit", forkRun);
