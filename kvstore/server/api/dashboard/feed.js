/* Consumes GET /v1/events and joins its map with the status updates. */
const SERIES_MAX = 300, EVENTS_MAX = 500, SILENT_MS = 4_500;
const cluster = {
  status: "connecting", since: Date.now(), writes: WRITES, hello: null, beat: null, version: -1, keyspaces: {}, shards: [], nodes: [], places: new Map(),
  series: [], events: [], skew: 0,
};
const listeners = new Set();
const onChange = (listener) => listeners.add(listener);

let source = null, watchdog = 0, attempt = 0, drawing = false;

/* Uses fetch, because EventSource cannot send an Authorization header. */
async function connect() {
  disconnect();
  const { signal } = (source = new AbortController());
  watchdog = setTimeout(onDisconnect, SILENT_MS);
  try {
    const response = await authorizedFetch("/v1/events", { signal });
    if (response.ok) await readEvents(response.body, { hello: takeHello, map: takeMap, beat: takeBeat });
    else if (response.status === 403) await refreshIdentity(); // a client certificate without a role
  } catch { /* reconnects below */ }
  if (!signal.aborted) onDisconnect();
}

async function readEvents(body, handlers, onChunk) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    onChunk?.(chunk.value.length);
    const messages = (partial + chunk.value).split("\n\n");
    partial = messages.pop();
    for (const message of messages) {
      const [, name, data] = /^(?:id: \S+\n)?event: (\w+)\ndata: (.*)$/s.exec(message) ?? [];
      try { handlers[name]?.(JSON.parse(data)); } catch (error) { reportError(error); }
    }
  }
}

function disconnect() {
  clearTimeout(watchdog);
  source?.abort();
  source = null;
}

function setStatus(status) {
  if (cluster.status !== status) cluster.since = Date.now();
  cluster.status = status;
}

function onDisconnect() {
  source.abort();
  setStatus("gone");
  attempt += 1;
  clearTimeout(watchdog);
  watchdog = setTimeout(connect, Math.min(5_000, 500 * attempt));
  changed();
}

function takeHello(hello) {
  cluster.hello = hello;
  cluster.writes = hello.writes; // the node may have restarted since it served the page
  cluster.version = -1;
  cluster.skew = hello.at_ms - Date.now();
  cluster.series = hello.series.length >= cluster.series.length ? hello.series : cluster.series;
  cluster.events = [...hello.events].reverse().sort(newestFirst);
}

function takeMap(map) {
  cluster.version = map.version;
  cluster.keyspaces = map.keyspaces;
  cluster.shards = map.shards.map(([id, keyspace, start, end, version, conf, term, leader, voters, learners], place) => ({
    id, keyspace, start, end, version, conf, term, place, lastLeader: leader < 0 ? null : map.nodes[leader], leader: null,
    voters: voters.map((node) => map.nodes[node]), learners: learners.map((node) => map.nodes[node]), bytes: 0, reads: 0, writes: 0, trouble: 0,
  }));
  derive();
  changed();
}

function takeBeat(beat) {
  clearTimeout(watchdog);
  watchdog = setTimeout(onDisconnect, SILENT_MS);
  attempt = 0;
  setStatus("live");
  cluster.skew = beat.at_ms - Date.now();
  cluster.beat = beat;
  cluster.series.push({ at_ms: beat.at_ms, reads: beat.reads, writes: beat.writes, p50_ms: beat.p50_ms, p99_ms: beat.p99_ms });
  cluster.series.splice(0, cluster.series.length - SERIES_MAX);
  for (const event of beat.events) {
    cluster.events.unshift(event);
    if (event.level === "bad") byId("said").textContent = event.text;
  }
  cluster.events.sort(newestFirst);
  cluster.events.length = Math.min(cluster.events.length, EVENTS_MAX);
  derive();
  changed();
}

/* The numbers of standing.py, in increasing severity. */
const TROUBLE = { none: 0, learning: 1, not_following: 2, missing: 3, quorum: 4, leaderless: 5 };
const TROUBLE_TEXT = ["", "a replica is being added", "a replica does not follow", "a replica is down", "no quorum", "no leader"];

function derive() {
  const beat = cluster.beat;
  if (!beat) return;
  cluster.nodes = beat.nodes.map((node, place) => ({ ...node, place, state: node.standing, leaders: 0, replicas: 0 }));
  cluster.places = new Map(cluster.nodes.map((node) => [node.name, node]));
  const hot = beat.version === cluster.version ? beat.heat : null;
  const troubles = new Map(beat.troubles);
  cluster.shards.forEach((shard, index) => {
    if (hot?.data_bytes.length) Object.assign(shard, { bytes: hot.data_bytes[index], reads: hot.reads[index], writes: hot.writes[index] });
    shard.trouble = troubles.get(shard.id) ?? (shard.learners.length ? TROUBLE.learning : TROUBLE.none);
    // A route names its last leader until another is elected, which takes a quorum.
    shard.leader = shard.trouble >= TROUBLE.quorum ? null : shard.lastLeader;
    if (!shard.leader) shard.reads = shard.writes = 0;
    shard.load = shard.reads + shard.writes;
    const leader = cluster.places.get(shard.leader);
    if (leader) leader.leaders += 1;
    for (const name of shard.voters) { const node = cluster.places.get(name); if (node) node.replicas += 1; }
    for (const name of shard.learners) { const node = cluster.places.get(name); if (node) node.replicas += 1; }
  });
}

const newestFirst = (a, b) => b.at_ms - a.at_ms; // events of disk damage can arrive long after their time

const now = () => Date.now() + cluster.skew; // on the node's clock
const shardById = (id) => cluster.shards.find((shard) => shard.id === id);
const keyspaceName = (number) => cluster.keyspaces[number] ?? String(number);
const isHidden = (bound) => /\(hidden \d+\)$/.test(bound); // outside the viewer's grants
const holds = (shard, key) => shard.start <= key && (!shard.end || key < shard.end);

function draw() {
  for (const listener of listeners) listener();
}

function changed() {
  showStanding(); // a hidden tab gets no animation frames, and its title must still follow
  if (drawing) return;
  drawing = true;
  requestAnimationFrame(() => {
    drawing = false;
    draw();
  });
}
