/* The end of one of the shown run's streams. It is loaded after the run, and only if the stream has grown. */
const STREAM_EVENTS = 200, STREAM_VALUE_CHARACTERS = 2_000;
const runStream = { chosen: "", loaded: "", address: "", events: [] };

function shownStream(run) {
  const names = Object.keys(run?.streams ?? {});
  return names.includes(runStream.chosen) ? runStream.chosen : names[0];
}
const streamAddress = (run) => `${runs.path}/streams/${encodeURIComponent(shownStream(run))}`;

async function loadRunStream(run, stopped) {
  const name = shownStream(run);
  if (name === undefined) return;
  const address = streamAddress(run), length = run.streams[name], state = `${address} ${run.created_at} ${length}`;
  if (runStream.loaded === state) return;
  const events = [];
  for (let after = Math.max(0, length - STREAM_EVENTS); after < length; ) {
    const { data } = await loadRuns(stopped, `${address}?replaced=true&after=${after}&limit=${length - after}`);
    if (!data?.events?.length) return; // the next refresh tries again
    events.push(...data.events);
    after = data.position;
  }
  Object.assign(runStream, { loaded: state, address, events });
}

function streamRow(event, retries) {
  const discarded = event.kind === "value" && retries.some((one) => one.step === event.step && one.since <= event.position && event.position < one.position);
  const what = event.attempt ? `begins again (attempt ${event.attempt})` : "has ended without a result";
  const text = event.kind === "retry" ? `step ${event.step} ${what}` : event.value;
  return el("li", { value: event.position, class: discarded ? "discarded" : event.kind === "retry" ? "retry" : "emitted" },
    text.length > STREAM_VALUE_CHARACTERS ? `${text.slice(0, STREAM_VALUE_CHARACTERS)}… (truncated)` : text);
}

function showRunStream(run) {
  const name = shownStream(run), choice = byId("run-stream-name"), list = byId("run-stream-events");
  byId("run-streams").hidden = name === undefined;
  if (name === undefined) return;
  const names = Object.keys(run.streams), events = runStream.address === streamAddress(run) ? runStream.events : [];
  fill(choice, JSON.stringify(names), () => names.map((one) => el("option", { value: one }, one)));
  choice.value = name;
  setText(byId("run-stream-note"), events.length ? `${count(events.length)} of ${count(events.at(-1).position)} events` : "Loading…");
  const atEnd = list.scrollTop + list.clientHeight >= list.scrollHeight - 1, retries = events.filter((one) => one.kind === "retry");
  fill(list, events.length ? runStream.loaded : "", () => events.map((event) => streamRow(event, retries)));
  if (atEnd) list.scrollTop = list.scrollHeight;
}

byId("run-stream-name").addEventListener("change", (event) => { runStream.chosen = event.target.value; changed(); });
