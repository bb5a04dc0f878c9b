/* The keyspace table: usage and limits, polled while the overview is visible. */
const TENANTS_POLL_MS = 2_000;
const tenantPoll = { due: 0, rows: [] };
const NO_RATES = { operations_per_second: null, refused_per_second: null, cost_per_second: null, shed_per_second: null, latency_ms: null };

// The rules of keyspace_load.py.
function isThrottled(row) { return row.rate_limit > 0 && row.refused_per_second >= 1; }
function isShedding(row) { return row.shed_per_second > WARN.shed_cost && !isThrottled(row); }

function tenantState(row) {
  if (row.suspended) return ["bad", "suspended"];
  if (row.alarms.length) return ["bad", `alarm ${row.alarms.join(",")}`];
  if (row.quota_bytes && row.used_bytes >= row.quota_bytes) return ["bad", "over quota"];
  if (row.restoring) return ["warning", "restoring"];
  if (isShedding(row)) return ["warning", "shedding"];
  return isThrottled(row) ? ["warning", "throttled"] : ["good", "active"];
}

function tenantRow(row) {
  const [level, state] = tenantState(row);
  const cell = (label, text) => el("td", { class: "n", "data-label": label }, text);
  const etcdLimits = row.max_txn_ops &&
    `Up to ${count(row.max_txn_ops)} operations per transaction, and ${bytes(row.max_request_bytes)} per request`;
  return el("tr", {},
    el("td", { "data-label": "Keyspace" }, el("span", { class: "key", title: row.name }, row.name)),
    el("td", { "data-label": "Kind", title: etcdLimits }, row.kind),
    el("td", { "data-label": "State" }, el("span", { class: `pill ${level}` }, state)),
    cell("Used", bytes(row.used_bytes)), cell("Quota", bytes(row.quota_bytes || null)),
    cell("Operations/s", count(row.operations_per_second)), cell("Rate limit", count(row.rate_limit || null)),
    cell("Refused/s", count(row.refused_per_second)),
    cell("Cost/s", count(row.cost_per_second)), cell("Shed/s", count(row.shed_per_second)),
    cell("Latency", millis(row.latency_ms)),
    cell("Leases", count(row.leases)), cell("Watches", count(row.watches)),
    cell("Sessions", count(row.sessions)), cell("Pins", count(row.pins)));
}

async function pollTenants() {
  if (cluster.status !== "live" || byId("overview").hidden || performance.now() < tenantPoll.due) return;
  tenantPoll.due = Infinity;
  try {
    tenantPoll.rows = await fetchJson("/v1/keyspaces");
    byId("tenants-note").textContent = "";
  } catch (error) {
    byId("tenants-note").textContent = `Not up to date: ${error.message}`;
    tenantPoll.rows = tenantPoll.rows.map((row) => ({ ...row, ...NO_RATES }));
  }
  fill(byId("tenants").tBodies[0], JSON.stringify(tenantPoll.rows), () => tenantPoll.rows.map(tenantRow));
  await pollArchives();
  tenantPoll.due = performance.now() + TENANTS_POLL_MS;
}

onChange(pollTenants);
