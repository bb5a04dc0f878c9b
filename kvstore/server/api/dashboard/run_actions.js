/* Retries, cancels, signals and forks the run that is shown. Like editing keys, it requires --dashboard-writes. */
const runActions = { path: "", fork: null, paused: false };
const signalDraftId = (path) => JSON.stringify(["signal", path]);

/* Sends a write about what the view showed at `path`, and reports it in `status`. Resolves as `write` does. */
async function writeInView(path, status, request, describe) {
  const report = (text) => { if (runs.path === path) setText(status, text); };
  const outcome = await write(request, report), { answer, refusal } = outcome;
  report(answer ? describe(answer) : refusal?.message ?? "No answer, so the outcome is unknown. The page shows it once the node answers.");
  stopPollingRuns(); // the next refresh starts at once
  return outcome;
}
const writeToRun = (path, action, request, describe) => writeInView(path, byId("run-feedback"), { ...request, path: `${path}/${action}` }, describe);

const CANCELLATION = {
  verb: "Cancel run", action: "cancel", done: "Cancellation requested.",
  detail: "The run awaits its steps in progress, and then runs its compensations.",
};
const FORCED_CANCELLATION = {
  verb: "Force cancel", action: "cancel?force=true", done: "Forced cancellation requested.",
  detail: "This gives up steps in progress, children, shields and cleanup. What those steps do is not undone, and a compensation that fails is not repeated.",
};

async function cancelRun(path, { verb, action, done, detail }) {
  if (!(await confirmed(verb, runs.query.run, runs.query.keyspace, detail))) return;
  await writeToRun(path, action, { id: randomId() }, (answer) => (answer.cancel_requested ? done : "The run has already finished."));
}

/* A signal keeps its id until it is changed or known to have arrived, so that sending it again delivers it once. */
function keepSignal(path) {
  const name = byId("run-signal-name").value, value = byId("run-signal-value").value;
  keepDraft(signalDraftId(path), name || value ? { name, value, id: randomId() } : null);
}

function showSignal(path) {
  const { name = "", value = "" } = drafts.get(signalDraftId(path)) ?? {};
  [byId("run-signal-name").value, byId("run-signal-value").value] = [name, value];
}

async function signalRun(path) {
  const id = signalDraftId(path), draft = drafts.get(id), value = draft.value.trim() || "null", { doubted } = draft;
  if (!isJson(value)) return setText(byId("run-feedback"), 'The value must be JSON. A string needs double quotes, as in "text".');
  keepDraft(id, Object.assign(draft, { doubted: true }));
  const body = `{"name": ${JSON.stringify(draft.name)}, "value": ${value}}`; // as it was typed, since parsing would round numbers
  const { answer, refusal } = await writeToRun(path, "signal", { body, id: draft.id, doubted }, () => "Signal sent.");
  if (drafts.get(id) !== draft) return; // the next one is being typed
  keepDraft(id, answer ? null : Object.assign(draft, { doubted: !refusal }));
  if (runs.path === path) showSignal(path);
}

/* Likewise, repeating a fork after an error starts one run. */
async function forkRun(path) {
  const step = byId("run-fork-step").value;
  if (runActions.paused && !(await confirmed("End and fork run", runs.query.run, runs.query.keyspace))) return;
  if (runActions.fork?.step !== step) runActions.fork = { step, id: randomId() };
  const { answer } = await writeToRun(path, "fork", { body: JSON.stringify({ from_step: step }), id: runActions.fork.id }, () => "Forked.");
  if (answer && runs.path === path && view.name === "workflows") goToRuns({ run: answer.id });
}

function showForkSteps(run) {
  const steps = run.finished_at || run.status === "paused" ? run.timeline.filter((entry) => entry.kind === "step" || entry.kind === "child") : [];
  byId("run-fork").hidden = !steps.length;
  runActions.paused = run.status === "paused";
  fill(byId("run-fork-step"), `${runs.path} ${run.updated_at} ${steps.length}`, () => [
    el("option", { value: "" }, "from step…"), ...steps.map((entry) => el("option", { value: entry.position }, `${entry.position}: ${entry.name}`))]);
}

function showRunActions(run) {
  if (runActions.path !== runs.path) {
    Object.assign(runActions, { path: runs.path, fork: null });
    showSignal(runs.path);
    setText(byId("run-feedback"), "");
  }
  byId("run-actions").hidden = !run || !mayEdit(runs.query.keyspace, "workflows/");
  if (!run) return;
  showForkSteps(run);
  byId("run-retry").hidden = !["failed", "paused"].includes(run.status);
  byId("run-signal").hidden = Boolean(run.finished_at);
  byId("run-cancel").hidden = Boolean(run.finished_at) || run.cancel_requested;
  byId("run-force").hidden = Boolean(run.finished_at) || !(run.cancel_requested || run.status === "paused" || isStopping(run));
  const names = [...new Set(run.timeline.filter((entry) => entry.kind === "signal" && entry.status === "waiting").map((entry) => entry.name))];
  fill(byId("run-signal-names"), JSON.stringify(names), () => names.map((name) => el("option", { value: name })));
}

const onRun = (action) => (event) => {
  event.preventDefault();
  act(runs.path, () => action(runs.path));
};
byId("run-retry").addEventListener("click", onRun((path) => writeToRun(path, "retry", {}, () => "Retrying.")));
byId("run-cancel").addEventListener("click", onRun((path) => cancelRun(path, CANCELLATION)));
byId("run-force").addEventListener("click", onRun((path) => cancelRun(path, FORCED_CANCELLATION)));
byId("run-signal").addEventListener("input", () => keepSignal(runs.path));
byId("run-signal").addEventListener("submit", onRun(signalRun));
byId("run-fork").addEventListener("submit", onRun(forkRun));
