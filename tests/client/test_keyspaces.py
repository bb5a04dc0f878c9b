"""One client for many keyspaces, against real nodes."""

import asyncio
import copy
import gc
import logging
import pickle
import threading
import weakref
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import aiohttp
import pytest

import jepsen
from kvstore.base.errors import KeyspaceSuspended, UpgradePending
from kvstore.base.versions import ClusterVersion, Feature
from kvstore.client import Client, Forbidden, Invalid, KVError, NotFound, Unauthenticated, Unavailable
from kvstore.client.dispatch.window import WINDOW_MAX
from kvstore.operations import Put
from kvstore.server.meta.keyspace_names import Keyspaces
from kvstore.testing import LocalCluster, ThreadedCluster
from kvstore.testing.ports import free_port
from tests.client.hosting import python

pytestmark = pytest.mark.medium

ROOT = "root-token-of-these-tests-0123456789"


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(nodes=1, root_tokens=(ROOT,)) as running:
        yield running


@pytest.fixture
async def kv(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with cluster.client(timeout=30) as client:
        yield client


async def rest(cluster: LocalCluster, method: str, path: str, body: Any = None, **headers: str) -> Any:
    headers["Authorization"] = f"Bearer {ROOT}"
    async with (
        aiohttp.ClientSession() as http,
        http.request(method, cluster.endpoints[0] + path, json=body, headers=headers) as response,
    ):
        assert response.status < 300, await response.text()
        return await response.json()


async def token_for(cluster: LocalCluster, *keyspaces: str, **fields: str) -> str:
    grants = [{"keyspace": name, "access": "write"} for name in keyspaces]
    return (await rest(cluster, "POST", "/v1/tokens", {"name": "app", "grants": grants, **fields}))["token"]


def users(kv: Client) -> int:
    return len(kv._opened().runtime.connections.users)


async def test_keyspaces_have_their_own_data_and_share_one_connection(cluster, kv):
    for name in "abc":
        await (await kv.create_keyspace(name)).put("k", name)
    await kv.put("k", "default")
    assert [await kv.in_keyspace(name).get("k") for name in ("a", "b", "c", "default")] == [
        b"a",
        b"b",
        b"c",
        b"default",
    ]
    assert kv.in_keyspace("a").keyspace == "a"
    assert sum(link.is_open for link in kv._opened().dispatcher.nodes) == 1
    assert kv.in_keyspace("a") is kv.in_keyspace("b").in_keyspace("a")
    assert await (await kv.create_keyspace("a")).get("k") == b"a"


async def test_leases_watches_snapshots_and_time_belong_to_the_keyspace(kv):
    a, b = await kv.create_keyspace("a"), await kv.create_keyspace("b")
    async with a.watch(prefix="k") as watch, a.lease(30) as lease:
        await b.put("k", "b")
        await a.put("k", "a", lease=lease)
        assert (await anext(watch)).value == b"a"
        async with a.snapshot() as view:
            await a.put("k2", "later")
            assert [item.key async for item in view.scan()] == [b"k"]
        assert await b.leases() == []
    assert (await a.get("k"), await b.get("k")) == (None, b"b")
    assert a.knows_time


async def test_a_derived_client_ends_with_its_parent_and_closes_nothing(cluster):
    kv = await Client(cluster.endpoints, token=ROOT).open()
    parent, a = weakref.ref(kv), await kv.create_keyspace("a")
    async with kv.in_keyspace("a") as same, kv.in_keyspace("default"):
        await same.close()
    del kv, same
    gc.collect()
    await a.put("k", "v")
    unused = a.in_keyspace("unused")
    pending = asyncio.ensure_future(a.get("k"))
    async with a.watch("k") as watch:
        await parent().close()
        with pytest.raises(Unavailable):
            await anext(watch)
    await asyncio.gather(pending, return_exceptions=True)
    for call in (a.get, unused.get):
        with pytest.raises(RuntimeError, match="not open"):
            await call("k")
    with pytest.raises(RuntimeError, match="not open"):
        a.in_keyspace("a")


async def test_a_dropped_parent_is_closed_without_the_cycle_collector(cluster):
    kv = await Client(cluster.endpoints, token=ROOT).open()
    await (await kv.create_keyspace("a")).put("k", "v")
    parent, connections = weakref.ref(kv), kv._opened().runtime.connections
    del kv
    assert parent() is None

    async def is_closed():
        return connections.closed and connections.connector._session is None

    await cluster.until(is_closed)


async def test_a_pickle_is_a_client_of_its_own(kv):
    a = await kv.create_keyspace("a")
    await a.put("k", "v")
    assert copy.copy(a) is a
    async with pickle.loads(pickle.dumps(a)) as other:
        assert await other.get("k") == b"v"
    with pytest.raises(RuntimeError, match="not open"):
        await other.get("k")
    assert await a.get("k") == b"v"


@pytest.mark.parametrize("name", ["", "a/b", "tenant-*", "x" * 64, "a\n", "../tokens"])
async def test_malformed_names(name):
    async with Client(f"127.0.0.1:{free_port()}") as kv:
        with pytest.raises(Invalid):
            kv.in_keyspace(name)
        with pytest.raises(Invalid):
            await kv.create_keyspace(name)


async def test_names_without_a_keyspace_leave_nothing_behind(kv):
    errors = await asyncio.gather(*(kv.in_keyspace(f"no-{n}").get("k") for n in range(300)), return_exceptions=True)
    assert {type(error) for error in errors} == {NotFound}
    del errors
    await asyncio.sleep(0)
    gc.collect()
    assert (users(kv), len(kv._keyspaces._states)) == (1, 1)


async def test_names_leave_nothing_behind_during_an_outage():
    async with Client(f"127.0.0.1:{free_port()}", timeout=0.05) as kv:
        for call in (kv.in_keyspace("a").get("k"), kv.in_keyspace("b").routes(), kv.create_keyspace("c")):
            with pytest.raises(Unavailable):
                await call
        assert users(kv) == 1


@pytest.mark.parametrize("own", ["default", "a"])
async def test_only_a_new_call_reaches_a_recreated_keyspace(cluster, kv, own):
    await kv.create_keyspace("a")
    async with cluster.client(keyspace=own) as idle:
        held = idle.in_keyspace("a")
        await held.put("k", "old")
        await rest(cluster, "DELETE", "/v1/keyspaces/a")
        await (await kv.create_keyspace("a")).put("k", "new")

        async def has_learned():
            return held.is_replaced

        await cluster.until(has_learned)
        assert await idle.in_keyspace("a").get("k") == b"new"
        for call in (held.get("k"), held.put("k", "lost"), held.watch("k").__aenter__()):
            with pytest.raises(NotFound):
                await call
    assert await kv.in_keyspace("a").get("k") == b"new"


async def test_a_refused_keyspace_holds_back_no_other(cluster, kv):
    for name in ("limited", "suspended", "fine"):
        await kv.create_keyspace(name)
    await rest(cluster, "PATCH", "/v1/keyspaces/limited", {"rate_limit": 1})
    await rest(cluster, "PATCH", "/v1/keyspaces/suspended", {"suspended": True})
    async with cluster.client(waiting_max=50, timeout=600) as shared:
        limited, fine = shared.in_keyspace("limited"), shared.in_keyspace("fine")
        keys = [(f"k{n}", "v") for n in range(100)]
        await limited.batch([Put(0, b"k%d" % n, b"v") for n in range(200)])
        stuck = [asyncio.ensure_future(limited.batch([Put(0, b"k%d" % n, b"") for n in range(50)])) for _ in range(50)]

        async def is_paused():
            return any(share.window.paused for share in limited._opened().dispatcher.shares.values())

        await cluster.until(is_paused)
        with pytest.raises(KVError, match="waiting_max"):
            await limited.get("k")
        with pytest.raises(KeyspaceSuspended):
            await shared.in_keyspace("suspended").put("k", "v")
        await fine.put_many(keys)
        await fine.batch([Put(0, b"k%d" % n, b"v") for n in range(200)])
        assert all(share.window.limit == WINDOW_MAX for share in fine._opened().dispatcher.shares.values())
        assert not any(call.done() for call in stuck)
    await asyncio.gather(*stuck, return_exceptions=True)


async def test_the_parent_needs_no_grant(cluster, kv, caplog):
    for name in "ab":
        await kv.create_keyspace(name)
    async with cluster.client(token=await token_for(cluster, "a")) as app:
        await app.in_keyspace("a").put("k", "v")
        for call in (app.get("k"), app.in_keyspace("b").get("k"), app.create_keyspace("c"), app.create_keyspace("a")):
            with pytest.raises(Forbidden):
                await call
        assert await app.in_keyspace("a").get("k") == b"v"
        assert app._opened().runtime.connections.keeper._task is None
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING and "client" in record.name]


