// Calls every operation through the generated client, and prints one JSON line per response for the test to validate.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { EventSourceParserStream } from "eventsource-parser/stream";
import { kv } from "./client.ts";
import type { operations } from "./kvstore.d.ts";

// A body that is typed `unknown` checks nothing. Only these may have one: values, backups and documents for people.
type Untyped<Body> = Body extends { content: infer Media } ? (unknown extends Media[keyof Media] ? true : never) : never;
type Bodies<One> = One extends { responses: infer All; requestBody?: infer Sent } ? All[keyof All] | Sent : never;
type Loose = { [Id in keyof operations]: [Untyped<Bodies<operations[Id]>>] extends [never] ? never : Id }[keyof operations];
export const loose: Record<Loose, true> = { get: true, put: true, enqueue: true, restore: true, mirror: true, backupShard: true, events: true, openapi: true, index: true };

kv.use({
  async onResponse({ schemaPath, request, response }) {
    const media = response.headers.get("Content-Type")?.split(";")[0];
    const body = media?.endsWith("json") && request.method !== "HEAD" ? await response.clone().json() : undefined;
    console.log(JSON.stringify({ method: request.method, path: schemaPath, status: response.status, media, body }));
  },
});

async function ok<Data>(call: Promise<{ data?: Data; error?: unknown; response: Response }>): Promise<Data> {
  const { data, error, response } = await call;
  assert(response.ok, `${response.url}: ${JSON.stringify(error)}`);
  return data as Data;
}

/* For a change to the cluster that is refused until the node has heard of the one before. */
async function soon(call: () => Promise<{ error?: unknown; response: Response }>) {
  for (let tries = 0; tries < 100; tries += 1, await setTimeout(100)) if ((await call()).response.ok) return;
  await ok(call());
}

const keyspace = "default", space = { params: { path: { keyspace } } }, KEY = "/v1/kv/{keyspace}/{key}";
const at = (key: string) => ({ path: { keyspace, key } });
const named = (name: string) => ({ params: { path: { name } } });
const read = (key: string) => ok(kv.GET(KEY, { params: { ...at(key), header: { Accept: "application/json" } } }));
const write = (key: string, value: Uint8Array | string) => ok(kv.PUT(KEY, { params: at(key), body: Buffer.from(value) }));

async function keys() {
  for (const key of ["a/../b", "a//b/", "%2F +?#&é"]) {
    await write(key, "1");
    assert.equal((await read(key)).key, key);
    const page = await ok(kv.GET("/v1/kv/{keyspace}", { params: { ...space.params, query: { prefix: key } } }));
    assert("items" in page && page.items[0].key === key && page.items[0].value === "1");
  }
  const binary = Buffer.from([0, 255, 34]), base64 = binary.toString("base64");
  await write("binary", binary);
  assert.equal((await read("binary")).value_base64, base64);
  const header = { Accept: "application/octet-stream" } as const;
  assert.deepEqual(Buffer.from(await ok(kv.GET(KEY, { params: { ...at("binary"), header }, parseAs: "arrayBuffer" }))), binary);
  await write("empty", "");
  assert.equal((await read("empty")).value, "");
  await ok(kv.HEAD(KEY, { params: at("empty") }));
  await ok(kv.DELETE(KEY, { params: at("empty") }));
  assert.equal((await kv.GET(KEY, { params: { ...at("empty"), header: { Accept: "application/json" } } })).error?.code, "NOT_FOUND");
  await ok(kv.POST("/v1/batch/{keyspace}", { ...space, body: { operations: [
    { op: "put", key_base64: base64, value: "v" }, { op: "put", key: "..", value: "v" }, { op: "get", key: "binary" }, { op: "get", key: "no" },
  ] } }));
  const conflict = await kv.POST("/v1/batch/{keyspace}", { ...space, body: { operations: [{ op: "cas", key: "binary", absent: true, value: "" }] } });
  assert.equal(conflict.error?.current?.value_base64, base64);
  // @ts-expect-error: request bodies are typed
  assert.equal((await kv.POST("/v1/batch/{keyspace}", { ...space, body: { operations: [{ op: "move" }] } })).error?.code, "INVALID");
  const { results: [scanned] } = await ok(kv.POST("/v1/txn/{keyspace}", { ...space, body: { then: [{ op: "scan", prefix_base64: base64 }] } }));
  assert(scanned && "items" in scanned && scanned.items[0].key_base64 === base64);
  for (const query of [{ keys_only: true }, { count: true }, { delimiter: "/" }, { delimiter: "/", keys_only: true }]) {
    await ok(kv.GET("/v1/kv/{keyspace}", { params: { ...space.params, query } }));
  }
  await write("counter", "9007199254740992");
  await ok(kv.POST("/v1/incr/{keyspace}/{key}", { params: at("counter") }));
  assert.equal((await read("counter")).value, "9007199254740993");
  await ok(kv.PUT("/v1/ttl/{keyspace}/{key}", { params: { ...at("counter"), query: { ttl: 60 } } }));
  await ok(kv.GET("/v1/ttl/{keyspace}/{key}", { params: at("counter") }));
  await ok(kv.DELETE("/v1/ttl/{keyspace}/{key}", { params: at("counter") }));
  await ok(kv.DELETE("/v1/kv/{keyspace}", { params: { ...space.params, query: { prefix: "a/" } } }));
  await ok(kv.GET("/v1/history/{keyspace}/{key}", { params: at("empty") }));
  await ok(kv.GET("/v1/history/{keyspace}", space));
}

