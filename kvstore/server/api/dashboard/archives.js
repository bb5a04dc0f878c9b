/* One line per monitored archive, about the keyspace that is furthest behind, or one that says there is none.
   A cluster that is not active has a line about its role instead. Polled with the keyspace table. */
function archiveLine({ location, age_limit_seconds: limit, keyspaces, replaced_seconds: replaced = null, shared_with: shared }) {
  const [oldest] = keyspaces;
  const behind = keyspaces.filter((one) => one.age_seconds > limit).length;
  const [level, state] = behind ? ["bad", "behind"] : shared ? ["warning", "shared"] : replaced !== null ? ["warning", "replaced"] : keyspaces.every((one) => one.has_cut) ? ["good", "current"] : ["warning", "starting"];
  const age = duration(oldest.age_seconds * 1_000);
  const text = oldest.has_cut ? `the newest cut of ${oldest.name} is ${age} old` : `${oldest.name} has had no cut for ${age}`;
  const others = behind > 1 ? `; ${plural(behind, "keyspace")} are behind` : keyspaces.length > 1 ? `, the oldest of ${plural(keyspaces.length, "keyspace")}` : "";
  const lost = replaced === null ? "" : ` It began again ${duration(replaced * 1_000)} ago, without the earlier cuts.`;
  const rival = shared ? ` Another cluster is writing there too, in history ${shared}.` : "";
  return el("p", {}, el("span", { class: `pill ${level}` }, state), " Continuous backup to ", el("b", {}, location), `: ${text}${others}.${lost}${rival}`);
}

const ROLES = {
  fenced: ["bad", "It is being demoted, it has lost writes, or another cluster was promoted."],
  closed: ["bad", "It has yet to learn from the archive that it is still the active site. Check its follower."],
  demoted: ["warning", "It was demoted."],
  promoting: ["bad", "Its promotion has not finished."],
};

function roleLine({ role, location, problem, promotable, lag_limit_seconds: limit, keyspaces: [furthest] }) {
  if (role !== "standby") {
    const [level, cause] = ROLES[role] ?? ["warning", ""];
    return el("p", {}, el("span", { class: `pill ${level}` }, role), ` This cluster refuses clients. ${cause}`);
  }
  const [level, state] = furthest.lag_seconds > limit ? ["bad", "behind"] : problem ? ["warning", "failing"] : promotable ? ["good", "standby"] : ["warning", "applying"];
  const failure = problem ? ` Its last round failed: ${problem}` : "";
  return el("p", {}, el("span", { class: `pill ${level}` }, state), " This cluster is a standby of ", el("b", {}, location), `, and refuses clients: ${furthest.name} is ${duration(furthest.lag_seconds * 1_000)} behind.${failure}`);
}

async function pollArchives() {
  const lines = byId("archives");
  try {
    const rows = (await fetchJson("/v1/archives")).filter((row) => row.keyspaces.length);
    const site = await fetchJson("/v1/standby").catch(() => null); // refused until an upgrade has finished
    if (site && (site.role !== "active" || site.closed)) return lines.replaceChildren(roleLine(site.role === "active" ? { ...site, role: "closed" } : site));
    const none = el("p", {}, el("span", { class: "pill" }, "none"), " No continuous backup runs. ", el("code", {}, "kvctl archive follow"), " starts one.");
    lines.replaceChildren(...(rows.length ? rows.map(archiveLine) : [none]));
  } catch (error) {
    lines.replaceChildren(el("p", {}, el("span", { class: "pill" }, "unknown"), ` Continuous backup: ${error.message}`));
  }
}
