"""A node whose state file stalls keeps its unflushed state within the budget, and catches up afterwards."""

import asyncio
import gc
import sys

import pytest

from kvstore.base.errors import Code, Overloaded
from kvstore.base.limits import MIB
from kvstore.operations import Put
from kvstore.operations.leases import GrantLease, RenewLease
from kvstore.server.resources.memory import BUDGET_BYTES_MIN
from kvstore.server.resources.pool import SMALL, Hold
from kvstore.wire.stream import Results
from tests.server.replica.world import FIRST_MORE, World, simulated

VALUE = bytes(MIB // 2)


def stall_flushes(node):
    """Return the function that ends the stall."""
    write, waiting = node.states.write_frozen, []
    node.states.write_frozen = lambda *arguments, **options: waiting.append((arguments, options))

    def resume():
        node.states.write_frozen = write
        for arguments, options in waiting:
            write(*arguments, **options)

    return resume


@pytest.mark.slow
@simulated
async def test_a_follower_stops_applying_but_still_stores_entries():
    async with World(memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await world.leader()
        sick, other = world.others(leader)
        memory, resume = sick.environment.memory, stall_flushes(sick)
        await other.crash()
        for number in range(3 * memory.table_bytes_max // len(VALUE)):
            assert isinstance(await leader.put(b"%d" % number, VALUE), Results)
            await asyncio.sleep(0.05)
        assert memory.table_bytes_max // 2 < sick.states.table_bytes <= memory.table_bytes_max
        assert sum(len(entry.data) for entry in sick.replica.apply_queue.entries) < memory.unapplied_bytes_max + MIB
        await asyncio.sleep(30)  # long enough to hibernate
        resume()
        await world.until(lambda: sick.replica.state.applied_index == leader.replica.state.applied_index)
        assert sick.replica.state.revision == leader.replica.state.revision


@simulated
async def test_a_leader_refuses_writes_but_still_renews_leases():
    async with World(nodes=1, memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await world.leader()
        await leader.mutate(GrantLease(0, 7, 60_000))
        stall_flushes(leader)
        for number in range(20):
            await leader.put(b"%d" % number, VALUE)
        leader.environment.memory.table_bytes_max = MIB  # as if other shards had filled the tables
        answers = [await leader.put(b"k", bytes(1_000)) for _ in range(100)]
        assert 50 < sum(isinstance(one, Results) for one in answers) < 90, "small writes get an eighth of the limit"
        assert answers[-1].code == Code.OVERLOADED
        assert (await leader.mutate(RenewLease(0, 7))).results == [60_000]


@simulated
async def test_small_writes_in_one_frame_get_most_of_that_part_unless_their_shard_filled_the_table():
    async with World(nodes=1, more=1, memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await world.leader()
        stall_flushes(leader)
        for number in range(8):
            await leader.put(b"%d" % number, VALUE, shard=FIRST_MORE)
        leader.environment.memory.table_bytes_max = 4 * MIB
        joined = [Put(number, b"%d" % number, bytes(1_000)) for number in range(20)]
        assert (await leader.mutate(*joined, shard=FIRST_MORE)).code == Code.OVERLOADED
        assert (await leader.put(b"large", bytes(20_000))).code == Code.OVERLOADED
        answers = [await leader.mutate(*joined) for _ in range(20)]
        assert 10 < sum(isinstance(one, Results) for one in answers) < 15
        assert isinstance(await leader.put(b"k", b"v"), Results)


@simulated
async def test_small_writes_get_their_part_again_after_a_flush():
    async with World(nodes=1, memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await world.leader()
        memory = leader.environment.memory
        roomy, resume = memory.table_bytes_max, stall_flushes(leader)
        await leader.put(b"k", VALUE)
        memory.table_bytes_max = len(VALUE) // 2
        leader.environment.crowded_bytes = BUDGET_BYTES_MIN
        assert (await leader.put(b"k", b"v")).code == Code.OVERLOADED
        resume()
        await world.until(lambda: not leader.environment.crowded_bytes)
        memory.table_bytes_max = roomy
        stall_flushes(leader)
        await leader.put(b"k", VALUE)
        memory.table_bytes_max = len(VALUE) // 2
        assert leader.environment.memtable_is_full(SMALL)
        assert isinstance(await leader.put(b"k", b"v"), Results)


@simulated
async def test_small_writes_with_large_effects_stay_bounded(monkeypatch):
    monkeypatch.setattr("kvstore.server.replica.environment.MEMTABLE_OVERSHOOT_BYTES", MIB)
    async with World(nodes=1, memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await world.leader()
        stall_flushes(leader)
        await leader.put(b"k", VALUE)
        await leader.put(b"l", bytes(MIB))
        leader.environment.memory.table_bytes_max = len(VALUE) // 2
        assert (await leader.put(b"k", b"v")).code == Code.OVERLOADED


@simulated
async def test_a_refused_request_is_freed_without_a_garbage_collection():
    async with World(nodes=1) as world:
        leader = await world.leader()
        leader.environment.memory.table_bytes_max = -1
        before, refused = sys.getrefcount(VALUE), False
        gc.disable()
        try:
            await leader.service.execute("default", [Put(0, b"k", VALUE)], timeout_ms=1_000)
        except Overloaded:
            refused = True
        finally:
            after = sys.getrefcount(VALUE)
            gc.enable()
        assert (refused, after) == (True, before)


@simulated
async def test_the_budget_limits_what_is_in_flight_to_a_stalled_follower():
    async with World(memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await world.leader()
        follower = world.others(leader)[0]
        follower.disk.latency = lambda: 30.0
        await asyncio.sleep(2)  # the peers' vitals tell the leader how many share the follower's memory
        for _ in range(100):
            await leader.put(b"k", bytes(100_000))
        half = follower.environment.memory.batch_bytes_max // 2
        assert half - 200_000 < follower.multiraft.environment.log_store.queued_bytes < half + 100_000


@simulated
async def test_a_follower_whose_pools_are_full_is_sent_less_and_counts_what_it_holds():
    async with World(memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await world.leader()
        follower = world.others(leader)[0]
        memory, log = follower.environment.memory, follower.multiraft.environment.log_store
        follower.disk.latency = lambda: 30.0
        with Hold(memory.open_watches, "a", memory.account.total):
            await asyncio.sleep(2)
            for _ in range(100):
                await leader.put(b"k", bytes(100_000))
            await asyncio.sleep(1.5)
            assert 0 < 3 * log.queued_bytes <= memory.entries.used <= memory.entries.floor
