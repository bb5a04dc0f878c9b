"""Every route, frame and operation against every kind of principal. Expectations do not come from the rule table."""

from typing import get_args

from msgspec.structs import asdict

from kvstore.api.rules import RULES, route_name
from kvstore.base import operations as ops
from kvstore.base import stream
from kvstore.base.errors import Code
from kvstore.service import authenticator
from tests.api.fake_watch import next_event
from tests.service.secured import CREDENTIALS, ask, frame, secured

ADMINS = {"root", "admin"}
OWNERS = ADMINS | {"owner"}
WRITERS = OWNERS | {"writer"}
READERS = WRITERS | {"reader"}
KNOWN = {"root", *CREDENTIALS}
EVERYONE = KNOWN | {"", "unknown"}
MONITORED = ("status", "members", "members/{name}/drain", "shards", "operators", "settings", "events")
ALLOWED = {  # any other route is for admins
    **{f"GET /{path}": EVERYONE for path in ("", "healthz", "readyz")},
    **{f"GET /v1/{path}": KNOWN for path in ("stream", "routes", "keyspaces", "whoami", "limits")},
    **{f"GET /v1/{path}": ADMINS | {"monitor"} for path in MONITORED},
    "GET /metrics": ADMINS | {"monitor"},
    "GET /openapi.json": KNOWN,
    "GET /v1/kv/{keyspace}/{key}": READERS | {"prefix"},
    "PUT /v1/kv/{keyspace}/{key}": WRITERS | {"prefix"},
    "DELETE /v1/kv/{keyspace}/{key}": WRITERS | {"prefix"},
    "GET /v1/kv/{keyspace}": READERS,
    "DELETE /v1/kv/{keyspace}": WRITERS,
    "GET /v1/ttl/{keyspace}/{key}": READERS | {"prefix"},
    "PUT /v1/ttl/{keyspace}/{key}": WRITERS | {"prefix"},
    "DELETE /v1/ttl/{keyspace}/{key}": WRITERS | {"prefix"},
    "POST /v1/incr/{keyspace}/{key}": WRITERS | {"prefix"},
    "GET /v1/history/{keyspace}/{key}": READERS | {"prefix"},
    "GET /v1/watch/{keyspace}": READERS,
    "POST /v1/watch/{keyspace}": READERS | {"prefix"},
    "POST /v1/batch/{keyspace}": WRITERS,
    "POST /v1/restore/{keyspace}": OWNERS,
    "GET /v1/shards/{id}/backup": READERS,
}
OPTIONS = {
    "PUT /v1/ttl/{keyspace}/{key}": {"params": {"ttl": "600"}},
    "POST /v1/watch/{keyspace}": {"params": {"prefix": "a/"}},
    "DELETE /v1/kv/{keyspace}": {"params": {"all": "true"}},
    "POST /v1/batch/{keyspace}": {"json": {"operations": [{"op": "put", "key": "b", "value": "1"}]}},
    "POST /v1/restore/{keyspace}": {"data": ops.encode([b"a/", 1, []])},
}
OPERATIONS = [
    (ops.Get(0, b"a/1"), READERS | {"prefix"}),
    (ops.Get(0, b"a"), READERS),
    (ops.Scan(0, b"a/", b"a0"), READERS | {"prefix"}),
    (ops.Scan(0, b"a/", b""), READERS),
    (ops.Put(0, b"a/1", b""), WRITERS | {"prefix"}),
    (ops.Put(0, b"b", b""), WRITERS),
    (ops.Delete(0, b"a/1"), WRITERS | {"prefix"}),
    (ops.Delete(0, b"b"), WRITERS),
    (ops.Cas(0, b"a/1", b"", 0), WRITERS | {"prefix"}),
    (ops.Cas(0, b"b", b"", 0), WRITERS),
    (ops.Batch(0, [ops.Put(0, b"a/1", b""), ops.Get(0, b"a/2")]), WRITERS | {"prefix"}),
    (ops.Batch(0, [ops.Put(0, b"a/1", b""), ops.Get(0, b"b")]), WRITERS),
    (ops.DeleteRange(0, b"a/", b"a0"), WRITERS | {"prefix"}),
    (ops.DeleteRange(0, b"a/", b"a0\0"), WRITERS),
    (ops.Restore(0, b"a/", 1, []), OWNERS),
    (ops.TimedRestore(0, b"a/", 1, [], []), OWNERS),
]
RANGES = [(b"a0", READERS | {"prefix"}), (b"a0\0", READERS), (b"", READERS)]  # by end; all start at a/
for end, readers in RANGES:
    OPERATIONS += [(kind(0, b"a/", end), readers) for kind in (ops.ScanKeys, ops.Count, ops.ScanTtls)]
    OPERATIONS += [(ops.ReadChanges(0, b"a/", [(b"a/", 1)], end), readers)]