async function leasesAndSnapshots() {
  const { id } = await ok(kv.POST("/v1/leases/{keyspace}", { params: { ...space.params, query: { ttl: 60 } } }));
  const path = { keyspace, id };
  await ok(kv.PUT(KEY, { params: { ...at("leased"), query: { lease: id } }, body: Buffer.from("v") }));
  await ok(kv.GET("/v1/ttl/{keyspace}/{key}", { params: at("leased") }));
  await ok(kv.GET("/v1/leases/{keyspace}", space));
  await ok(kv.GET("/v1/leases/{keyspace}/{id}", { params: { path, query: { keys: true } } }));
  await ok(kv.POST("/v1/leases/{keyspace}/{id}/renew", { params: { path } }));
  await ok(kv.DELETE("/v1/leases/{keyspace}/{id}", { params: { path } }));
  const body = await ok(kv.POST("/v1/snapshots/{keyspace}", { params: { ...space.params, query: { archive: true } } }));
  await ok(kv.POST("/v1/snapshots/{keyspace}/changed", { ...space, body }));
  await ok(kv.PUT("/v1/snapshots/{keyspace}", { ...space, body }));
  await ok(kv.DELETE("/v1/snapshots/{keyspace}", { ...space, body }));
}

/* The watch ends with an error event, because its token is revoked. */
async function watchesAndTokens() {
  await ok(kv.POST("/v1/tokens", { body: { name: "app", grants: [{ keyspace, access: "read" }] } }));
  await ok(kv.PATCH("/v1/tokens/{name}", { ...named("app"), body: { expires_seconds: 600 } }));
  const { token } = await ok(kv.POST("/v1/tokens/{name}/rotate", named("app")));
  const headers = { Authorization: `Bearer ${token}` };
  assert.equal((await ok(kv.GET("/v1/whoami", { headers }))).grants[0].access, "read");
  assert.equal((await kv.GET("/v1/tokens", { headers })).error?.code, "FORBIDDEN");
  await ok(kv.POST("/v1/batch/{keyspace}", { ...space, headers, body: { operations: [{ op: "get", key: ".." }] } }));
  await ok(kv.GET("/v1/tokens"));
  await ok(kv.PUT("/v1/policy", { body: await ok(kv.GET("/v1/policy")) }));
  assert.ok((await ok(kv.GET("/v1/requirements"))).members[0].required?.includes("tls"));
  await ok(kv.DELETE("/v1/requirements/{name}", { params: { path: { name: "tls" } } }));
  await (await ok(kv.POST("/v1/watch/{keyspace}", { ...space, body: {}, parseAs: "stream" })))?.cancel();
  const query = { initial: true, previous: true, progress: true };
  const stream = await ok(kv.GET("/v1/watch/{keyspace}", { params: { ...space.params, query }, headers, parseAs: "stream" }));
  let listed = false;
  for await (const { event, data } of stream!.pipeThrough(new TextDecoderStream()).pipeThrough(new EventSourceParserStream())) {
    console.log(JSON.stringify({ method: "GET", path: "/v1/watch/{keyspace}", status: 200, media: "text/event-stream", event, body: JSON.parse(data) }));
    if (event === "progress" && !listed) {
      listed = true;
      await write("binary", "text");
      await ok(kv.DELETE(KEY, { params: at("binary") }));
    }
    if (event === "delete") await ok(kv.DELETE("/v1/tokens/{name}", named("app")));
  }
}

