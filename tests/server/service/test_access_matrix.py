"""Every route, frame and operation against every kind of principal. Expectations do not come from the rule table."""

from typing import get_args

from msgspec.structs import asdict

from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.operations import snapshots
from kvstore.operations.turns import TakeTurn
from kvstore.server.api.routes import RULES, route_name
from kvstore.server.service import authenticator
from kvstore.wire import stream
from tests.server.api.fake_watch import next_event
from tests.server.service.access_samples import (
    ADMINS,
    ALLOWED,
    EVERYONE,
    KNOWN,
    OPERATIONS,
    OPTIONS,
    RANGES,
    READERS,
    WRITERS,
)
from tests.server.service.secured import ask, frame, secured


async def test_every_route_and_operation_has_a_rule_that_holds_for_every_role(monkeypatch):
    monkeypatch.setattr(authenticator, "FAILURES_BURST", 1_000)
    async with secured() as api:
        for route in api.cluster.nodes["n1"].http.runners[-1].app.router.routes():
            await check_route(api, route.method, route.resource.canonical)
        kinds = set(get_args(ops.Mutation | ops.ReadOperation))
        assert {type(one) for one, _ in OPERATIONS} == kinds, "add a sample to access_samples.py"
        frames = {stream.Hello, stream.Ping, stream.GetRoutes, stream.Read, stream.Mutate}
        frames |= {stream.Watch, stream.Poll, stream.Gets, stream.Writes}
        frames |= {stream.Credit, stream.Cancel}  # these affect only their own connection
        assert set(get_args(stream.Request)) == frames, "a new frame needs an access rule"
        for who in sorted(KNOWN):
            await check_stream(api, who)
        await check_lease_owner(api)
        assert [await api.status(who, "GET", "/nowhere") for who in ("", "reader")] == [401, 404]
        monkeypatch.delitem(RULES, "GET /v1/status")
        assert await api.status("root", "GET", "/v1/status") == 403
        async with api.request("reader", "GET", "/v1/watch/default") as watch:
            await api.set_credentials({})
            assert (await next_event(watch))["code"] == "UNAUTHENTICATED"


async def check_route(api, method, template):
    name = route_name(method, template)
    assert name in RULES, "add the route to kvstore/server/api/routes.py"
    path = template.format(keyspace="default", key="a/1", id=2, name="nobody", node="nobody")
    harmless = {} if name in ALLOWED else {"params": {"invalid": "1"}}
    for who in sorted(EVERYONE):
        status = await api.status(who, method, path, **OPTIONS.get(name, harmless))
        if path.startswith("/v1/peer/"):  # no token opens these; the WebSockets have their own handshake
            assert status == (400 if path.endswith(("raft", "snapshot", "gossip")) else 401), (name, who)
        elif who in ALLOWED.get(name, ADMINS):
            assert status not in (401, 403, 500), (name, who)
        else:
            assert status == (403 if who in KNOWN else 401), (name, who, "is the route in access_samples.py?")


async def check_lease_owner(api):
    async with api.request("writer", "POST", "/v1/leases/default?ttl=600") as response:
        lease = (await response.json())["id"]
    path = f"/v1/leases/default/{lease}"
    uses = (("GET", path), ("POST", f"{path}/renew"), ("PUT", f"/v1/kv/default/a/1?lease={lease}"), ("DELETE", path))
    for who, status in (("prefix", 403), ("owner", 200)):
        listed = [one["id"] for one in (await api.get(who, "/v1/leases/default"))["leases"]]
        assert (lease in listed) == (status == 200)
        assert [await api.status(who, *use) for use in uses] == [status] * 4


async def check_stream(api, who):
    async with api.stream(who) as socket:
        assert type(await ask(socket, stream.Ping(1))) is stream.Pong
        routes = await ask(socket, stream.GetRoutes(1))
        assert bool(routes.routes) == bool(routes.keyspaces) == (who != "stranger")
        for key, also in ((b"a/1", {"prefix"}), (b"b", set())):
            write = stream.Writes(1, 1, 5_000, b"", 0, 0, frame(ops.Put(0, key, b"")).operations)
            for request, allowed in ((stream.Gets(1, 1, [key]), READERS), (write, WRITERS)):
                code = getattr(await ask(socket, request), "code", None)
                assert code == (None if who in allowed | also else Code.FORBIDDEN), (who, request)
        for operation, allowed in OPERATIONS:
            reply = await ask(socket, frame(operation, principal="root"))
            redirect = await ask(socket, frame(operation, shard=999, keyspace=1))
            if who in allowed and isinstance(operation, snapshots.OfRange | TakeTurn):  # any node serves these
                assert Code.FORBIDDEN not in (getattr(one, "code", None) for one in (reply, redirect)), (who, operation)
            elif who in allowed and who == "prefix" and not ops.first_key(operation).startswith(b"a/"):
                assert type(reply) is type(redirect) is stream.Results, operation  # the node routes these
            elif who in allowed:
                assert (type(reply), redirect.code) == (stream.Results, Code.STALE_ROUTE), (who, operation)
            else:
                for refusal in (reply, redirect):
                    assert (refusal.code, refusal.routes) == (Code.FORBIDDEN, ()), (who, operation)
                    assert "default" not in refusal.message or who != "stranger"  # the others know the name
            assert (await ask(socket, frame(operation, shard=1, keyspace=1))).code == Code.FORBIDDEN
    for end, allowed in RANGES:
        async with api.stream(who) as socket:
            read = frame(ops.ReadChanges(0, b"a/", [(b"a/", 1)], end), principal="root")
            reply = await ask(socket, stream.Poll(**asdict(read)))
            assert type(reply) is stream.Results if who in allowed else reply.code == Code.FORBIDDEN, (who, end)
            reply = await ask(socket, stream.Watch(1, "default", b"a/", end))
            assert type(reply) is stream.Watching if who in allowed else reply.code == Code.FORBIDDEN, (who, end)
    assert await api.status(who, "GET", "/v1/shards/1/backup") == 403