async def test_a_wrong_token_creates_nothing(cluster):
    async with cluster.client(token="wrong") as kv:
        with pytest.raises(Unauthenticated):
            await kv.create_keyspace("a")


async def test_a_transaction_refuses_writes_only_to_its_own_keyspace(kv):
    for name in "ab":
        await kv.create_keyspace(name)

    async def write_in(own: Client, other: str) -> None:
        await own.transact(lambda txn: kv.in_keyspace(other).put("k", "v"))

    for own, other in ((kv.in_keyspace("a"), "a"), (kv, "default")):
        with pytest.raises(RuntimeError, match="inside a transaction"):
            await write_in(own, other)
    await write_in(kv.in_keyspace("a"), "b")
    assert await kv.in_keyspace("b").get("k") == b"v"


async def test_increments_count_once_when_a_shared_connection_is_lost():
    async with LocalCluster(nodes=3) as cluster, cluster.client(timeout=60) as kv:
        tenants = [await kv.create_keyspace(name) for name in "abc"]

        async def count(tenant: Client) -> None:
            for _ in range(10):
                await tenant.incr("n")

        counting = asyncio.gather(*(count(tenant) for tenant in tenants for _ in range(5)))
        while not counting.done():
            await asyncio.sleep(0.002)
            if (busy := next((link for link in kv._opened().dispatcher.nodes if link.in_flight), None)) is not None:
                busy.drop("a test")
                await asyncio.sleep(0.05)
        await counting
        assert [await tenant.get("n") for tenant in tenants] == [b"50"] * 3


