"""A reader that stops reading its piece keeps LMDB from reusing pages, and must not fill the disk with them."""

from functools import partial

import pytest

from kvstore.base.limits import GIB, KIB, MIB
from kvstore.storage.disk_watch import DiskWatch
from kvstore.storage.errors import SnapshotLost
from kvstore.testing import LocalCluster


async def test_a_stalled_reader_loses_its_piece_only_when_room_is_short(monkeypatch):
    free, polls = 100 * GIB, 0

    def space(_):
        nonlocal polls
        polls += 1
        return free, 0

    monkeypatch.setattr("kvstore.node.node.DiskWatch", partial(DiskWatch, space=space))
    monkeypatch.setattr("kvstore.node.node.SPACE_POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvstore.server.multiraft.backup.pieces.GROWTH_BYTES_MIN", MIB)
    async with LocalCluster(1, flush_interval_ms=20, min_free_bytes=GIB) as cluster, cluster.client() as client:
        node = cluster.nodes["n1"]
        store = node.multiraft.environment.state_store

        async def polled_after(count):
            return polls > count + 1

        async def has_grown():
            await client.put("blob", bytes(512 * KIB))
            return store.sizes()["used_bytes"] > before + 4 * MIB

        await client.put("blob", "1")
        stalled = await node.admin.backups.open(2, b"", b"")
        before = store.sizes()["used_bytes"]
        await cluster.until(has_grown)
        await cluster.until(partial(polled_after, polls))
        assert stalled.chunk(0) is not None
        assert len(store._snapshots) == 1

        free = GIB + 8 * MIB
        await cluster.until(partial(polled_after, polls))
        assert not store._snapshots
        for read in (partial(stalled.chunk, 0), partial(next, stalled.leases())):
            with pytest.raises(SnapshotLost, match="too slowly"):
                read()
        stalled.close()
        assert node.admin.backups._open.used == 0
        await client.put("blob", "2")
