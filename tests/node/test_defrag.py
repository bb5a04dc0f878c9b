"""Deleting keys ends DISK_FULL, and `kvctl defrag` shrinks the files of a serving cluster."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest

from kvstore.base.errors import DiskFull, NotFound
from kvstore.base.limits import GIB, KIB, MIB
from kvstore.storage.disk_watch import DiskWatch
from kvstore.testing import LocalCluster
from tests.cli.conftest import Kvctl, all_know


def lmdb_bytes(data: Path) -> int:
    return sum(path.stat().st_size for path in data.glob("*/data.mdb"))


async def fill(cluster: LocalCluster) -> None:
    async with cluster.client() as client:
        for number in range(40):
            await client.put(f"blob/{number}", bytes(200 * KIB))

    async def flushed() -> bool:
        stores = [node.host.environment.state_store for node in cluster.nodes.values()]
        return all(store.sizes()["file_bytes"] > 8_000 * KIB and not store.table_bytes for store in stores)

    await cluster.until(flushed)


@pytest.mark.parametrize("copy_fits", [True, False])
async def test_deleting_keys_ends_disk_full(monkeypatch: pytest.MonkeyPatch, copy_fits: bool) -> None:
    capacity = GIB
    watch = partial(DiskWatch, free_bytes_min=8 * MIB, space=lambda path: (capacity - lmdb_bytes(path), capacity))
    monkeypatch.setattr("kvstore.node.node.DiskWatch", watch)
    monkeypatch.setattr("kvstore.node.node.SPACE_POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvstore.host.defrag.CHECK_SECONDS", 0.05)
    monkeypatch.setattr("kvstore.storage.defrag.WASTE_BYTES_MIN", MIB)
    if not copy_fits:
        monkeypatch.setattr("kvstore.storage.defrag.disk_space", lambda _: (0, capacity))
    async with LocalCluster(1, flush_interval_ms=50) as cluster, cluster.client() as client:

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
