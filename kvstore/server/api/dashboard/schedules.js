/* The list of schedules in the Workflows view. runs.js loads it, in place of the runs. Pausing requires --dashboard-writes. */
const SCHEDULE_LATE_SECONDS = 60;
const scheduleActions = { path: "" };
const schedulesBase = () => `/v1/schedules/${encodeURIComponent(runs.query.keyspace)}`;

function scheduleStatus(schedule) {
  if (schedule.paused) return ["paused", "warning"];
  return schedule.next_tick && schedule.next_tick < now() / 1_000 - SCHEDULE_LATE_SECONDS ? ["late", "bad"] : ["active", "good"];
}

function setSchedulePaused(name, paused) {
  const target = `${schedulesBase()}/${encodeURIComponent(name)}`, request = { path: `${target}/${paused ? "pause" : "resume"}`, repeatable: true };
  act(target, () => writeInView(runs.path, byId("schedules-feedback"), request, () => `${name} is ${paused ? "paused" : "resumed"}.`));
}

/* The button stays the same element when its label changes, so it keeps the focus. */
function showScheduleButton(cell, schedule, editable) {
  fill(cell, editable, () => [editable && el("button", { type: "button", click: () => setSchedulePaused(schedule.name, !cell.paused) })]);
  cell.paused = schedule.paused;
  if (!editable) return;
  const label = schedule.paused ? "Resume" : "Pause";
  setText(cell.firstChild, label);
  cell.firstChild.setAttribute("aria-label", `${label} ${schedule.name}`);
}

function showSchedules(page) {
  if (scheduleActions.path !== runs.path) setText(byId("schedules-feedback"), "");
  scheduleActions.path = runs.path;
  const table = byId("schedules"), labels = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
  const editable = mayEdit(runs.query.keyspace, "workflows/");
  table.hidden = !page?.schedules.length;
  table.classList.toggle("editable", editable);
  keyed(table.tBodies[0], page?.schedules ?? [], (schedule) => schedule.name, () => el("tr", {}, ...labels.map((label) => el("td", { "data-label": label }))), ({ cells }, schedule) => {
    const [status, level] = scheduleStatus(schedule), runsOf = { list: "", prefix: "", cursor: "" };
    fill(cells[0], JSON.stringify([runs.path, schedule.tags]), () => [el("bdi", { class: "key", title: schedule.name }, schedule.name), el("div", { class: "tags" }, ...tagLinks(schedule))]);
    fill(cells[1], `${runs.path} ${schedule.workflow}`, () => [el("a", { href: runsAddress({ ...runsOf, name: schedule.workflow }) }, schedule.workflow)]);
    fill(cells[2], status, () => [el("span", { class: `pill ${level}`, title: status === "late" && "No worker has handled the tick. Run kvctl doctor." }, status)]);
    fill(cells[3], `${schedule.cron} ${schedule.timezone}`, () => [el("code", {}, schedule.cron), el("div", { class: "remark" }, schedule.timezone)]);
    setText(cells[4], schedule.next_tick ? dateTime(schedule.next_tick) : NONE);
    fill(cells[5], `${runs.path} ${schedule.last_run} ${schedule.skipped}`, () => [
      schedule.last_run ? el("a", { href: runsAddress({ ...runsOf, run: schedule.last_run }), title: schedule.last_run }, dateTime(schedule.last_tick)) : NONE,
      schedule.skipped > 0 && el("div", { class: "remark" }, `${plural(schedule.skipped, "tick")} skipped`)]);
    showScheduleButton(cells[6], schedule, editable);
  });
}

function schedulesNote({ schedules, cursor }) {
  if (schedules.length) return "";
  if (cursor) return "No schedules so far. Select Next to continue.";
  if (runs.query.cursor) return "No further schedules.";
  return runs.query.prefix ? "No matching schedules." : "This keyspace has no stored schedules. Create one with: kvctl workflows schedules create";
}
