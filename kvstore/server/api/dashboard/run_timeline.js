/* One workflow run: its summary, timeline, input and result. Times are Unix seconds. */
const TIMELINE_ROWS = 200; // at first, and for each click on More
const KIND_LABELS = { compensation: "undo", signal: "wait", received: "signal" };
const LIBRARY_FRAME = /^[ |]*File "[^"]*\/(kvstore\/(workflows|client|recipes)\/|python[\d.t]+\/(asyncio\/|contextlib\.py))/;
const timeline = { rows: TIMELINE_ROWS, shortened: true, run: null };

const isWork = (entry) => entry.kind === "step" || entry.kind === "compensation";
const factList = (facts) => Object.entries(facts).filter(([, value]) => value).map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)));
const textBlock = (text, kind) => el("pre", { tabindex: "0", class: kind }, text.length > PRETTY_MAX ? `${text.slice(0, PRETTY_MAX)}\n… (truncated)` : text);
const payloadBlock = (json) => textBlock(indented(json));

/* The traceback without the frames of the worker and of asyncio. A frame's source lines are indented further than it. */
function ownFrames(traceback) {
  const indent = (line) => line.match(/^[ |]*/)[0].length;
  let hiddenAt = Infinity;
  return traceback.split("\n").filter((line) => {
    if (indent(line) <= hiddenAt) hiddenAt = LIBRARY_FRAME.test(line) ? indent(line) : Infinity;
    return hiddenAt === Infinity;
  }).join("\n");
}

function tracebackBlock(traceback) {
  const own = ownFrames(traceback);
  return el("div", {}, textBlock(own, "trace"), own !== traceback && el("details", { class: "all-frames" }, el("summary", {}, "All frames"), textBlock(traceback, "trace")));
}

/* Journal entries and received signals, in order of time. An entry that a finished run left waiting ends with it. */
function timelineRows(run) {
  const entries = run.timeline.map((entry) => ({
    ...entry, key: `entry ${entry.position}`, end: Math.max(entry.started_at, entry.finished_at ?? runEnd(run)),
    status: entry.status !== "waiting" ? entry.status : run.finished_at ? "abandoned" : isWork(entry) && entry.error ? "retrying" : "waiting",
  }));
  const signals = run.signals.map((signal) => ({
    key: `signal ${signal.id}`, kind: "received", name: signal.name, status: signal.rejected ? "rejected" : signal.consumed ? "consumed" : "unread",
    error: signal.rejected && { type: "Rejected", message: signal.rejected },
    started_at: signal.sent_at, end: signal.sent_at, result: signal.value,
  }));
  return [...signals, ...entries].sort((one, other) => one.started_at - other.started_at);
}

/* Maps the rows' times to percentages. Shortening compresses each interval without a step, so that a sleep of days does
   not reduce every step to a dot. */
function timeScale(rows, start, end) {
  const changes = new Map([[start, 0], [end, 0]]);
  for (const row of rows) {
    const weight = isWork(row) && ["completed", "failed"].includes(row.status) ? 1 : 0;
    changes.set(row.started_at, (changes.get(row.started_at) ?? 0) + weight);
    changes.set(row.end, (changes.get(row.end) ?? 0) - weight);
  }
  let active = 0, busy = 0, total = 0;
  const intervals = [...changes.keys()].sort((one, other) => one - other).map((time, index, times) => {
    const interval = { time, length: time - (times[index - 1] ?? time), idle: !active };
    if (active) busy += interval.length;
    active += changes.get(time);
    return interval;
  });
  const shorten = (length) => (timeline.shortened && busy ? (length * busy) / (length + busy) : length);
  const offsets = new Map(intervals.map(({ time, length, idle }) => [time, (total += idle ? shorten(length) : length)]));
  return (time) => (100 * offsets.get(time)) / (total || 1);
}

function makeTimelineRow() {
  const parts = ["what", "offset", "lane", "took", "state", "remark"].map((name) => el("span", { class: name }, name === "lane" && el("i")));
  return el("li", {}, el("details", { toggle: changed }, el("summary", {}, ...parts), el("div")));
}

