"""A disk is full by what the node needs, and every report has the true figures. Dead readers take no space."""

import asyncio
import os
import sys

import pytest

from kvstore.base.errors import DiskFull
from kvstore.base.limits import GIB, MIB
from kvstore.recipes import Queue
from kvstore.server.api.dashboard.warn_levels import is_short_of_space
from kvstore.storage.disk_space import DiskSpace, counted_bytes, floor_bytes
from kvstore.testing.local_cluster import LocalCluster
from kvstore.testing.polling import until

TB = 10**12


@pytest.fixture
def disk(monkeypatch):
    space, real = {}, os.statvfs

    def statvfs(path):
        found = list(real(path))
        found[2:5] = [space[kind] // found[1] for kind in ("size", "free", "free")]
        return os.statvfs_result(found)

    monkeypatch.setattr(os, "statvfs", statvfs)
    monkeypatch.setattr("kvstore.node.node.SPACE_POLL_SECONDS", 0.02)
    return space


@pytest.mark.parametrize(
    ("size", "free", "own", "setting", "is_low"),
    [
        (2 * TB, 90 * GIB, 0, None, False),
        (2 * TB, 14 * GIB, 0, None, True),
        (2 * TB, 200 * GIB, TB, None, True),
        (50 * GIB, 8 * GIB, 0, None, False),
        (50 * GIB, 7 * GIB, 0, None, True),
        (GIB, 900 * MIB, 0, None, False),
        (GIB, 300 * MIB, 0, None, True),
        (2 * TB, 140 * GIB, 0, 100 * GIB, True),
    ],
)
def test_when_a_disk_is_nearly_full(size, free, own, setting, is_low):
    space = DiskSpace(free, size, floor_bytes(size, setting), counted_bytes(size, own))
    assert is_short_of_space({"space": space.describe()}) is is_low
    assert space.low_bytes > space.floor_bytes


@pytest.mark.medium
@pytest.mark.parametrize(("size", "free"), [(2 * TB, 90 * 10**9), (GIB, 950 * MIB)])
async def test_an_empty_cluster_takes_writes_and_gives_replicas_to_new_nodes(disk, size, free):
    disk.update(size=size, free=free)
    async with LocalCluster(1) as cluster, cluster.client() as kv:
        await kv.put("k", "v")
        joined = await cluster.add("n2")
        await until(lambda: bool(joined.multiraft.core.replicas), seconds=30)


@pytest.mark.medium
async def test_the_floor_is_a_setting_and_a_refusal_has_the_figures(disk):
    disk.update(size=2 * TB, free=90 * GIB)
    async with LocalCluster(1, min_free_bytes=50 * GIB) as cluster, cluster.client() as kv:
        await kv.put("k", "v")
        disk.update(free=40 * GIB)
        await until(lambda: cluster.nodes["n1"].multiraft.environment.disk_full)
        with pytest.raises(DiskFull, match=r"40,960 MiB are free.* 51,200 MiB \(--min-free-bytes\)"):
            await kv.put("k", "w", timeout=0.3)


@pytest.mark.medium
async def test_consumers_may_use_most_of_the_floor(disk):
    disk.update(size=2 * TB, free=90 * GIB)
    async with LocalCluster(1) as cluster, cluster.client(timeout=4) as kv:
        jobs, environment = Queue(kv, "jobs"), cluster.nodes["n1"].multiraft.environment
        for value in "ab":
            await jobs.enqueue(value)
        disk.update(free=300 * MIB)
        await until(lambda: environment.disk_full)
        await jobs.nack(await jobs.claim(0), delay=0)
        await jobs.extend(message := await jobs.claim(0))
        for refused in (jobs.enqueue("c"), kv.put("k", "v", fence=message)):
            with pytest.raises(DiskFull):
                await refused
        disk.update(free=200 * MIB)
        await until(lambda: environment.disk_space.free_bytes == 200 * MIB)
        await jobs.ack(message)
        with pytest.raises(DiskFull):
            await jobs.claim(0)


READER = "import lmdb, os, sys; txn = lmdb.open(sys.argv[1], readonly=True).begin(); os._exit(0)"


@pytest.mark.medium
async def test_the_readers_of_ended_processes_are_released(monkeypatch):
    monkeypatch.setattr("kvstore.server.multiraft.damage.file_watch.CHECK_SECONDS", 0.02)
    async with LocalCluster(1) as cluster:
        environment = cluster.nodes["n1"].multiraft.environment
        for store in (environment.log_store, environment.state_store):
            reader = await asyncio.create_subprocess_exec(sys.executable, "-c", READER, store.file.path.parent)
            assert await reader.wait() == 0
            await until(lambda store=store, pid=str(reader.pid): pid not in store._env.readers().split())
