"""A client with prefix grants works through splits and merges, although it does not see the other bounds."""

import asyncio

import msgspec
import pytest

from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.base.versions import ClusterVersion
from kvstore.operations import leases
from kvstore.server.meta.policy import Grant
from kvstore.server.placement.service import PlacementService
from kvstore.wire import stream
from tests.server.service.secured import CREDENTIALS, ask, credential, frame, secured, token

pytestmark = pytest.mark.slow

TENANT = credential("tenant", Grant("default", "write", b"d/"), Grant("default", "write", b"p/"))
BOUNDS = ["5", "B", "d/5", "f", "k", "p/5", "s", "w"]  # home keys begin with any byte from 0 to z


async def shard_of(api, key):
    rows = (await api.get("root", "/v1/routes?keyspace=default"))["shards"]
    return max((row["start"], row["id"]) for row in rows if row["start"] < key)[1]


async def change(api, action, key):
    body = {"at": key} if action == "split" else {}
    assert await api.status("root", "POST", f"/v1/shards/{await shard_of(api, key)}/{action}", json=body) == 200

    async def is_known():
        answers = [await api.get("root", "/v1/routes", node=node) for node in api.cluster.nodes]
        return all((key in [row["start"] for row in one["shards"]]) == (action == "split") for one in answers)

    await api.cluster.until(is_known)


async def use(kv, turn):
    """Every kind of call, with many at a time so that they share frames."""
    keys = [b"%s/%d" % (prefix, number) for prefix in (b"d", b"p") for number in range(10)]
    ids = await asyncio.gather(*[kv.grant_lease(600) for _ in keys])
    async with kv.watch(prefix="p/") as watch:
        *_, extra = await asyncio.gather(
            *[kv.put(key, turn, lease=lease) for key, lease in zip(keys, ids, strict=True)],
            kv.batch([ops.Put(0, b"d/0x", b""), ops.Delete(0, b"d/0x")]),
            kv.grant_lease(600),
        )
        assert {(await anext(aiter(watch))).key for _ in range(10)} == set(keys[10:])
    assert await asyncio.gather(*map(kv.renew_lease, ids)) == [600] * len(ids)
    assert [one.id for one in await kv.leases()] == sorted([*ids, extra])
    infos = await asyncio.gather(*[kv.lease_info(lease, keys=True) for lease in ids], *map(kv.ttl, keys))
    assert [one.keys for one in infos[: len(ids)]] == [[key] for key in keys]
    assert [item.key async for item in kv.scan(prefix="d/")] == keys[:10]
    assert [item.key async for item in kv.scan(prefix="p/", reverse=True)] == keys[:9:-1]
    async with kv.snapshot(prefix="d/") as snapshot:

        async def move(txn):
            txn.put("d/9", await txn.get("p/0") + b"!")

        await asyncio.gather(*[kv.transact(move) for _ in range(3)])
        assert (await snapshot.get("d/9"), await kv.get("d/9")) == (turn, turn + b"!")
    assert await asyncio.gather(*map(kv.revoke_lease, [*ids, extra])) == [True] * (len(ids) + 1)
    assert (await kv.count(prefix="p/"), await kv.delete_range(prefix="d/")) == (0, 1)


async def test_a_tenant_works_across_splits_merges_and_the_upgrade(monkeypatch):
    async with secured(3) as api:
        await api.set_credentials(CREDENTIALS | {"tenant": TENANT})
        for key in BOUNDS:
            await change(api, "split", key)
        async with api.cluster.client(token=token("tenant"), timeout=20) as kv:
            with monkeypatch.context() as patch:  # nodes of the previous release cannot serve rounded routes
                for node in api.cluster.nodes.values():
                    patch.setattr(node.multiraft.environment, "cluster_version", ClusterVersion())
                    patch.setattr(node.multiraft.environment.cluster_version, "learn", lambda _: False)
                assert [one.start.decode() for one in await kv.routes()] == ["", *BOUNDS]
                await use(kv, b"0")
            assert [one.start for one in await kv.routes()] == [b"", b"d/", b"d/5", b"p/", b"p/5"]
            await use(kv, b"1")
            for action, key in (("merge", "d/5"), ("split", "p/2"), ("split", "m"), ("merge", "s"), ("merge", "B")):
                await change(api, action, key)
                await use(kv, key.encode())


async def test_leases_need_no_redirect_and_their_pages_end_at_leases():
    async with secured() as api:
        await api.set_credentials(CREDENTIALS | {"tenant": TENANT})
        for key in BOUNDS:
            await change(api, "split", key)
        async with api.stream("tenant") as socket:
            last = (await ask(socket, stream.GetRoutes(1))).routes[-1]
            grants = [leases.GrantLease(0, lease, 600_000) for lease in range(1, 76)]
            raw = msgspec.Raw(ops.encode([*grants, ops.Put(0, b"p/7", b"")]))
            stale = await ask(socket, stream.Mutate(1, last.id, 1, 5_000, b"", 0, 0, raw))
            assert (stale.code, stale.definite, stale.routes) == (Code.STALE_ROUTE, True, (last,))
            done = await ask(socket, stream.Mutate(1, last.id, last.version, 5_000, b"", 0, 0, raw))
            assert done.results[:-1] == [600_000] * 75, "the refused frame has granted none"
            probe = await ask(socket, frame(ops.ReadChanges(0, b"x", [(b"p/", -1)], b"p0"), last.id))
            assert probe.code == Code.FORBIDDEN
            found, cursor = [], b""
            while cursor is not None:
                (page,) = (await ask(socket, frame(leases.ListLeases(0, cursor, 4), last.id))).results
                found, cursor = found + [one.lease for one in page.leases], page.cursor
                assert len(page.leases) <= 4
                assert cursor is None or leases.is_at_home(cursor)
            assert found == sorted(range(1, 76), key=leases.home_key)


async def test_a_node_that_has_just_joined_hides_bounds_from_its_first_caller_on(monkeypatch):
    async with secured() as api:
        await api.set_credentials(CREDENTIALS | {"tenant": TENANT})
        await change(api, "split", "f")
        monkeypatch.setattr(PlacementService, "_learn", lambda self, version: None)  # its reports are unanswered
        await (await api.cluster.add("n2")).admin.policy.refresh(10)
        await api.get("root", "/v1/routes", node="n2")
        async with api.stream("tenant", "n2") as socket:
            routes = (await ask(socket, stream.GetRoutes(1))).routes
        assert {bound for one in routes for bound in (one.start, one.end)} == {b"", b"p/"}