async function queues() {
  const name = "jobs/{é}", queue = { params: { path: { keyspace, name } } }, QUEUE = "/v1/queues/{keyspace}/{name}";
  const claim = () => ok(kv.POST(`${QUEUE}/claim`, queue));
  assert.equal(await claim(), undefined);
  const { id } = await ok(kv.POST(QUEUE, { ...queue, body: Buffer.from([255]) }));
  const bury = async () => ok(kv.POST(`${QUEUE}/nack`, { ...queue, body: { receipt: (await claim())!.receipt, retry: false } }));
  await bury();
  assert.equal((await ok(kv.GET(`${QUEUE}/dead`, queue))).letters[0].value_base64, "/w==");
  await ok(kv.POST(`${QUEUE}/requeue`, { params: { ...queue.params, query: { id } } }));
  const { receipt } = (await claim())!;
  await ok(kv.POST(`${QUEUE}/extend`, { ...queue, body: { receipt } }));
  const { results } = await ok(kv.POST("/v1/txn/{keyspace}", { ...space, body: { then: [
    { op: "ack", queue: name, receipt },
    { op: "enqueue", queue: name, value: "next" },
  ] } }));
  assert.deepEqual(results[0], { id });
  assert.equal((await ok(kv.POST(`${QUEUE}/ack`, { ...queue, body: { receipt } }))).deleted, false);
  await bury();
  assert.equal((await ok(kv.POST(`${QUEUE}/purge`, { params: { ...queue.params, query: { all: true } } }))).purged, 1);
  for (const name of ["names", "greetings"]) { // the page's samples have settled their messages
    assert.deepEqual(await ok(kv.GET(QUEUE, { params: { path: { keyspace, name } } })), { ready: 0, delayed: 0, claimed: 0, dead: 0 });
  }
}

async function workflows() {
  const id = "orders/17", run = { params: { path: { keyspace, id } } };
  for (const created of [true, false]) {
    assert.equal((await ok(kv.POST("/v1/workflows/{keyspace}", { ...space, body: { name: "order", id, tags: { a: "1", b: "2" } } }))).created, created);
  }
  assert.equal((await ok(kv.GET("/v1/workflows/{keyspace}", { params: { ...space.params, query: { tag: ["a=1", "b=2"] } } }))).runs[0].id, id);
  await ok(kv.POST("/v1/workflows/{keyspace}/{id}/signal", { ...run, body: { name: "go", value: { any: ["json"] } } }));
  await kv.GET("/v1/workflows/{keyspace}/{id}/published/{name}", { params: { path: { keyspace, id, name: "progress" } } });
  await kv.POST("/v1/workflows/{keyspace}/{id}/retry", run);
  await ok(kv.POST("/v1/workflows/{keyspace}/{id}/cancel", run));
  const tokens = { params: { path: { keyspace, id, name: "tokens" }, query: { after: 0 } } }, follow = "/v1/workflows/{keyspace}/{id}/streams/{name}/events";
  assert.deepEqual((await ok(kv.GET("/v1/workflows/{keyspace}/{id}/streams/{name}", tokens))).events, []);
  const stream = await ok(kv.GET(follow, { ...tokens, parseAs: "stream" }));
  for await (const { event, data } of stream!.pipeThrough(new TextDecoderStream()).pipeThrough(new EventSourceParserStream())) {
    console.log(JSON.stringify({ method: "GET", path: follow, status: 200, media: "text/event-stream", event, body: JSON.parse(data) }));
  }
  await kv.POST("/v1/workflows/{keyspace}/{id}/fork", { ...run, body: { from_step: "charge" } });
  await ok(kv.GET("/v1/workflows/{keyspace}/{id}", run));
  await ok(kv.DELETE("/v1/workflows/{keyspace}/{id}", { params: { ...run.params, query: { force: true } } }));

  const name = "digests/ada", schedule = { params: { path: { keyspace, name } } };
  await ok(kv.PUT("/v1/schedules/{keyspace}/{name}", { ...schedule, body: { workflow: "digest", cron: "0 9 * * *", input: "ada" } }));
  assert.equal((await ok(kv.GET("/v1/schedules/{keyspace}", { params: { ...space.params, query: { prefix: "digests/" } } }))).schedules[0].name, name);
  assert.equal((await ok(kv.POST("/v1/schedules/{keyspace}/{name}/pause", schedule))).paused, true);
  await ok(kv.POST("/v1/schedules/{keyspace}/{name}/resume", schedule));
  assert.deepEqual((await ok(kv.GET("/v1/schedules/{keyspace}/{name}", schedule))).args, ["ada"]);
  assert.equal((await ok(kv.DELETE("/v1/schedules/{keyspace}/{name}", schedule))).deleted, true);
}

