"""A revision that is stored in parts reaches every watcher, and new replicas."""

import asyncio

import pytest

from kvstore.base.limits import KIB, MIB
from kvstore.operations import GetAt
from kvstore.wire import stream
from tests.server.service.watch_world import run

KEYS = [b"cache/%03d" % number for number in range(200)]
VALUE = bytes(96 * KIB)  # together they exceed what a node keeps in memory


@pytest.mark.parametrize("history_bytes", [MIB, 128 * MIB])
def test_watchers_on_nodes_with_and_without_a_replica_continue(history_bytes):
    async def scenario(world):
        kv, names = world.kv, world.cluster.names
        await world.configure(history_bytes=history_bytes)
        for key in KEYS:
            await kv.put(key, VALUE)
        assert len(world.replicas()) < len(names)
        others = [await world.watch(node, b"config/", b"config0") for node in names]
        whole = [await world.watch(node, previous=node in ("n1", "n4"), credit=1 << 30) for node in names]
        stalled = await world.watch("n2", KEYS[50], KEYS[150], previous=True, credit=1)
        before = await kv.put("config/mode", "old")
        await kv.transact(lambda txn: txn.delete_range(prefix="cache/"))
        after = await kv.put("config/mode", "new")
        await asyncio.sleep(12)
        await stalled.send(stream.Credit(1, 1 << 30))
        await asyncio.sleep(2)
        changed, deleted = [(b"config/mode", before), (b"config/mode", after)], [(key, before + 1) for key in KEYS]
        assert [one.by_key() for one in others] == [changed] * len(names)
        for reader in whole:
            assert [(one.key, one.mod_revision) for one in reader.events] == [changed[0], *deleted, changed[1]]
        assert stalled.by_key() == deleted[50:150]
        assert all(one.previous.value == VALUE for one in stalled.events)

    run(scenario, nodes=4)


def test_a_raft_snapshot_carries_the_parts():
    async def scenario(world):
        kv, old = world.kv, world.replicas()
        for key in KEYS:
            before = await kv.put(key, VALUE)
        await kv.transact(lambda txn: txn.delete_range(prefix="cache/"))
        await asyncio.sleep(10)
        (spare,) = [name for name in world.cluster.names if name not in old]
        await world.admin(lambda admin: admin.add_replica(2, spare))
        await asyncio.sleep(10)
        state = world.replicas()[spare].state
        for key in (KEYS[0], KEYS[99], KEYS[-1]):
            assert state.read(state.descriptor.version, [GetAt(0, key, before)])[0].value == VALUE

    run(scenario, nodes=4)
