"""A node that is behind in many shards receives and reads only a bounded part of their entries at once."""

import asyncio

import pytest

from kvstore.server.multiraft import batch_gate
from kvstore.server.replica.environment import Environment
from kvstore.wire.stream import Results
from raft import NO_REPLICA, MessageType
from tests.server.replica.world import FIRST_MORE, World, simulated

GROUPS = range(FIRST_MORE, FIRST_MORE + 12)
VALUE = bytes(100_000)
BYTES_MAX = 450_000


async def put_in_each(world, groups=GROUPS):
    for group in groups:
        await world.until(lambda: any(one.running and one.multiraft.leads(group) for one in world.nodes.values()))  # noqa: B023
        leader = next(one for one in world.nodes.values() if one.running and one.multiraft.leads(group))
        assert isinstance(await leader.put(b"k", VALUE, shard=group), Results)


def limit(node):
    node.environment.memory.batch_bytes_max = BYTES_MAX


def has_applied(node, other, groups=GROUPS):
    return all(
        node.multiraft.core.replicas[one].raw.applied == other.multiraft.core.replicas[one].raw.commit for one in groups
    )


@simulated
async def test_a_node_that_returns_with_a_slow_disk_and_a_full_memory_table(monkeypatch):
    async with World(more=len(GROUPS)) as world:
        first, second, late = world.nodes.values()
        await late.crash()
        await asyncio.sleep(2)
        await put_in_each(world)
        is_full = [True]
        monkeypatch.setattr(Environment, "memtable_is_full", lambda one, _: one is late.environment and is_full[0])
        late.disk.latency = lambda: 0.2
        await late.boot()
        for node in world.nodes.values():
            limit(node)
        replicas, unwritten, unapplied = [late.multiraft.core.replicas[one] for one in GROUPS], [], []
        for _ in range(400):
            await asyncio.sleep(0.01)
            unwritten.append(sum(len(entry.data) for one in replicas for entry in one.raw._core.log.unstable.entries))
            unapplied.append(sum(one.raw.pending_bytes(NO_REPLICA) for one in replicas))
        assert len(VALUE) < max(unwritten) <= BYTES_MAX
        assert len(VALUE) < max(unapplied) <= BYTES_MAX
        is_full[0] = False
        await world.until(lambda: has_applied(late, first) and has_applied(late, second), seconds=2)


@pytest.mark.medium
@pytest.mark.parametrize("ignored", [1, 8])
@simulated
async def test_shards_whose_entries_are_never_acknowledged_do_not_stop_the_others(ignored):
    async with World(more=len(GROUPS)) as world:
        first, _, deaf = world.nodes.values()
        await deaf.crash()  # so that it leads nothing
        await asyncio.sleep(2)
        await deaf.boot()
        await asyncio.sleep(2)
        for node in world.nodes.values():
            limit(node)
        step = deaf.multiraft.core._step

        def step_some(replica, message):
            if replica.group not in GROUPS[:ignored] or message.type is not MessageType.APPEND:
                step(replica, message)

        deaf.multiraft.core._step = step_some
        await put_in_each(world)
        await asyncio.sleep(0.5)
        assert has_applied(deaf, first, GROUPS[ignored:]) == (ignored == 1), "eight ignored shards use up the room"
        seconds = 1 if ignored == 1 else 5 * batch_gate.FORGOTTEN_MS / 1_000
        await world.until(lambda: has_applied(deaf, first, GROUPS[ignored:]), seconds=seconds)