for key, also in ((b"a/1", {"prefix"}), (b"b", set())):
    OPERATIONS += [
        (ops.GetTtl(0, key), READERS | also),
        (ops.GetAt(0, key, 1), READERS | also),
        (ops.KeyHistory(0, key), READERS | also),
        (ops.TimedPut(0, key, b"", 600_000), WRITERS | also),
        (ops.TimedCas(0, key, b"", 0, None, 600_000), WRITERS | also),
        (ops.Batch(0, [ops.TimedPut(0, key, b"", 600_000)]), WRITERS | also),
        (ops.Incr(0, key, 1), WRITERS | also),
        (ops.SetTtl(0, key, 0), WRITERS | also),
    ]


async def test_every_route_and_operation_has_a_rule_that_holds_for_every_role(monkeypatch):
    monkeypatch.setattr(authenticator, "FAILURES_BURST", 1_000)
    async with secured() as api:
        for route in api.cluster.nodes["n1"]._http._runners[-1].app.router.routes():
            await check_route(api, route.method, route.resource.canonical)
        assert {type(one) for one, _ in OPERATIONS} == set(get_args(ops.Mutation | ops.ReadOperation))
        frames = {stream.Hello, stream.Ping, stream.GetRoutes, stream.Read, stream.Mutate}
        frames |= {stream.Watch, stream.Poll}
        frames |= {stream.Credit, stream.Cancel}  # these affect only their own connection
        assert set(get_args(stream.Request)) == frames, "a new frame needs an access rule"
        for who in sorted(KNOWN):
            await check_stream(api, who)
        assert [await api.status(who, "GET", "/nowhere") for who in ("", "reader")] == [401, 404]
        monkeypatch.delitem(RULES, "GET /v1/status")
        assert await api.status("root", "GET", "/v1/status") == 403
        async with api.request("reader", "GET", "/v1/watch/default") as watch:
            await api.set_credentials({})
            assert (await next_event(watch))["code"] == "UNAUTHENTICATED"


async def check_route(api, method, template):
    name = route_name(method, template)
    assert name in RULES, "add the route to kvstore/api/rules.py"
    path = template.format(keyspace="default", key="a/1", id=2, name="nobody", node="nobody")
    harmless = {} if name in ALLOWED else {"params": {"invalid": "1"}}
    for who in sorted(EVERYONE):
        status = await api.status(who, method, path, **OPTIONS.get(name, harmless))
        if path.startswith("/v1/peer/"):  # no token opens these; the WebSockets have their own handshake
            assert status == (400 if path.endswith(("raft", "snapshot", "gossip")) else 401), (name, who)
        elif who in ALLOWED.get(name, ADMINS):
            assert status not in (401, 403, 500), (name, who)
        else:
            assert status == (403 if who in KNOWN else 401), (name, who)


async def check_stream(api, who):
    async with api.stream(who) as socket:
        assert type(await ask(socket, stream.Ping(1))) is stream.Pong
        routes = await ask(socket, stream.GetRoutes(1))
        assert bool(routes.routes) == bool(routes.keyspaces) == (who != "stranger")
        for operation, allowed in OPERATIONS:
            reply = await ask(socket, frame(operation, principal="root"))
            redirect = await ask(socket, frame(operation, shard=999, keyspace=1))
            if who in allowed:
                assert (type(reply), redirect.code) == (stream.Results, Code.STALE_ROUTE), (who, operation)
            else:
                for refusal in (reply, redirect):
                    assert (refusal.code, refusal.routes) == (Code.FORBIDDEN, ()), (who, operation)
                    assert "default" not in refusal.message
            assert (await ask(socket, frame(operation, shard=1, keyspace=1))).code == Code.FORBIDDEN
    for end, allowed in RANGES:
        async with api.stream(who) as socket:
            read = frame(ops.ReadChanges(0, b"a/", [(b"a/", 1)], end), principal="root")
            reply = await ask(socket, stream.Poll(**asdict(read)))
            assert type(reply) is stream.Results if who in allowed else reply.code == Code.FORBIDDEN, (who, end)
            reply = await ask(socket, stream.Watch(1, "default", b"a/", end))
            assert type(reply) is stream.Watching if who in allowed else reply.code == Code.FORBIDDEN, (who, end)
    assert await api.status(who, "GET", "/v1/shards/1/backup") == 403