def test_blocking_clients_share_their_thread_and_sockets():
    with ThreadedCluster(nodes=1) as cluster:
        kv = cluster.sync_client(timeout=30)
        a, b = kv.create_keyspace("a"), kv.create_keyspace("b")
        channels = kv._open().submitter.channels
        for _ in range(10):
            a.get("n")
        channels._dialer.join()
        threads = threading.active_count()
        for _ in range(20):
            with kv.in_keyspace("a") as same:
                same.incr("n")
            b.incr("n", 2)
        assert (a.get("n"), b.get("n"), kv.get("n")) == (b"20", b"40", None)
        assert (len(channels._open), a._open().submitter.channels) == (1, channels)
        assert threading.active_count() <= threads
        with pytest.raises(RuntimeError, match="inside a transaction"):
            a.transact(lambda txn: kv.in_keyspace("a").put("k", "v"))
        with pickle.loads(pickle.dumps(a)) as other:
            assert other.get("n") == b"20"
        kv.close()
        for call in (lambda: a.get("n"), lambda: a.count(), lambda: a.in_keyspace("b")):
            with pytest.raises(RuntimeError, match="closed"):
                call()


FORKING = """
import os, sys
from kvstore.client import SyncClient
a = SyncClient(sys.argv[1]).create_keyspace("a", timeout=30)
a.incr("n")
if (child := os.fork()) == 0:
    a.incr("n", timeout=30), a.in_keyspace("a").incr("n", timeout=30)
    os._exit(0)
print(os.waitpid(child, 0)[1], a.incr("n"))
"""


def test_a_forked_child_gets_its_own_sessions():
    with ThreadedCluster(nodes=1) as cluster:
        assert python("-c", FORKING, cluster.endpoints[0]) == "0 4\n"


