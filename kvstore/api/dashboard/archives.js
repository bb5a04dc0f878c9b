/* One line per monitored archive, about the keyspace that is furthest behind, or one that says there is none.
   Polled with the keyspace table. */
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

async function pollArchives() {
  const lines = byId("archives");
  try {
    const rows = (await fetchJson("/v1/archives")).filter((row) => row.keyspaces.length);
    const none = el("p", {}, el("span", { class: "pill" }, "none"), " No continuous backup runs. ", el("code", {}, "kvctl archive follow"), " starts one.");
    lines.replaceChildren(...(rows.length ? rows.map(archiveLine) : [none]));
  } catch (error) {
    lines.replaceChildren(el("p", {}, el("span", { class: "pill" }, "unknown"), ` Continuous backup: ${error.message}`));
  }
}
