"""Activation, compaction and expiry on simulated nodes, in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import KIB, MIB
from kvstore.operations import (
    Batch,
    DeleteRange,
    GetTtl,
    Item,
    Put,
    Restore,
    SetTtl,
    TimedPut,
)
from kvstore.server.admin.peers.rpc import Dispatcher
from kvstore.server.admin.retention import Retention
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.multiraft.upkeep import EXPIRE_KEYS_MAX, WORK_PER_MS
from kvstore.server.replica import timer_queue
from kvstore.server.replica.environment import Environment
from kvstore.server.state.history import stored_bytes
from tests.server.multiraft.upkeep import assert_expiry, learn, make_leader
from tests.server.replica.merges import Mergers
from tests.server.replica.splits import CHILD, fill, mutate_shard, split_at
from tests.server.replica.world import SHARD, SimNode, World, simulated


@pytest.fixture(params=["held", "loaded again"])
def timers(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param != "held":
        monkeypatch.setattr(timer_queue, "NEAR_MS", 800)


async def timed(node: SimNode, seconds: int, *keys: bytes) -> float:
    """Write keys with a TTL, and return their deadline."""
    deadline = asyncio.get_running_loop().time() + seconds
    assert all((await node.mutate(*[TimedPut(0, key, b"v", seconds * 1_000) for key in keys])).results)
    return deadline


@simulated
async def test_only_newer_and_different_settings_are_proposed() -> None:
    async with World() as world:
        leader = await world.leader()
        for version, seconds, entries in [(5, 10, 1), (4, 20, 0), (6, 10, 0), (7, 0, 1)]:
            before = leader.replica.raw.last_index
            learn(leader, version, history_seconds=seconds)
            await asyncio.sleep(2)
            assert leader.replica.raw.last_index - before == entries
        assert {node.replica.state.settings.history_ms for node in world.nodes.values()} == {0}


@simulated
async def test_long_keys_need_the_keyspace_option() -> None:
    async with World() as world:
        leader, key = await world.leader(), bytes(481)
        writes = [
            Batch(0, [TimedPut(0, key, b"", 5)]),
            DeleteRange(0, b"", key),
            Restore(0, b"", 1, [Item(key, b"", 1, 1, 1)]),
        ]
        for answer in await asyncio.gather(leader.put(key, b""), leader.get(key), *map(leader.mutate, writes)):
            assert (answer.code, answer.definite) == (Code.TOO_LARGE, True)
        learn(leader, long_keys=True)
        await assert_expiry(world, await timed(leader, 1, bytes(4_096)), bytes(4_096))


@pytest.mark.slow
@pytest.mark.usefixtures("timers")
@simulated
async def test_a_hibernating_shard_expires_and_compacts_and_then_costs_nothing() -> None:
    async with World() as world:
        leader = await world.leader()
        learn(leader, history_seconds=5)
        deadline = await timed(leader, 30, b"k")
        await world.until(lambda: leader.replica.raw.asleep)
        await assert_expiry(world, deadline, b"k")
        state = leader.replica.state
        assert state.history.size
        await asyncio.sleep(8)
        assert (state.history.size, state.timers.elapsed, leader.replica.raw.asleep) == (0, (), True)
        assert not leader.environment.work.upkeep_wanted
        assert not leader.multiraft.core.upkeep._alarms


@pytest.mark.parametrize("on_leader", [True, False])
@simulated
async def test_a_full_disk_drops_history_and_still_expires(on_leader: bool) -> None:
    async with World() as world:
        leader = await world.leader()
        dispatcher = Dispatcher(learn(leader).handlers)
        deadline = await timed(leader, 1, b"k")
        full = leader if on_leader else world.others(leader)[0]
        full.environment.disk_full = True
        peers = SimpleNamespace(admin=lambda address, call: dispatcher.run(call))
        reports = asyncio.create_task(Retention(full.multiraft, peers, PolicyCache()).run())
        await assert_expiry(world, deadline, b"k")
        assert full.replica.state.history.size
        await world.until(lambda: not full.replica.state.history.size, seconds=4)
        reports.cancel()


@pytest.mark.parametrize("jump_ms", [-3_600_000, 3_600_000])
@pytest.mark.usefixtures("timers")
@simulated
async def test_clock_jumps_and_leader_changes_do_not_move_a_deadline(jump_ms: int) -> None:
    async with World() as world:
        leader = await world.leader()
        deadline = await timed(leader, 6, b"k")
        for node in world.nodes.values():
            node.environment.clock._ahead_ms = jump_ms
        await asyncio.sleep(3)
        assert leader.replica.state.read(1, [GetTtl(0, b"k")]) == [pytest.approx(3_000, abs=10)]
        await leader.crash()
        await assert_expiry(world, deadline, b"k")


@pytest.mark.usefixtures("timers")
@simulated
async def test_splits_and_merges_do_not_move_a_deadline() -> None:
    async with World() as world:
        leader, mergers = await world.leader(), Mergers(world)
        first, second = await timed(leader, 2, b"a", b"y"), await timed(leader, 5, b"b", b"z")
        await asyncio.sleep(0.9)
        await split_at(leader, b"m", CHILD)
        await assert_expiry(world, first, b"a", b"y")
        await mergers.merge(SHARD, CHILD)
        await assert_expiry(world, second, b"b", b"z")


@pytest.mark.parametrize("flush_interval_ms", [100, 3_600_000])
@pytest.mark.usefixtures("timers")
@simulated
async def test_restarting_all_nodes_loses_at_most_a_checkpoint_interval(flush_interval_ms: int) -> None:
    async with World(flush_interval_ms=flush_interval_ms) as world:
        leader, keys = await world.leader(), [b"%d" % number for number in range(600)]
        first = await timed(leader, 7, *keys)
        await asyncio.sleep(3)
        second = await timed(leader, 7, b"later")
        await asyncio.sleep(2)
        for node in world.nodes.values():
            await node.crash()
        for node in world.nodes.values():
            await node.boot()
        await assert_expiry(world, first, *keys, late=1.9)  # includes the election
        await assert_expiry(world, second, b"later", late=1.9)


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.usefixtures("timers")
@simulated
async def test_a_returning_node_learns_how_long_it_was_down(snapshot: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.server.multiraft.flush.LOG_KEEP_BYTES", 500 if snapshot else 1 << 20)
    async with World(flush_interval_ms=100) as world:
        leader = await world.leader()
        node = world.others(leader)[0]
        deadline = await timed(leader, 8, b"k")
        await asyncio.sleep(0.5)
        await node.crash()
        await fill(leader, b"other", version=1)
        await asyncio.sleep(4)
        await node.boot()
        await asyncio.sleep(2)
        await make_leader(world, node)
        assert node.environment.metrics.snapshots_installed == snapshot
        await assert_expiry(world, deadline, b"k", late=0.5)


@simulated
async def test_mass_expiry_is_paced_and_survives_lost_proposals() -> None:
    async with World() as world:
        leader, keys = await world.leader(), [b"%d" % number for number in range(3_000)]
        await asyncio.gather(*[timed(leader, 1, *keys[part::3]) for part in range(3)])
        await asyncio.sleep(0.9)
        world.isolate(leader)
        await world.until(lambda: leader.replica.proposals.operations > 0)
        assert leader.replica.proposals.operations <= WORK_PER_MS * world.settings["tick_ms"] + EXPIRE_KEYS_MAX
        await asyncio.sleep(1)
        world.network.heal()
        await world.until(lambda: not any(node.replica.countdown.queue for node in world.nodes.values()))
        assert leader.replica.state.revision == 2 * len(keys)


def timer_bytes(node: SimNode) -> int:
    partitions = node.replica.countdown.queue._partitions
    return sum(len(one.live) * timer_queue.HELD_BYTES + len(one.packed) for one in partitions)


@simulated
async def test_more_timers_than_fit_expire_on_time_under_a_new_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timer_queue, "POOL_BYTES", 30_000)
    async with World() as world:
        leader, keys = await world.leader(), [b"%04d" % number for number in range(3_000)]
        await timed(leader, 3_600, *keys[::3])
        await timed(leader, 1, *keys[1::3])  # restarted below, and counted once
        first, second = await timed(leader, 5, *keys[1::3]), await timed(leader, 7, *keys[2::3])
        await asyncio.sleep(0.5)
        for node in world.nodes.values():
            assert len(node.replica.countdown.queue) == len(keys)
            assert 0 < timer_bytes(node) <= 30_000
        await leader.crash()
        await assert_expiry(world, first, *keys[1::3], late=0.5)
        await assert_expiry(world, second, *keys[2::3], late=0.5)
        leader = await world.leader()
        assert (len(leader.replica.countdown.queue), timer_bytes(leader)) == (1_000, 0)


@simulated
async def test_steps_that_do_not_commit_hold_few_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.server.multiraft.upkeep.EXPIRING_MAX", 300)
    async with World() as world:
        leader, keys = await world.leader(), [b"%d" % number for number in range(1_000)]
        await timed(leader, 1, *keys)
        await asyncio.sleep(0.9)
        world.isolate(leader)
        await asyncio.sleep(0.5)
        assert leader.replica.proposals.operations == 2 * EXPIRE_KEYS_MAX
        world.network.heal()
        await world.until(lambda: not any(node.replica.countdown.queue for node in world.nodes.values()))
        assert not leader.multiraft.core.upkeep._expiring


@simulated
async def test_a_mass_expiry_waits_for_room_in_the_memory_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.server.multiraft.upkeep.CROWDED_KEYS_MAX", 300)
    async with World() as world:
        leader = await world.leader()
        first, second = await timed(leader, 1, b"k"), await timed(leader, 2, *[b"%d" % one for one in range(1_000)])
        with monkeypatch.context() as patch:
            patch.setattr(Environment, "memtable_is_full", lambda self, lane: self is leader.environment)
            await assert_expiry(world, first, b"k")
            await asyncio.sleep(second + 1 - asyncio.get_running_loop().time())
            assert len(leader.replica.countdown.queue) == 1_000 - 2 * EXPIRE_KEYS_MAX
        await asyncio.sleep(0.2)
        assert not leader.replica.countdown.queue


@pytest.mark.slow
@simulated
async def test_large_values_expire_a_step_per_tick_and_are_flushed_early() -> None:
    async with World(flush_interval_ms=1_000) as world:
        leader, value = await world.leader(), bytes(64 * KIB)
        learn(leader)
        for first in range(0, 600, 12):
            await leader.mutate(*[Put(0, b"%d" % number, value) for number in range(first, first + 12)])
        await leader.mutate(*[SetTtl(0, b"%d" % number, 2_000) for number in range(600)])
        moved, write_frozen = [], leader.states.write_frozen

        def noting(*arguments, **options) -> None:
            moved.append(leader.states._tables.frozen.moved_bytes)
            write_frozen(*arguments, **options)

        leader.states.write_frozen = noting
        await world.until(lambda: sum(moved) == 600 * len(value), seconds=20)
        assert max(moved) <= 8 * MIB  # two steps


@simulated
async def test_history_that_splits_share_counts_once() -> None:
    async with World() as world:
        leader = await world.leader()
        learn(leader)
        for key in (b"a", b"m", b"z"):
            await leader.put(key, bytes(100 * KIB))

        def histories() -> list:
            return [one.state.history for one in leader.multiraft.core.replicas.values() if one.state.history]

        before = stored_bytes(histories())
        assert before == leader.replica.state.history.size > 300 * KIB
        await split_at(leader, b"x", CHILD)
        await split_at(leader, b"g", CHILD + 1)
        await world.until(lambda: len(histories()) == 3)
        assert stored_bytes(histories()) == before == sum(one.size for one in histories()) // 3
        await mutate_shard(leader, Put(0, b"b", bytes(50 * KIB)), shard=SHARD, version=3)
        assert 50 * KIB < stored_bytes(histories()) - before < 51 * KIB


@simulated
async def test_large_values_use_up_the_room_for_expiry_sooner(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World() as world:
        leader, keys = await world.leader(), [b"%d" % number for number in range(3 * EXPIRE_KEYS_MAX)]
        learn(leader)
        for first in range(0, len(keys), 60):
            await leader.mutate(*[Put(0, key, bytes(10_000)) for key in keys[first : first + 60]])
        await leader.mutate(*[SetTtl(0, key, 1_000) for key in keys])
        with monkeypatch.context() as patch:
            patch.setattr(Environment, "memtable_is_full", lambda self, lane: self is leader.environment)
            await asyncio.sleep(3)
            assert len(leader.replica.countdown.queue) == 2 * EXPIRE_KEYS_MAX
        await asyncio.sleep(1)
        assert not leader.replica.countdown.queue
