"""Tests corruption that startup checks miss: old log records that a slow follower still needs, and sessions.

Uses production nodes in this process. A bit is flipped while the node is stopped.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvstore.client import Client
from kvstore.storage.state.store import LmdbStateStore
from kvstore.testing import LocalCluster
from tests.crash.files import flip
from tests.crash.leaders import make_leader

MARK = b"a-value-that-is-nowhere-else-in-the-file-0123456789"


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(nodes=3, flush_interval_ms=100) as running:
        yield running


async def _flushed(cluster: LocalCluster, *names: str) -> None:
    """Wait until these nodes have flushed all currently committed entries to their state files."""
    target = cluster.nodes[await cluster.leader()].multiraft.core.replicas[2].raw.commit

    async def all_flushed() -> bool:
        for name in names:
            image = cluster.nodes[name].multiraft.environment.state_store.shards().get(2)
            if image is None or image.applied_index < target:
                return False
        return True

    await cluster.until(all_flushed)


async def _lead(cluster: LocalCluster, name: str) -> None:
    await cluster.nodes[name].admin.placement.set_settings({"rebalance": False})  # keep the leader in place
    await make_leader(cluster, name)


async def _sound(cluster: LocalCluster, name: str) -> None:
    async def sound() -> bool:
        replica = cluster.nodes[name].multiraft.core.replicas.get(2)
        return (
            replica is not None
            and not replica.failed
            and replica.state is not None
            and not replica.healing.damaged
            and not cluster.nodes[name].fatal.done()
        )

    await cluster.until(sound)


async def _check(kv: Client, written: dict[bytes, bytes]) -> None:
    found = {item.key: item.value async for item in kv.scan(timeout=15)}
    assert found == written


async def test_old_log_record_that_a_follower_needs(cluster: LocalCluster) -> None:
    """The record is below the flushed index, so startup does not verify it. The leader that reads it steps down and is
    repaired by the next leader, which also sends the record to the slow follower."""
    async with cluster.client(timeout=15) as kv:
        written = {b"marked": MARK} | {b"key-%03d" % n: b"v" * 50 for n in range(50)}
        await _lead(cluster, "n1")
        await cluster.kill("n3")
        await kv.put(b"marked", MARK)
        # Startup verifies the last flushed record, so the marked record must not be the last.
        await kv.put_many({key: value for key, value in written.items() if key != b"marked"})
        await _flushed(cluster, "n1", "n2")
        await cluster.kill("n1")
        await cluster.kill("n2")
        flip(cluster.folder / "n1" / "log", MARK)
        damaged = await cluster.start("n1")
        await cluster.start("n2")
        await cluster.wait_ready()
        await _lead(cluster, "n1")
        assert damaged.metrics.damaged_records == 0
        await cluster.start("n3")  # needs the record, which n1 must send

        async def noticed() -> bool:
            return damaged.metrics.damaged_records > 0

        await cluster.until(noticed)
        await _sound(cluster, "n1")
        await _sound(cluster, "n3")
        assert await cluster.leader() != "n1"
        await _check(kv, written)
        for name in cluster.nodes:
            await _lead(cluster, name)
            await _check(kv, written)


async def test_damaged_session_stops_and_heals_one_replica(cluster: LocalCluster) -> None:
    """The corruption is detected when the replica is loaded. The node still starts, and its other shard serves."""
    async with cluster.client(timeout=15) as kv:
        written = {b"key-%03d" % n: b"v" * 50 for n in range(50)}
        await kv.put_many(written)
        await _flushed(cluster, "n1", "n2", "n3")
        store = cluster.nodes["n3"].multiraft.environment.state_store
        ((_, answers),) = store.sessions(2).items()
        await cluster.kill("n3")
        flip(cluster.folder / "n3" / "state", answers)
        node = await cluster.start("n3")
        assert node.metrics.damaged_records == 1
        await _sound(cluster, "n3")
        assert node.metrics.snapshots_installed == 1
        await _lead(cluster, "n3")
        await _check(kv, written)


async def test_crash_in_the_middle_of_a_rebuild(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log is forgotten, the damaged state is still there: the replica is barred, and finds its damage again."""
    async with cluster.client(timeout=15) as kv:
        written = {b"key-%03d" % n: b"v" * 50 for n in range(50)} | {b"marked": MARK}
        await kv.put_many(written)
        await _flushed(cluster, "n1", "n2", "n3")
        await cluster.kill("n3")
        flip(cluster.folder / "n3" / "state", MARK)
        node = await cluster.start("n3")
        await cluster.wait_ready()
        began = asyncio.Event()
        with monkeypatch.context() as patch:
            patch.setattr(LmdbStateStore, "destroy_shard", lambda *_: began.set())
            await _lead(cluster, "n3")
            assert await kv.get(b"marked") == MARK
            async with asyncio.timeout(10):
                await began.wait()
            await cluster.kill("n3")
        node = await cluster.start("n3")
        assert node.multiraft.core.replicas[2].raw.barred

        async def repaired() -> bool:
            return [one.repair for one in node.multiraft.environment.disk_health.findings] == ["rebuilt"]

        await cluster.until(repaired)
        assert node.metrics.snapshots_installed == 1
        await _lead(cluster, "n3")
        await _check(kv, written)
