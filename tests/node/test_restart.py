"""When nodes stop, crash and restart, acknowledged writes survive and clients continue.

Uses production nodes in this process (LMDB, fsync, HTTP) and a client that generates load while nodes go down.
"""

import asyncio
import contextlib

import aiohttp
import pytest

from kvstore.testing import LocalCluster
from tests.node.restart_load import Load


@pytest.mark.slow
async def test_rolling_restart_shows_clients_no_error(cluster: LocalCluster) -> None:
    """As on SIGTERM, each node transfers its leaderships before it stops."""
    async with cluster.client() as kv:
        load = Load(kv)
        for name in ("n1", "n2", "n3"):
            await cluster.stop(name)
            await cluster.start(name)
            await cluster.wait_ready()
        await load.stop()
        assert not load.errors
        assert len(load.acknowledged) == 8
        await load.check()


@pytest.mark.slow
@pytest.mark.usefixtures("no_drain_timeout")
async def test_a_node_that_stops_answers_rest_before_its_groups_end(cluster: LocalCluster) -> None:
    """Callers use keep-alive connections to every node. No request is left to run into its deadline."""
    done = asyncio.Event()

    async def call(http: aiohttp.ClientSession, name: str, number: int) -> None:
        url = f"http://{cluster.address(name)}/v1/kv/default/rest-{number}?timeout_ms=60000"
        while not done.is_set():
            with contextlib.suppress(aiohttp.ClientConnectionError):  # closed between two requests
                async with asyncio.timeout(30), http.put(url, data=b"1") as response:
                    assert response.status not in (400, 504), await response.text()
                    await response.read()
            await asyncio.sleep(0.002)

    async with aiohttp.ClientSession() as http, asyncio.TaskGroup() as group:
        for number in range(12):
            group.create_task(call(http, f"n{number % 3 + 1}", number))
        for name in ("n1", "n2", "n3"):
            await cluster.stop(name)
            await cluster.start(name)
            await cluster.wait_ready()
        done.set()


async def test_killed_leader_loses_nothing(cluster: LocalCluster) -> None:
    async with cluster.client() as kv:
        load = Load(kv)
        for _ in range(3):
            leader = await cluster.leader()
            before = dict(load.acknowledged)
            await cluster.kill(leader)
            await cluster.until(_all_advanced(load, before), seconds=10)
            await cluster.start(leader)
            await cluster.wait_ready()
        await load.stop()
        assert not load.errors
        await load.check()


def _all_advanced(load: Load, before: dict[bytes, bytes]):  # type: ignore[no-untyped-def]
    async def advanced() -> bool:
        return all(load.acknowledged.get(b"writer-%d" % n) != before.get(b"writer-%d" % n) for n in range(8))

    return advanced


async def test_all_nodes_restart_with_everything(cluster: LocalCluster) -> None:
    async with cluster.client() as kv:
        written = {b"key-%03d" % n: b"value-%d" % n for n in range(300)}
        await asyncio.gather(*(kv.put(key, value) for key, value in written.items()))
        for name in ("n1", "n2", "n3"):
            await cluster.kill(name)
        await asyncio.gather(*(cluster.start(name) for name in ("n1", "n2", "n3")))
        await cluster.wait_ready()
        found = {item.key: item.value async for item in kv.scan(prefix=b"key-")}
        assert found == written


async def test_single_node_restarts_with_everything(single: LocalCluster) -> None:
    async with single.client() as kv:
        await asyncio.gather(*(kv.put(b"%d" % n, b"v") for n in range(100)))
        await single.kill("n1")
        await single.start("n1")
        await single.wait_ready()
        assert len([item async for item in kv.scan()]) == 100


async def test_revisions_and_sessions_survive_a_restart(single: LocalCluster) -> None:
    async with single.client() as kv:
        first = await kv.put(b"k", b"1")
        await single.stop("n1")
        await single.start("n1")
        await single.wait_ready()
        second = await kv.put(b"k", b"2")
        assert second == first + 1
        record = await kv.get_record(b"k")
        assert record is not None
        assert (record.create_revision, record.mod_revision, record.version) == (first, second, 2)
