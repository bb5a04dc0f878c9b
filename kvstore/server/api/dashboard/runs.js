/* The Workflows view: its address, its refresh loop and the list of runs.
   It polls, because a watch on all runs would carry every journal write of the keyspace.
   Invariant: one request is in flight at most, and only while the view is visible. */
const RUNS_PER_PAGE = 25, RUN_REFRESH_MS = 1_000, RUNS_REFRESH_MS = 2_000, RUNS_TIMEOUT_MS = 10_000;
const RUN_FIELDS = ["keyspace", "status", "name", "tag", "cursor", "run", "list", "prefix"];
const RUN_LEVELS = { running: "active", paused: "warning", retrying: "warning", rejected: "warning", completed: "good", failed: "bad" };
/* `query` mirrors the address. `newer` maps a page's cursor to that of the page before it. */
const runs = { query: {}, path: "", data: null, problem: null, poll: null, newer: new Map() };

const statusPill = (status) => el("span", { class: `pill ${RUN_LEVELS[status] ?? ""}` }, status);
const elapsed = (seconds) => (seconds < 1 ? `${Math.max(0, Math.round(seconds * 1_000))} ms` : seconds < 60 ? `${seconds.toFixed(1)} s` : duration(seconds * 1_000));
const dateTime = (seconds) => new Date(seconds * 1_000).toLocaleString("sv");
const runEnd = (run) => run.finished_at ?? Math.max(run.updated_at, now() / 1_000);
const errorText = (error) => (error.message ? `${error.type}: ${error.message}` : error.type);
const runsAddress = (changes) => addressOf("workflows", { ...runs.query, ...changes });
const runLink = (id) => el("a", { class: "key", href: runsAddress({ run: id }), title: id }, id);
const tagLinks = (run) => Object.entries(run.tags ?? {}).map((pair) => pair.join("="))
  .map((tag) => el("a", { class: "tag", href: runsAddress({ tag, run: "", cursor: "", list: "", prefix: "" }), title: tag }, tag));
const goToRuns = (changes) => goTo(runsAddress(changes));

/* The keyspaces whose runs the caller may read. */
function runKeyspaces() {
  const grants = ownGrants()?.filter((grant) => "workflows/".startsWith(decodeField(grant, "prefix")));
  return grants ? [...new Set(grants.map((grant) => grant.keyspace))] : Object.values(cluster.keyspaces);
}

function openRuns(fields) {
  runs.query = Object.fromEntries(RUN_FIELDS.map((name) => [name, fields.get(name) ?? ""]));
  if (runs.query.run || runs.query.list !== "schedules") runs.query.list = "";
  if (!runs.query.cursor) runs.newer.clear();
  byId("runs-status").value = runs.query.status;
  byId("runs-name").value = runs.query.name;
  byId("runs-tag").value = runs.query.tag;
  byId("schedules-prefix").value = runs.query.prefix;
}

/* The request for the current address, or "" while there is none to make. */
function runsPath() {
  if (!runs.query.keyspace || !runKeyspaces().length) return "";
  if (runs.query.list) return `${schedulesBase()}?${queryText({ prefix: runs.query.prefix, cursor: runs.query.cursor, limit: RUNS_PER_PAGE })}`;
  const { run, status, name, tag, cursor } = runs.query, base = `/v1/workflows/${encodeURIComponent(runs.query.keyspace)}`;
  return run ? `${base}/${encodeURIComponent(run)}` : `${base}?${queryText({ status, name, tag, cursor, limit: RUNS_PER_PAGE })}`;
}

/* The members that hold a run's own data. They stay JSON text. */
const PAYLOADS = /^"(input|result|timeline"\."result|signals"\."value|events"\."value|published"\.".*)"$/s;

async function loadRuns(stopped, path = runs.path) {
  try {
    const response = await authorizedFetch(path, { signal: AbortSignal.any([stopped, AbortSignal.timeout(RUNS_TIMEOUT_MS)]) });
    const body = parseExcept(await response.text(), PAYLOADS);
    if (response.ok) return { data: body, problem: null };
    const temporary = response.status >= 500 || body.retry !== "never";
    return { data: temporary ? runs.data : null, problem: body.detail };
  } catch {
    return { problem: "the node did not answer" };
  }
}

async function pollRuns() {
  const { signal } = (runs.poll = new AbortController());
  while (!signal.aborted) {
    const started = performance.now(), outcome = await loadRuns(signal);
    if (!signal.aborted && !outcome.problem) await loadRunStream(outcome.data, signal);
    if (signal.aborted) return;
    Object.assign(runs, outcome);
    changed();
    const interval = runs.query.run && !runs.data?.finished_at ? RUN_REFRESH_MS : RUNS_REFRESH_MS;
    await pause(Math.max(interval, Math.min(RUNS_TIMEOUT_MS, 10 * (performance.now() - started)))); // slow queries run less often
  }
}

function stopPollingRuns() {
  runs.poll?.abort();
  runs.poll = null;
}

/* A running run waits for something only while it is ending, or a step should stop. */
const isStopping = (run) => run.status === "running" && Boolean(run.waiting_for);

function runActivity(run) {
  if (run.stop_asked_at) return `waits for ${run.waiting_for} on ${run.worker}, asked to stop at ${dateTime(run.stop_asked_at)}`;
  if (isStopping(run)) return `stopping, waits for ${run.waiting_for} on ${run.worker}`;
  if (run.error) return errorText(run.error);
  if (run.status === "pending" && !run.waiting_for) return "waiting for a worker";
  if (run.status === "running") return `on ${run.worker}`;
  return [run.waiting_for, run.due_at && `until ${dateTime(run.due_at)}`].filter(Boolean).join(" ");
}