async function cluster() {
  await ok(kv.PUT("/v1/keyspaces/{name}", { ...named("other"), body: { replication_factor: 1 } }));
  await ok(kv.PATCH("/v1/keyspaces/{name}", { ...named("other"), body: { quota_bytes: 2 ** 40 } }));
  await ok(kv.PUT("/v1/restore/{keyspace}", { params: { path: { keyspace: "other" } } }));
  await ok(kv.GET("/v1/keyspaces"));
  await ok(kv.DELETE("/v1/restore/{keyspace}", { params: { path: { keyspace: "other" } } }));
  await ok(kv.DELETE("/v1/keyspaces/{name}", named("other")));
  await ok(kv.POST("/v1/archives", { body: { location: "/archive", interval_seconds: 5, keyspaces: [{ number: 1, age_seconds: 1 }] } }));
  await ok(kv.GET("/v1/archives"));
  await ok(kv.DELETE("/v1/archives", { params: { query: { location: "/archive" } } }));
  await ok(kv.POST("/v1/ancestors", { body: { clusters: ["0123"] } }));
  await ok(kv.POST("/v1/standby", { body: { turn: 1, id: "a report" } }));
  await ok(kv.PATCH("/v1/standby", { body: { turn: 2, id: "no change", role: "active" } }));
  await ok(kv.PUT("/v1/standby", { body: { ticket: "it is open already" } }));
  await ok(kv.PATCH("/v1/settings", { body: { rebalance: false } }));
  await soon(() => kv.POST("/v1/time/correct"));
  const [{ id, leader, replicas }] = (await ok(kv.GET("/v1/routes", { params: { query: { keyspace } } }))).shards;
  const shard = { params: { path: { id } } }, { node } = replicas.find((one) => one.node !== leader)!;
  await ok(kv.GET("/v1/shards/{id}/backup", { ...shard, parseAs: "arrayBuffer" }));
  await ok(kv.POST("/v1/shards/{id}/check", shard));
  await ok(kv.POST("/v1/shards/{id}/split", { ...shard, body: { at: "m" } }));
  await soon(() => kv.POST("/v1/shards/{id}/merge", { ...shard, body: {} }));
  await soon(() => kv.POST("/v1/shards/scatter", { body: { keyspace } }));
  await soon(() => kv.POST("/v1/shards/{id}/transfer", { ...shard, body: { node } }));
  await soon(() => kv.POST("/v1/shards/{id}/replicas", { ...shard, body: { node } }));
  await ok(kv.POST("/v1/members/{name}/defrag", named(node)));
  for (const path of ["/v1/members/{name}/drain", "/v1/hosts/{name}/drain"] as const) {
    await ok(kv.POST(path, named(node)));
    await ok(kv.GET(path, named(node)));
    await ok(kv.DELETE(path, named(node)));
  }
  for (const path of ["/v1/ancestors", "/v1/standby", "/v1/members", "/v1/shards", "/v1/operators", "/v1/settings", "/v1/time", "/v1/status", "/v1/verdict", "/v1/limits", "/healthz", "/readyz", "/openapi.json"] as const) {
    await ok(kv.GET(path));
  }
  for (const path of ["/metrics", "/"] as const) await ok(kv.GET(path, { parseAs: "text" }));
  await (await ok(kv.GET("/v1/events", { parseAs: "stream" })))?.cancel();
  await kv.DELETE("/v1/operators/{id}", { params: { path: { id: 2 ** 40 } } });
  await kv.POST("/v1/members", { body: { name: node, node_id: "0".repeat(32), address: "no port" } });
  await kv.DELETE("/v1/members/{name}", named("absent"));
  await kv.DELETE("/v1/hosts/{name}", named("absent"));
  await kv.DELETE("/v1/shards/{id}/replicas/{node}", { params: { path: { id, node: "absent" } } });
}

for (const part of [keys, leasesAndSnapshots, watchesAndTokens, queues, workflows, cluster]) await part();
