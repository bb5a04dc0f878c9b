"""Any replica serves one point in time that includes all earlier acknowledged writes, or refuses.

The tests call the replicas of real nodes directly, followers first. Flushes happen only on request.
"""

import asyncio

import pytest

from kvstore.base.errors import (
    DamagedRecord,
    Forbidden,
    KVError,
    NotFound,
    Overloaded,
    ShareExceeded,
    StaleRoute,
    Unavailable,
)
from kvstore.server.multiraft.backup.pieces import OPEN_MAX, ShardBackup
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.state.chunks import decode_chunk
from kvstore.testing import LocalCluster

PREFIX = b"d\0\0\0\1"
NEVER_MS = 3_600_000


def keys_of(source: ShardBackup) -> list[bytes]:
    keys = []
    number = 0
    while (chunk := source.chunk(number)) is not None:
        number += 1
        keys += decode_chunk(chunk).flat[::2]
    return keys


async def opened(cluster: LocalCluster, name: str) -> ShardBackup:
    """Open a shard backup, retrying as kvctl does.

    A follower may learn of an election later than the client, and cannot determine the commit index until then.
    """
    sources: list[ShardBackup] = []

    async def given() -> bool:
        try:
            sources.append(await cluster.nodes[name].admin.backups.open(2, b"", b""))
        except Unavailable:
            return False
        return True

    await cluster.until(given)
    return sources[0]


@pytest.mark.slow
async def test_a_follower_gives_what_was_acknowledged_a_moment_ago() -> None:
    async with LocalCluster(3, flush_interval_ms=NEVER_MS) as cluster, cluster.client() as client:
        expected: list[bytes] = []
        for number in range(30):
            name = f"n{number % 3 + 1}"
            key = b"%03d" % number
            await client.put(key, b"1")
            expected.append(PREFIX + key)
            source = await opened(cluster, name)
            try:
                await client.put(b"later", b"1")
                assert keys_of(source) == expected
                assert source.revision == 3 * number + 1
            finally:
                source.close()
            await client.delete(b"later")


@pytest.mark.slow
async def test_a_shard_that_sleeps() -> None:
    async with LocalCluster(3) as cluster, cluster.client() as client:
        await client.put(b"a", b"1")

        async def asleep() -> bool:
            return all(node.multiraft.core.replicas[2].raw.asleep for node in cluster.nodes.values())

        await cluster.until(asleep)
        for node in cluster.nodes.values():
            source = await node.admin.backups.open(2, b"", b"")
            assert keys_of(source) == [PREFIX + b"a"]
            source.close()


async def test_a_refused_backup_holds_no_slot() -> None:
    async with LocalCluster(1) as cluster, cluster.client() as client:
        await client.put(b"a", b"1")
        node = cluster.nodes["n1"]
        backups = node.admin.backups
        await node.admin.split(2, b"m")
        with pytest.raises(NotFound):
            await backups.open(99, b"", b"")
        with pytest.raises(Forbidden):
            await backups.open(1, b"", b"")
        for low, high in ((b"m", b""), (b"z", b""), (b"c", b"b")):
            with pytest.raises(StaleRoute):
                await backups.open(2, low, high)
        source = await backups.open(2, b"a\0", b"z")
        assert (source.start[4:], source.end[4:], keys_of(source)) == (b"a\0", b"m", [])
        more = [await backups.open(2, b"", b"") for _ in range(OPEN_MAX // 2 - 1)]
        with pytest.raises(Overloaded):
            await backups.open(2, b"", b"")
        for one in (source, *more):
            one.close()
        with pytest.raises(SnapshotLost):
            source.chunk(0)
        assert backups._open.used == 0
        (await backups.open(2, b"", b"")).close()


async def test_a_replica_without_a_quorum_gives_nothing() -> None:
    """Without a quorum, the replica cannot know which writes have been acknowledged."""
    async with LocalCluster(3) as cluster, cluster.client() as client:
        await client.put(b"a", b"1")
        await cluster.kill("n2")
        await cluster.kill("n3")
        with pytest.raises(Unavailable):
            await cluster.nodes["n1"].admin.backups.open(2, b"", b"")
        assert cluster.nodes["n1"].admin.backups._open.used == 0


async def test_a_caller_that_goes_away_while_it_waits() -> None:
    async with LocalCluster(1, flush_interval_ms=NEVER_MS) as cluster, cluster.client() as client:
        await client.put(b"a", b"1")
        backups = cluster.nodes["n1"].admin.backups
        for _ in range(2 * OPEN_MAX):
            task = asyncio.ensure_future(backups.open(2, b"", b""))
            await asyncio.sleep(0)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        assert backups._open.used == 0
        source = await backups.open(2, b"", b"")
        assert keys_of(source) == [PREFIX + b"a"]
        source.close()


async def test_a_replica_whose_disk_gives_back_damage_is_rebuilt() -> None:
    async with LocalCluster(3) as cluster, cluster.client() as client:
        await client.put(b"a", b"1")
        leader = await cluster.leader()
        name = next(name for name in cluster.nodes if name != leader)
        node = cluster.nodes[name]
        source = await opened(cluster, name)
        sound = source._source.reader.chunk

        def damaged(number: int) -> bytes | None:
            raise DamagedRecord(f"chunk {number}")

        source._source.reader.chunk = damaged  # type: ignore[method-assign]
        with pytest.raises(DamagedRecord):
            source.chunk(0)
        source._source.reader.chunk = sound  # type: ignore[method-assign]
        source.close()
        assert node.metrics.damaged_records == 1

        async def whole_again() -> bool:
            try:
                again = await node.admin.backups.open(2, b"", b"")
            except KVError:
                return False
            keys = keys_of(again)
            again.close()
            return keys == [PREFIX + b"a"]

        await cluster.until(whole_again)
        assert cluster.nodes[name].metrics.snapshots_installed == 1


async def test_one_keyspace_leaves_backup_slots_for_another() -> None:
    async with LocalCluster(1) as cluster, cluster.client() as client:
        admin = cluster.nodes["n1"].admin
        await admin.keyspaces.create("other", None)
        async with cluster.client(keyspace="other") as other:
            await other.put(b"a", b"1")
            (route,) = await other.routes()
        await client.put(b"a", b"1")
        opened = [await admin.backups.open(2, b"", b"") for _ in range(OPEN_MAX // 2)]
        with pytest.raises(ShareExceeded):
            await admin.backups.open(2, b"", b"")
        assert admin.backups.environment.metrics.keyspace_shed[opened[0].descriptor.keyspace] == 1
        opened.append(await admin.backups.open(route.id, b"", b""))
        for one in opened:
            one.close()