function showRunList(page) {
  const table = byId("runs"), labels = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
  table.hidden = !page?.runs.length;
  keyed(table.tBodies[0], page?.runs ?? [], (run) => run.id, () => el("tr", {}, ...labels.map((label) => el("td", { "data-label": label }))), ({ cells }, run) => {
    fill(cells[0], `${runs.path} ${run.created_at}`, () => [runLink(run.id), el("div", { class: "tags" }, ...tagLinks(run))]);
    setText(cells[1], run.name);
    fill(cells[2], run.status, () => [statusPill(run.status)]);
    setText(cells[3], dateTime(run.created_at));
    setText(cells[4], elapsed(runEnd(run) - run.created_at));
    setText(cells[5], runActivity(run));
  });
  const names = [...new Set(page?.runs.map((run) => run.name))].sort();
  fill(byId("runs-names"), JSON.stringify(names), () => names.map((name) => el("option", { value: name })));
}

function showRunsPages(page) {
  setText(byId("runs-newer"), runs.query.list ? "‹ Previous" : "‹ Newer");
  setText(byId("runs-older"), runs.query.list ? "Next ›" : "Older ›");
  byId("runs-newer").disabled = !runs.query.cursor;
  byId("runs-older").disabled = !page?.cursor;
  byId("runs-pages").hidden = Boolean(runs.query.run) || !(runs.query.cursor || page?.cursor);
}

function runsNote() {
  const { path, data, problem, query } = runs;
  if (!path && ownGrants()) return "Runs are shown only with a grant that covers the prefix workflows/ of a keyspace.";
  if (!data) return problem ? "" : "Loading…";
  if (query.list) return schedulesNote(data);
  if (query.run || data.runs.length) return "";
  if (data.cursor) return "No matching runs so far. Select Older to continue.";
  if (query.cursor) return "No older runs.";
  return query.status || query.name || query.tag ? "No matching runs." : "This keyspace has no runs. Start one with: kvctl workflows start NAME";
}

function showRuns() {
  if (!runs.query.keyspace && runKeyspaces().length) return goTo(runsAddress({ keyspace: runKeyspaces()[0] }), { replace: true });
  const path = runsPath();
  if (path !== runs.path) {
    stopPollingRuns();
    Object.assign(runs, { path, data: null, problem: null });
  }
  if (path && !runs.poll) pollRuns();
  const { data, problem, query } = runs, { keyspace } = query;
  showKeyspaces(byId("runs-keyspace"), runKeyspaces(), keyspace);
  byId("runs-filter").hidden = byId("runs-switch").hidden = !path || Boolean(query.run);
  byId("runs-open").hidden = !path || Boolean(query.run || query.list);
  for (const id of ["runs-status", "runs-name", "runs-tag"]) byId(id).hidden = Boolean(query.list);
  byId("schedules-prefix").hidden = !query.list;
  byId("runs-switch").href = addressOf("workflows", { keyspace, list: query.list ? "" : "schedules" });
  setText(byId("runs-switch"), query.list ? "Runs" : "Schedules");
  const back = runsAddress({ run: "" });
  fill(byId("runs-title"), `${back} ${query.run}`, () => (query.run && path
    ? [el("a", { href: back }, `Runs in ${keyspace}`), " / ", el("bdi", { class: "key" }, query.run)] : [query.list ? "Schedules" : "Runs"]));
  setText(byId("runs-problem"), !problem ? "" : data ? `Cannot refresh: ${problem}. The data below is out of date.` : `Cannot load: ${problem}.`);
  setText(byId("runs-note"), runsNote());
  showRunList(query.run || query.list ? null : data);
  showSchedules(query.list ? data : null);
  showRunsPages(query.run ? null : data);
  showRun(query.run ? data : null);
  showRunActions(query.run ? data : null);
}

function turnRunsPage(step) {
  const { cursor, run } = runs.query, older = runs.data?.cursor;
  if (run || !(step < 0 ? cursor : older)) return;
  if (step > 0 && older !== cursor) runs.newer.set(older, cursor);
  goToRuns({ cursor: step < 0 ? runs.newer.get(cursor) : older });
}

function filterRuns(event) {
  event.preventDefault();
  goToRuns({ keyspace: byId("runs-keyspace").value, status: byId("runs-status").value, name: byId("runs-name").value, tag: byId("runs-tag").value, prefix: byId("schedules-prefix").value, cursor: "" });
}

byId("runs-filter").addEventListener("change", filterRuns);
for (const field of [byId("runs-name"), byId("runs-tag"), byId("schedules-prefix")]) {
  field.addEventListener("input", (event) => { if (!field.value) filterRuns(event); });
  field.addEventListener("keydown", (event) => { if (event.key === "Enter") filterRuns(event); }); // a form with two fields and no button does not submit
}
byId("runs-open").addEventListener("submit", (event) => {
  event.preventDefault();
  goToRuns({ run: byId("runs-id").value });
});
byId("runs-newer").addEventListener("click", () => turnRunsPage(-1));
byId("runs-older").addEventListener("click", () => turnRunsPage(1));
onChange(() => (isShown("workflows") ? showRuns() : stopPollingRuns()));
document.addEventListener("visibilitychange", () => { if (document.hidden) stopPollingRuns(); });
