"""Deleting keys ends DISK_FULL, and defragmentation shrinks the files of a serving cluster."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvstore.base.errors import DiskFull, NotFound, NotLeader
from kvstore.base.limits import GIB, KIB, MIB
from kvstore.server.admin.monitoring.health import state_of
from kvstore.server.multiraft.defrag import Defragmenter
from kvstore.server.replica.apply import Applier
from kvstore.storage.defrag import DefragJob
from kvstore.storage.disk_watch import DiskWatch
from kvstore.storage.state.chunks import decode_chunk
from kvstore.storage.state.store import LmdbStateStore
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.cli.conftest import Kvctl, all_know
from tests.node.members import replicated


def lmdb_bytes(data: Path) -> int:
    return sum(path.stat().st_size for path in data.glob("*/data.mdb"))


async def fill(cluster: LocalCluster) -> None:
    async with cluster.client() as client:
        for number in range(40):
            await client.put(f"blob/{number}", bytes(200 * KIB))

    async def flushed() -> bool:
        stores = [node.multiraft.environment.state_store for node in cluster.nodes.values()]
        return all(store.sizes()["file_bytes"] > 8_000 * KIB and not store.table_bytes for store in stores)

    await cluster.until(flushed)


@pytest.mark.parametrize("copy_fits", [True, False])
async def test_deleting_keys_ends_disk_full(monkeypatch: pytest.MonkeyPatch, copy_fits: bool) -> None:
    capacity = GIB
    watch = partial(DiskWatch, space=lambda path: (capacity - lmdb_bytes(path), capacity))
    monkeypatch.setattr("kvstore.node.node.DiskWatch", watch)
    monkeypatch.setattr("kvstore.node.node.SPACE_POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvstore.server.multiraft.defrag.CHECK_SECONDS", 0.05)
    monkeypatch.setattr("kvstore.storage.defrag.WASTE_BYTES_MIN", MIB)
    if not copy_fits:
        monkeypatch.setattr("kvstore.storage.defrag.disk_space", lambda _: (0, capacity))
    async with LocalCluster(1, flush_interval_ms=50, min_free_bytes=8 * MIB) as cluster, cluster.client() as client:

        async def full_is(expected: bool) -> bool:
            return node.admin.status()["disk_full"] is expected

        await fill(cluster)
        await cluster.stop("n1")  # moves the journal into LMDB, so the sizes are final
        node = await cluster.start("n1")
        before = lmdb_bytes(node.config.data)
        capacity = 11 * MIB if copy_fits else before + 6 * MIB
        await cluster.until(partial(full_is, True))
        if not copy_fits:
            with pytest.raises(DiskFull, match="free space"):
                await node.admin.defragment("n1")
        assert await client.delete_range(prefix="blob/") == 40
        await cluster.until(partial(full_is, False))
        await client.put("small", "x")
        assert (lmdb_bytes(node.config.data) < min(before, capacity)) is copy_fits


@pytest.mark.slow
async def test_a_follower_first_applies_the_delete_that_it_has_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(3, flush_interval_ms=50) as cluster, cluster.client() as client:
        await replicated(cluster)
        await cluster.nodes["n1"].admin.placement.set_settings({"rebalance": False})  # the follower must stay one
        await cluster.nodes["n1"].admin.tenants.update("default", {"history_seconds": 0})
        await fill(cluster)
        node = next(one for one in cluster.nodes.values() if not one.multiraft.core.replicas[2].is_leader)
        replica, apply_committed = node.multiraft.core.replicas[2], Applier.apply_committed
        with monkeypatch.context() as patch:
            patch.setattr(Applier, "apply_committed", lambda self, one: one is replica or apply_committed(self, one))
            assert await client.delete_range(prefix="blob/") == 40
            await until(lambda: any(b"blob/" in entry.data for entry in replica.apply_queue.entries))
            defragmenting = asyncio.ensure_future(node.admin.defragment(node.config.name))
            await asyncio.sleep(0.5)
        await client.put("wakes", "the replica")
        await defragmenting
        assert node.multiraft.environment.state_store.sizes()["file_bytes"] < MIB


class Disks:
    """Every node's disk has 1 GiB, of which `room` is left before it is full."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.room = GIB // 2
        self.checks = self.copying = self.copying_max = 0
        watch = partial(DiskWatch, space=lambda _: (GIB // 4 + self.room, GIB))
        monkeypatch.setattr("kvstore.node.node.DiskWatch", watch)
        monkeypatch.setattr("kvstore.node.node.SPACE_POLL_SECONDS", 0.01)
        monkeypatch.setattr("kvstore.server.multiraft.defrag.CHECK_SECONDS", 0.05)
        monkeypatch.setattr("kvstore.storage.defrag.WASTE_BYTES_MIN", MIB)
        check, defragment = Defragmenter._run_if_due, LmdbStateStore.defragment

        async def counted(defragmenter: Defragmenter) -> None:
            await check(defragmenter)
            self.checks += 1

        async def slow(store: LmdbStateStore, **options: bool) -> int:
            self.copying += 1
            self.copying_max = max(self.copying_max, self.copying)
            await asyncio.sleep(0.2)  # longer than the other nodes' pauses
            try:
                released = await defragment(store, **options)
                self.room += released  # or the free pages would vanish, and the disk would be full
                return released
            finally:
                self.copying -= 1

        monkeypatch.setattr(Defragmenter, "_run_if_due", counted)
        monkeypatch.setattr(LmdbStateStore, "defragment", slow)

    async def assert_no_run(self, cluster: LocalCluster) -> None:
        before, checks = runs(cluster), self.checks + 5 * len(cluster.nodes)

        async def checked() -> bool:
            return self.checks >= checks

        await cluster.until(checked)
        assert runs(cluster) == before


def runs(cluster: LocalCluster) -> list[int]:
    return [node.metrics.automatic_defrags for node in cluster.nodes.values()]


async def state_files(cluster: LocalCluster, *, wasteful: bool) -> None:
    async def reached() -> bool:
        stores = [node.multiraft.environment.state_store for node in cluster.nodes.values()]
        return all((store.sizes()["reclaimable_bytes"] > 7 * MIB) is wasteful for store in stores)

    await cluster.until(reached)


async def waste(cluster: LocalCluster) -> None:
    """Leave about 8 MiB of free pages and 400 KiB of data in each state file."""
    await asyncio.to_thread(Kvctl(cluster.endpoints[0]), "keyspaces", "set", "default", "--history", "0")
    await fill(cluster)
    async with cluster.client() as client:
        await client.delete_range(prefix="blob/")
        await client.put("kept", bytes(400 * KIB))
    await state_files(cluster, wasteful=True)


async def test_a_filling_disk_is_defragmented_only_when_that_pays(monkeypatch: pytest.MonkeyPatch) -> None:
    disks = Disks(monkeypatch)
    async with LocalCluster(1, flush_interval_ms=50) as cluster, cluster.client() as client:
        await waste(cluster)
        with monkeypatch.context() as patch:
            patch.setattr("kvstore.server.multiraft.defrag.GAIN_FRACTION_MIN", 0)
            await disks.assert_no_run(cluster)  # the disk is not filling
        store = cluster.nodes["n1"].multiraft.environment.state_store
        none = -store.sizes()["reclaimable_bytes"]  # only the free pages keep the disk from being full
        for disks.room in (200 * MIB, none + 600 * KIB):  # the gain is small; the copy would take most of the room
            await disks.assert_no_run(cluster)
        backup = store.open_snapshot(2, b"\0", b"\1")
        disks.room = none + 4 * MIB
        await disks.assert_no_run(cluster)
        backup.close()
        await state_files(cluster, wasteful=False)
        disks.room = 32 * MIB
        assert runs(cluster) == [1] and await client.get("kept") == bytes(400 * KIB)
        await waste(cluster)
        await disks.assert_no_run(cluster)  # within the hour
        assert runs(cluster) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("full", [False, True])
async def test_nodes_take_turns(monkeypatch: pytest.MonkeyPatch, full: bool) -> None:
    disks = Disks(monkeypatch)
    async with LocalCluster(3, flush_interval_ms=50) as cluster:
        await waste(cluster)
        disks.room = -200 * MIB if full else 32 * MIB
        await state_files(cluster, wasteful=False)
        assert disks.copying_max == 1 and all(runs(cluster))


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["a peer is down", "a peer is stalled", "it is turned off"])
async def test_only_a_full_disk_is_defragmented_if(monkeypatch: pytest.MonkeyPatch, obstacle: str) -> None:
    disks = Disks(monkeypatch)
    nodes, seconds = (1, 0) if obstacle == "it is turned off" else (3, 3_600)
    async with LocalCluster(nodes, flush_interval_ms=50, defrag_seconds=seconds) as cluster:
        await waste(cluster)
        if obstacle == "a peer is down":
            await cluster.stop("n3")
        elif obstacle == "a peer is stalled":
            for name in ("n2", "n3"):
                monkeypatch.setattr(cluster.nodes[name].multiraft.health, "_slow_flush", lambda: "a flush waits")

            async def known() -> bool:
                peers = [node.multiraft.environment.health.peers.values() for node in cluster.nodes.values()]
                return all(any(one.ailments for one in vitals) for vitals in peers)

            await cluster.until(known)
        disks.room = 32 * MIB
        await disks.assert_no_run(cluster)
        disks.room = -200 * MIB
        await state_files(cluster, wasteful=False)


@contextlib.asynccontextmanager
async def long_copy(monkeypatch: pytest.MonkeyPatch, store: LmdbStateStore) -> AsyncIterator[None]:
    """The state file is being copied until the block ends."""
    began, may_end, copy = threading.Event(), threading.Event(), DefragJob._copy
    monkeypatch.setattr(DefragJob, "_copy", lambda *arguments: (began.set(), may_end.wait(60), copy(*arguments)))
    copying = asyncio.ensure_future(store.defragment())
    try:
        await until(began.is_set)
        yield
    finally:
        may_end.set()
        await copying


async def test_a_long_copy_is_no_slow_flush_until_it_holds_up_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.server.multiraft.health.monitor.CHECK_MS", 50)
    async with LocalCluster(1, flush_interval_ms=50) as cluster, cluster.client() as client:
        multiraft = cluster.nodes["n1"].multiraft
        environment = multiraft.environment
        async with long_copy(monkeypatch, environment.state_store):
            await client.put("k", "v")
            await until(lambda: multiraft.flusher.in_flight)
            before = multiraft.health._flushing_ms
            monkeypatch.setattr("kvstore.server.multiraft.health.monitor.STUCK_FLUSH_MS", before + 100)
            await asyncio.sleep(0.5)
            assert "slow_flush" not in environment.health.record.ailments
            with monkeypatch.context() as patch:
                patch.setattr(type(environment), "memtable_is_full", lambda *_: True)
                await until(lambda: "slow_flush" in environment.health.record.ailments)


async def test_a_backup_that_begins_during_a_copy_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(1, flush_interval_ms=50) as cluster, cluster.client() as client:
        node = cluster.nodes["n1"]
        await client.put("k", "v")
        (await node.admin.backups.open(2, b"", b"")).close()  # flushes, so the next one has nothing to wait for
        async with long_copy(monkeypatch, node.multiraft.environment.state_store):
            opening = asyncio.ensure_future(node.admin.backups.open(2, b"", b""))
            await asyncio.sleep(0.3)
        with contextlib.closing(await opening) as backup:
            assert len(list(decode_chunk(backup.chunk(0)).pairs())) == 1


async def test_an_automatic_run_gives_way_to_a_backup_that_began_after_its_decision(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disks, backups = Disks(monkeypatch), []
    async with LocalCluster(1, flush_interval_ms=50) as cluster:
        node = cluster.nodes["n1"]

        async def allow(*, full: bool) -> bool:
            if not backups:
                backups.append(await node.admin.backups.open(2, b"", b""))
            return True

        monkeypatch.setattr(node.admin.defrag.local, "_peers_allow", allow)
        await waste(cluster)
        disks.room = 32 * MIB
        await until(lambda: backups and not node.admin.defrag.is_busy)
        with contextlib.closing(backups[0]) as backup:
            assert backup.chunk(0)
        await state_files(cluster, wasteful=False)


@pytest.mark.parametrize(("table_bytes", "handed"), [(100 * MIB, 0), (100 * KIB, 1)])
async def test_a_small_budget_hands_over_before_a_shorter_copy(
    monkeypatch: pytest.MonkeyPatch, table_bytes: int, handed: int
) -> None:
    async with LocalCluster(1) as cluster, cluster.client() as client:
        await client.put("kept", bytes(400 * KIB))
        node, hand_over = cluster.nodes["n1"], AsyncMock()
        monkeypatch.setattr(node.multiraft, "hand_over", hand_over)
        node.multiraft.environment.memory.table_bytes_max = table_bytes
        await node.admin.defrag.local.defragment()
        assert hand_over.await_count == handed


async def test_a_node_gets_no_leaders_during_a_long_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(3) as cluster:
        node, may_end = cluster.nodes["n2"], asyncio.Event()
        environment = node.multiraft.environment

        def may_lead() -> bool:
            for one in cluster.nodes.values():
                with contextlib.suppress(NotLeader):
                    return one.admin.placement.placement_service.driver.view.may_lead(environment.node)
            return False

        async def copy(**_: object) -> int:
            await may_end.wait()
            return 0

        await until(may_lead)
        monkeypatch.setattr(environment.state_store, "defragment", copy)
        monkeypatch.setattr("kvstore.server.multiraft.defrag._live_bytes", lambda _: 1 << 40)
        monkeypatch.setattr("kvstore.server.multiraft.health.monitor.PROBATION_MS_MIN", 100)
        running = asyncio.ensure_future(node.admin.defrag.local.defragment())
        await until(lambda: not may_lead())
        await asyncio.sleep(1.5)
        assert (state_of(environment.health.record)["state"], may_lead()) == ("recovering", False)
        may_end.set()
        await running
        await until(may_lead)


async def test_can_stop_does_not_count_on_a_defragmenting_node() -> None:
    async with LocalCluster(3) as cluster:

        async def can_stop(name: str) -> bool:
            return (await cluster.nodes["n1"].admin.placement.drain_progress(name))["can_stop"]

        await cluster.until(partial(can_stop, "n2"))
        with cluster.nodes["n3"].admin.defrag.local._while_busy():
            assert not await can_stop("n2")
            await cluster.until(partial(can_stop, "n3"))


@pytest.mark.slow
async def test_kvctl_defrag() -> None:
    async with LocalCluster(3, flush_interval_ms=50) as cluster, cluster.client() as client:
        await cluster.until(lambda: all_know(cluster, 3))
        ctl = Kvctl(cluster.endpoints[0])
        await asyncio.to_thread(ctl, "keyspaces", "set", "default", "--history", "0")  # or it keeps the deleted values
        await fill(cluster)
        await client.delete_range(prefix="blob/")
        running = asyncio.ensure_future(asyncio.to_thread(ctl.json, "defrag"))
        keys = []
        while not running.done():
            keys.append(f"live/{len(keys)}")
            await client.put(keys[-1], "x")
        assert [row["node"] for row in running.result()] == ["n1", "n2", "n3"]
        assert all(row["released_bytes"] > 7 * MIB for row in running.result())
        assert all(lmdb_bytes(node.config.data) < 4 * MIB for node in cluster.nodes.values())
        assert await client.delete_range(prefix="live/") == len(keys)

        with pytest.raises(NotFound):
            await cluster.nodes["n1"].admin.defragment("n9")
        assert "no member" in await asyncio.to_thread(ctl.error, "defrag", "n1", "n9", exit_code=3)
        await cluster.stop("n2")
        result = await asyncio.to_thread(ctl, "defrag", exit_code=1)
        assert result.stdout.startswith("n1: released") and "kvctl defrag n3" in result.stderr