def test_a_simulated_program_creates_keyspaces_and_keeps_their_leases_over_a_skip():
    async def program(cluster):
        async with cluster.client() as kv:
            a = await kv.create_keyspace("a")
            async with a.lease(10) as lease, aclosing(kv.follow_keyspaces(["a*"])) as changes:
                assert list(await anext(changes)) == ["a"]
                await a.put("k", "v", lease=lease)
                await asyncio.sleep(86_400)
                return await a.get("k"), await kv.get("k")

    (result,) = jepsen.simulate(program, seeds=1, faults=False)
    assert result.value == (b"v", None)
    assert result.skipped_seconds > 80_000


# -- discovery
async def test_following_reports_creations_deletions_and_recreations(cluster, kv):
    await kv.create_keyspace("t-1")
    await rest(cluster, "PUT", "/v1/keyspaces/t-etcd", {"kind": "etcd"})
    await rest(cluster, "PUT", "/v1/keyspaces/named", {"kind": "etcd"})
    async with aclosing(kv.follow_keyspaces(["t-*", "named", "absent"])) as changes:
        first = await anext(changes)
        assert list(first) == ["named", "t-1"]
        await kv.create_keyspace("other")
        await kv.create_keyspace("t-2")
        assert list(await anext(changes)) == ["named", "t-1", "t-2"]
        await rest(cluster, "DELETE", "/v1/keyspaces/t-1")
        assert list(await anext(changes)) == ["named", "t-2"]
        await kv.create_keyspace("t-1")
        assert (await anext(changes))["t-1"] > first["t-1"]


async def test_a_pattern_waits_until_the_node_knows_the_settings(cluster, kv, monkeypatch):
    async with aclosing(kv.follow_keyspaces(["t-*", "marker"])) as changes:
        assert await anext(changes) == {}
        with monkeypatch.context() as patch:
            patch.setattr(Keyspaces, "settle", lambda *_: None)
            await rest(cluster, "PUT", "/v1/keyspaces/t-etcd", {"kind": "etcd"})
            await kv.create_keyspace("t-1")
            await kv.create_keyspace("marker")
            assert list(await anext(changes)) == ["marker"]
            async with cluster.client(timeout=0.3) as other:
                with pytest.raises(Unavailable):
                    await anext(other.follow_keyspaces(["t-*"]))
        assert list(await anext(changes)) == ["marker", "t-1"]


@pytest.mark.parametrize("fields", [{}, {"role": "monitor"}])
async def test_a_pattern_selects_only_what_is_granted(cluster, kv, fields):
    for name in ("t-1", "t-2"):
        await kv.create_keyspace(name)
    async with (
        cluster.client(token=await token_for(cluster, "t-2", **fields)) as app,
        aclosing(app.follow_keyspaces(["*"])) as changes,
    ):
        assert list(await anext(changes)) == ["t-2"]


async def test_following_outlasts_a_restart_and_ends_with_the_client(cluster, kv):
    changes = kv.follow_keyspaces(["t-*"])
    assert await anext(changes) == {}
    await cluster.kill("n1")
    await cluster.start("n1")
    await kv.create_keyspace("t-1")
    assert list(await anext(changes)) == ["t-1"]
    waiting = asyncio.ensure_future(anext(changes))
    await asyncio.sleep(0)
    await kv.close()
    with pytest.raises(RuntimeError, match="not open"):
        await waiting


async def test_the_first_result_raises_the_usual_errors(cluster):
    async with Client(f"127.0.0.1:{free_port()}", timeout=0.05) as nowhere, cluster.client(token="wrong") as denied:
        with pytest.raises(Unavailable, match="cannot connect"):
            await anext(nowhere.follow_keyspaces(["*"]))
        with pytest.raises(Unauthenticated):
            await anext(denied.follow_keyspaces(["*"]))


async def test_before_the_upgrade_is_complete_only_names_work(cluster, monkeypatch):
    node = cluster.nodes["n1"]
    monkeypatch.setattr(ClusterVersion, "allows", lambda _, feature: feature is not Feature.RESTORED_COPIES)
    await node.admin.policy.refresh()
    async with cluster.client(timeout=1) as kv, aclosing(kv.follow_keyspaces(["default"])) as named:
        assert await anext(named) == {"default": 1}
        with pytest.raises(UpgradePending, match="on every member"):
            await anext(kv.follow_keyspaces(["*"]))