function showTimelineRow(details, row, start, scale) {
  const [what, offset, { firstChild: bar }, took, state, remark] = details.firstChild.children;
  const kind = KIND_LABELS[row.kind] ?? row.kind;
  Object.assign(details.dataset, { kind: row.kind, status: row.status });
  fill(what, JSON.stringify([kind, row.name, row.child]), () => [
    el("span", { class: "kind" }, kind), row.child ? el("a", { href: runsAddress({ run: row.child }) }, row.name) : el("bdi", { title: row.name }, row.name),
  ]);
  setText(offset, `+${elapsed(row.started_at - start)}`);
  Object.assign(bar.style, { left: `${scale(row.started_at)}%`, width: `${scale(row.end) - scale(row.started_at)}%` });
  setText(took, row.kind === "received" ? "" : elapsed(row.end - row.started_at));
  fill(state, row.status, () => [statusPill(row.status)]);
  const due = row.due_at && { waiting: "until", retrying: "next attempt at" }[row.status];
  setText(remark, [
    isWork(row) && (row.attempts > 1 || row.error) && plural(row.attempts, "attempt"), due && `${due} ${dateTime(row.due_at)}`,
    row.error && `${row.status === "completed" ? "last error: " : ""}${errorText(row.error)}`,
  ].filter(Boolean).join(" · "));
  if (!details.open) return;
  fill(details.lastChild, `${row.status} ${row.attempts} ${row.started_at} ${row.finished_at}`, () => [
    el("dl", {}, ...factList({
      Started: dateTime(row.started_at), Finished: row.finished_at && dateTime(row.finished_at), Position: row.position, Child: row.child && runLink(row.child),
    })),
    row.result !== "null" && payloadBlock(row.result), row.error && tracebackBlock(row.error.traceback || errorText(row.error)),
  ]);
}

function showTimeline(run) {
  const all = timelineRows(run), rows = all.slice(0, timeline.rows), complete = rows.length === all.length;
  const start = Math.min(run.created_at, rows[0]?.started_at ?? Infinity); // a fork has entries from before its creation
  const scale = timeScale(rows, start, complete && !run.truncated ? runEnd(run) : start);
  keyed(byId("run-entries"), rows, (row) => row.key, makeTimelineRow, (item, row) => showTimelineRow(item.firstChild, row, start, scale));
  byId("run-more").hidden = complete;
  setText(byId("run-note"), [
    !all.length && "No steps are recorded.", !complete && `Showing ${count(rows.length)} of ${count(all.length)} entries.`,
    run.truncated && "This run is too large to show in full.", run.status === "running" && "A step appears when its first attempt ends.",
  ].filter(Boolean).join(" "));
}

/* `run` is null while none is shown. */
function showRun(run) {
  for (const part of document.querySelectorAll(".of-run")) part.hidden = !run;
  const identity = run && `${runs.path} ${run.created_at} ${run.generation}`;
  if (identity !== timeline.run) {
    Object.assign(timeline, { run: identity, rows: TIMELINE_ROWS });
    keyed(byId("run-entries"), []);
  }
  const published = Object.entries(run?.published ?? {});
  byId("run-publications").hidden = !published.length;
  keyed(byId("run-published"), published, ([name]) => name, () => el("div", {}, el("dt", {}), el("dd", {})), ({ children }, [name, value]) => {
    setText(children[0], name);
    fill(children[1], value, () => [payloadBlock(value)]);
  });
  showRunStream(run);
  if (!run) return;
  const state = `${identity} ${run.status} ${run.updated_at} ${run.cancel_requested} ${run.waiting_for} ${run.stop_asked_at} ${run.slot_holders}`;
  fill(byId("run-facts"), state, () => factList({
    Status: statusPill(run.status), Workflow: run.name, Version: run.version?.toString(), Started: dateTime(run.created_at),
    Duration: el("span", { id: "run-duration" }), Activity: (!run.error || isStopping(run)) && runActivity(run), Parent: run.parent && runLink(run.parent),
    Cancellation: run.cancel_requested && !run.finished_at && "requested", Retries: run.retries, "Kept until": run.expires_at && dateTime(run.expires_at),
    Priority: run.priority, "Slots held by": run.slot_holders?.length && el("div", { class: "tags" }, ...run.slot_holders.map((id) => runLink(id))),
    "Forked from": run.forked_from && runLink(run.forked_from), "Forked to": run.forked_to && runLink(run.forked_to),
    Generation: run.generation, Tags: tagLinks(run).length && el("div", { class: "tags" }, ...tagLinks(run)),
  }));
  setText(byId("run-duration"), elapsed(runEnd(run) - run.created_at));
  fill(byId("run-error"), state, () => (run.error ? [
    el("p", { class: "problem" }, errorText(run.error)),
    run.error.traceback ? el("details", {}, el("summary", {}, "Traceback"), tracebackBlock(run.error.traceback)) : null,
  ] : []));
  fill(byId("run-input"), identity, () => [payloadBlock(run.input)]);
  fill(byId("run-result"), state, () => [run.status === "completed" ? payloadBlock(run.result) : el("p", { class: "empty" }, run.finished_at ? "No result." : "No result yet.")]);
  showTimeline(run);
}

byId("run-more").addEventListener("click", () => { timeline.rows += TIMELINE_ROWS; changed(); });
byId("run-shorten").addEventListener("change", (event) => { timeline.shortened = event.target.checked; changed(); });
