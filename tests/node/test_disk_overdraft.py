"""A full disk refuses new data, but not the way out, and its overdraft fits on the disk."""

import asyncio
import os
from contextlib import suppress

import aiohttp
import pytest

from kvstore.base.limits import GIB, KIB, MIB
from kvstore.client import DiskFull, Put, SyncClient, Timeout
from kvstore.queues.partition import Partition
from kvstore.recipes import Lock, Queue
from kvstore.recipes.no_room import wait_for_room
from kvstore.testing.local_cluster import LocalCluster
from kvstore.testing.polling import until
from kvstore.workflows import RunConflict, Workflows

ROOT = "0123456789abcdef" * 2

pytestmark = pytest.mark.medium


class Disk:
    def __init__(self):
        self.free = lambda: 90 * GIB

    async def leave(self, cluster, free):
        self.free = lambda: free
        environment = cluster.nodes["n1"].multiraft.environment
        await until(lambda: environment.disk_space.free_bytes == free and environment.disk_full == (free < GIB))


@pytest.fixture
def disk(monkeypatch):
    disk, real = Disk(), os.statvfs

    def statvfs(path):
        found = list(real(path))
        found[2:5] = [size // found[1] for size in (100 * GIB, *[max(0, disk.free())] * 2)]
        return os.statvfs_result(found)

    monkeypatch.setattr(os, "statvfs", statvfs)
    monkeypatch.setattr("kvstore.recipes.no_room.PROBE_SECONDS", 0.02)
    monkeypatch.setattr("kvstore.node.node.SPACE_POLL_SECONDS", 0.02)
    return disk


async def call(cluster, method, path, token=ROOT, **options):
    url, headers = f"http://{cluster.address('n1')}{path}", {"Authorization": f"Bearer {token}"}
    async with aiohttp.request(method, url, headers=headers, **options) as response:
        return response.status, await response.json(content_type=None)


async def test_administration_needs_no_overdraft(disk):
    async with LocalCluster(1, root_tokens=(ROOT,)) as cluster:
        await call(cluster, "PUT", "/v1/keyspaces/junk")
        grants = [{"keyspace": "default", "access": "write"}]
        _, created = await call(cluster, "POST", "/v1/tokens", json={"name": "tenant", "grants": grants})
        await disk.leave(cluster, MIB)
        assert (await call(cluster, "PUT", "/v1/kv/default/k", created["token"], data=b"v"))[0] == 507
        assert (await call(cluster, "DELETE", "/v1/tokens/tenant"))[0] == 200
        assert (await call(cluster, "DELETE", "/v1/keyspaces/junk"))[0] == 200

        async def is_revoked():
            return (await call(cluster, "GET", "/v1/kv/default/k", created["token"]))[0] == 401

        await cluster.until(is_revoked)


async def test_locks_and_cancellations_work_until_the_overdraft_ends(disk):
    async with LocalCluster(1) as cluster, cluster.client(timeout=4) as kv:
        runs, node = Workflows(kv), cluster.nodes["n1"]
        for name in "ab":
            await runs.start("job", id=name)
        await call(cluster, "PUT", "/v1/keyspaces/etcd", json={"kind": "etcd"})
        async with cluster.client(keyspace="etcd") as etcd:
            await etcd.put("k", "v")
        await disk.leave(cluster, 900 * MIB)
        assert 600 * MIB < node.metrics.gauge("kvstore_disk_bytes")["overdraft"] <= 644 * MIB
        async with Lock(kv, "lock"):
            assert await runs.cancel("a")
        async with cluster.client(keyspace="etcd", timeout=4) as etcd:
            with pytest.raises(DiskFull):
                await etcd.grant_lease(5)
        await disk.leave(cluster, 200 * MIB)
        assert node.metrics.gauge("kvstore_disk_bytes")["overdraft"] == 0
        for refused in (runs.cancel("b"), kv.grant_lease(5)):
            with pytest.raises(DiskFull):
                await refused
        assert await runs.delete("a")


async def test_a_repeated_call_reports_its_first_outcome(disk):
    async with LocalCluster(1) as cluster, cluster.client(timeout=4) as kv, cluster.client(timeout=1e6) as patient:
        runs, jobs = Workflows(kv), Queue(kv, "jobs")
        await runs.start("job", id="run")
        assert await runs.signal("run", "go", 1, signal_id="first")
        message = await jobs.enqueue("m", dedup_id="first")
        await disk.leave(cluster, MIB)

        assert await Workflows(patient).start("job", id="run") == "run"
        assert not await Workflows(patient).signal("run", "go", 1, signal_id="first")
        assert await Queue(patient, "jobs").enqueue("m", dedup_id="first") == message
        assert await kv.transact(lambda txn: jobs.enqueue("m", dedup_id="first", txn=txn)) == message
        with pytest.raises(RunConflict):
            await runs.start("other", id="run")
        for new in (runs.start("job", id="new"), runs.signal("run", "go", 1), jobs.enqueue("m", dedup_id="new")):
            with pytest.raises(DiskFull):
                await new

        for run, status in (("run", 200), ("new", 507)):
            body = {"name": "job", "id": run}
            assert (await call(cluster, "POST", "/v1/workflows/default", json=body))[0] == status
        for signal, status in (("first", 200), ("new", 507)):
            body = {"name": "go", "signal_id": signal}
            assert (await call(cluster, "POST", "/v1/workflows/default/run/signal", json=body))[0] == status


async def test_the_probe_outlives_the_client_that_was_refused(disk):
    """That client has another keyspace, another token and another event loop."""

    def refused(cluster):
        with SyncClient(cluster.endpoints, keyspace="other", token=ROOT, timeout=4) as other:
            with pytest.raises(DiskFull) as raised:
                other.put_many({"k": "v"})
            return raised.value

    async with LocalCluster(1, root_tokens=(ROOT,)) as cluster:
        await call(cluster, "PUT", "/v1/keyspaces/other")
        grants = [{"keyspace": "default", "access": "read"}]
        _, reader = await call(cluster, "POST", "/v1/tokens", json={"name": "reader", "grants": grants})
        await disk.leave(cluster, 900 * MIB)
        refusal = await asyncio.to_thread(refused, cluster)
        async with cluster.client(token=reader["token"]) as kv, cluster.client(keyspace="other") as other:
            with pytest.raises(DiskFull):
                await kv._probe_room(refusal, b"unused")
            await disk.leave(cluster, 90 * GIB)
            assert await wait_for_room(kv, refusal, b"unused", lambda: False)
            assert await other.count() == 0


@pytest.mark.slow
async def test_the_overdraft_never_overruns_the_disk(disk):
    """The disk holds the node's real files. Large values under a queue's keys pass as its messages."""
    floor, keys = 64 * MIB, Partition(b"jobs", 0).dead
    async with LocalCluster(1, min_free_bytes=floor, reserve_bytes=0) as cluster, cluster.client(timeout=4) as kv:
        environment = cluster.nodes["n1"].multiraft.environment

        def used():
            return sum(store.sizes()["file_bytes"] for store in (environment.log_store, environment.state_store))

        async def store():
            with suppress(DiskFull, Timeout):
                return await kv.txn([], [Put(0, keys + os.urandom(8), os.urandom(256 * KIB))])

        async def measured():
            last = environment.disk_space
            await until(lambda: environment.disk_space is not last)

        size = used() + floor - MIB
        disk.free = lambda: size - used()
        await until(lambda: environment.disk_full)
        while environment.disk_space.overdraft_bytes > 5 * MIB:
            while any(await asyncio.gather(*[store() for _ in range(100)])):
                await measured()
            environment.flush_wanted = True
            await until(lambda: environment.state_store.table_bytes < 256 * KIB)
            await measured()
        assert 0 < disk.free() < floor // 2
