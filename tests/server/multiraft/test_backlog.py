"""Writes are admitted and packed by their cost, and bulk work leaves room for small writes and renewals."""

import asyncio
from itertools import pairwise

import msgspec
import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import ENTRY_OPERATIONS_MAX, MIB
from kvstore.operations import Batch, Cas, Delete, DeleteRange, Put, Scan, Txn, encode
from kvstore.operations.leases import DeleteLeased, GrantLease, RenewLease
from kvstore.operations.two_phase import Forget
from kvstore.server.replica import backlog as backlog_module
from kvstore.server.replica.admission import WINDOW_FIRST
from kvstore.server.replica.backlog import ALLOWANCES, NODE_WINDOW, Backlog
from kvstore.server.replica.environment import KeyspaceSettings
from kvstore.server.replica.frames import LONG_PROBES_AT_ONCE, SHORT_PROBE_KEYS
from kvstore.server.replica.proposals import PROPOSED_COST_MAX
from kvstore.server.resources.pool import BULK, RENEWAL, SMALL, Pool
from kvstore.server.router.local import overloaded
from kvstore.server.state.history import Settings
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import Mutate, Refused, Results
from tests.server.replica.world import SHARD, World, simulated


def batch(name=b"k", count=1_000):
    return Batch(0, [Put(0, b"%s%04d" % (name, number), b"v") for number in range(count)])


def is_shed(future):
    answer = future.result() if future.done() else None
    return isinstance(answer, Refused) and answer.code == Code.OVERLOADED and answer.definite


async def leader_with_lease(world):
    leader = await world.leader()
    leader.environment.keyspace_settings = KeyspaceSettings(default=Settings(1, 60_000, MIB))
    assert (await leader.mutate(GrantLease(0, 7, 60_000))).results == [60_000]
    return leader


@simulated
async def test_concurrent_batches_get_an_entry_each_and_the_excess_is_shed():
    async with World(nodes=1) as world:
        leader = await world.leader()
        first, one = leader.replica.raw.last_index, batch()
        writes = [leader.mutate(one) for _ in range(30)]
        shed = sum(map(is_shed, writes))
        assert 30 - shed == WINDOW_FIRST // 1_000 + 1
        await asyncio.gather(*writes)
        assert leader.replica.raw.last_index - first == 30 - shed
        metrics, keyspace = leader.environment.metrics, leader.replica.state.descriptor.keyspace
        assert metrics.keyspace_cost[keyspace] >= 1_000 * (30 - shed)
        assert metrics.keyspace_shed[keyspace] >= 900 * shed
        assert leader.environment.memory.writes.used == 0


@simulated
async def test_a_lease_renewal_passes_the_writes_that_wait_for_the_log():
    async with World(nodes=3) as world:
        leader = await leader_with_lease(world)
        answered = []

        def send(name, operation):
            future = leader.mutate(operation)
            future.add_done_callback(lambda _: answered.append(name))
            return future

        writes = [send(number, batch()) for number in range(12)]
        writes += [send("put", Put(0, b"k0000", b"last")), send("renewal", RenewLease(0, 7))]
        assert all(isinstance(one, Results) for one in await asyncio.gather(*writes))
        assert answered.index("renewal") == PROPOSED_COST_MAX // 1_000 + 1
        assert [name for name in answered if name != "renewal"] == [*range(12), "put"]
        assert leader.replica.state.get(b"k0000").value == b"last"


@simulated
async def test_a_frame_of_several_batches_must_be_divided():
    async with World(nodes=1) as world:
        leader = await world.leader()
        refused = await leader.mutate(batch(), batch(), batch())
        assert (refused.code, refused.definite) == (Code.TOO_LARGE, True)
        assert leader.replica.state.get(b"k0000") is None


@simulated
async def test_a_range_is_weighed_by_the_keys_that_it_holds():
    async with World(nodes=1) as world:
        leader = await world.leader()
        for name in (b"a", b"b", b"c"):
            await leader.mutate(batch(name))
        assert isinstance(await leader.mutate(*[DeleteRange(0, b"x", b"y")] * 100), Results)
        deletes = [DeleteRange(0, name, name + b"~") for name in (b"a", b"b", b"c")]
        assert (await leader.mutate(*deletes)).code == Code.TOO_LARGE
        first = leader.replica.raw.last_index
        await asyncio.gather(*map(leader.mutate, deletes))
        assert leader.replica.raw.last_index - first == 3 * 1_000 // ENTRY_OPERATIONS_MAX + 1


@simulated
async def test_a_flood_of_large_ranges_is_weighed_cheaply_and_makes_no_frame_too_large(monkeypatch):
    async with World(nodes=1) as world:
        leader = await world.leader()
        for name in (b"a", b"b", b"c"):
            await leader.mutate(batch(name))
        store, probed = leader.environment.state_store, []
        live_keys = store.live_keys
        monkeypatch.setattr(store, "live_keys", lambda *at, limit: probed.append(limit) or live_keys(*at, limit=limit))
        flood = [leader.mutate(Txn(0, [], [Scan(0, b"a", b"c")], [])) for _ in range(200)]
        assert sum(limit > SHORT_PROBE_KEYS for limit in probed) == LONG_PROBES_AT_ONCE + 1
        deletes = [DeleteRange(0, name, name + b"0200") for name in (b"a", b"b", b"c")]
        assert is_shed(leader.mutate(*deletes))
        await asyncio.gather(*flood)
        await asyncio.sleep(0.1)
        assert [one.deleted for one in (await leader.mutate(*deletes)).results] == [200] * 3


@simulated
async def test_each_lane_has_its_allowance_beside_a_full_window(monkeypatch):
    monkeypatch.setattr(backlog_module, "ALLOWANCES", (*ALLOWANCES[:RENEWAL], 300, ALLOWANCES[-1]))
    async with World(nodes=1) as world:
        leader = await leader_with_lease(world)
        leader.replica.proposals.backlog.admission.window = 1_000
        bulk = [leader.mutate(batch()) for _ in range(2)]
        assert list(map(is_shed, bulk)) == [False, True]
        small = [leader.put(b"small", b"v") for _ in range(100)]
        assert sum(map(is_shed, small)) == 100 - ALLOWANCES[SMALL]
        assert is_shed(leader.mutate(RenewLease(0, 7), *[Put(0, b"smuggled", b"v")] * 20))
        renewals = [leader.mutate(*[RenewLease(0, 7)] * 100) for _ in range(4)]
        assert list(map(is_shed, renewals)) == [False, False, False, True]
        for step in (Forget(0, b"k", bytes(16)), DeleteLeased(0, b"k", 7, 1)):  # only nodes send these
            frame = Mutate(1, SHARD, 1, 1_000, b"", 0, 0, msgspec.Raw(encode([step])))
            assert overloaded(leader.replica, frame) is None
            assert leader.replica.stage_write(frame, [step], lambda answer: None) is not None
        assert (await renewals[0]).results == [60_000] * 100


@simulated
async def test_bulk_writes_stop_before_the_memory_table_is_full_and_renewals_never_do():
    async with World(nodes=1) as world:
        leader = await leader_with_lease(world)
        await leader.put(b"large", bytes(MIB))
        used = leader.environment.state_store.table_bytes
        leader.environment.memory.table_bytes_max = used + 10_000
        assert is_shed(leader.mutate(batch()))
        assert isinstance(await leader.put(b"k", b"v"), Results)
        leader.environment.memory.table_bytes_max = used // 2  # as if a delete had overshot
        shed = [is_shed(leader.put(b"k", bytes(4_000))) for _ in range(40)]
        assert (any(shed[:10]), shed[-1]) == (False, True)
        assert (await leader.mutate(RenewLease(0, 7))).results == [60_000]


@pytest.mark.parametrize("apply_ms", [10, 300])
@simulated
async def test_a_shard_rests_after_a_slow_operation_that_reads_many_keys(monkeypatch, apply_ms):
    def heavy():
        return Txn(0, [], [*[Scan(0, b"k", b"l", 1_000)] * 20, Put(0, b"z", b"v")], [])

    def slowly(state, *arguments):
        lost_ms.append(apply_ms)
        return apply_entry(state, *arguments)

    async with World(nodes=1) as world:
        leader = await world.leader()
        await leader.mutate(batch())
        clock, lost_ms, apply_entry = type(leader.environment.clock), [], ShardState.apply_entry
        boot_ms = clock.boot_ms
        monkeypatch.setattr(clock, "boot_ms", lambda own: boot_ms(own) + sum(lost_ms))
        with monkeypatch.context() as patch:
            patch.setattr(ShardState, "apply_entry", slowly)
            assert isinstance(await leader.mutate(heavy()), Results)
        await asyncio.sleep(0.4)
        assert is_shed(leader.mutate(heavy())) == (apply_ms > backlog_module.SLOW_APPLY_MS)
        assert isinstance(await leader.mutate(batch()), Results)
        await asyncio.sleep(0.25)
        assert isinstance(await leader.mutate(heavy()), Results)


@simulated
async def test_a_shard_without_a_quorum_takes_no_room_from_others():
    async with World() as world:
        leader = await world.leader()
        world.isolate(leader)
        write = leader.mutate(batch())
        assert leader.environment.memory.writes.used >= 1_000
        await world.until(lambda: not leader.replica.is_leader)
        await asyncio.sleep(0.1)
        assert leader.replica.proposals.backlog.cost >= 1_000
        assert leader.environment.memory.writes.used == 0
        await write


def test_a_keyspace_of_many_shards_leaves_room_on_the_node():
    node = Pool(NODE_WINDOW)

    def fill(keyspace):
        before = node.used
        for _ in range(200):
            backlog = Backlog(node)
            backlog.count_towards(keyspace)
            if backlog.admits(BULK):
                backlog.add(BULK, 1_024, 0)
        assert backlog.admits(SMALL)
        assert backlog.admits(RENEWAL)
        return node.used - before

    assert [fill(keyspace) for keyspace in (1, 2, 3)] == [NODE_WINDOW // 2, NODE_WINDOW // 4, NODE_WINDOW // 8]


@pytest.mark.parametrize(
    ("operations", "code"),
    [
        ([Cas(0, b"k", None, 1)], None),
        ([Batch(0, [Delete(0, b"k"), Cas(0, b"other", None, 0)])], None),
        ([Batch(0, [Delete(0, b"k"), Put(0, b"other", b"v")])], Code.DISK_FULL),
        ([Delete(0, b"k"), Put(0, b"other", b"v")], Code.TOO_LARGE),
    ],
)
@simulated
async def test_a_full_disk_refuses_only_what_adds_data(operations, code):
    async with World(nodes=1) as world:
        leader = await world.leader()
        await leader.put(b"k", b"v")
        leader.environment.disk_full = True
        assert getattr(await leader.mutate(*operations), "code", None) == code
        assert (leader.replica.state.get(b"k") is None) == (code is None)


@simulated
async def test_other_work_runs_between_two_large_entries(monkeypatch):
    async with World() as world:
        leader = await world.leader()
        follower, loop = world.others(leader)[0], asyncio.get_running_loop()
        applied, iterations, apply_entry = [], [0], ShardState.apply_entry

        def count_iterations():
            iterations[0] += 1
            if iterations[0] % 20:
                loop.call_soon(count_iterations)

        def recording(state, *arguments):
            if state is follower.replica.state:
                applied.append(iterations[0])
                if not iterations[0] % 20:
                    loop.call_soon(count_iterations)
            return apply_entry(state, *arguments)

        monkeypatch.setattr(ShardState, "apply_entry", recording)
        monkeypatch.setattr(follower.environment.long_work, "perf", lambda: 0.004 * len(applied))
        monkeypatch.setattr(follower.environment.clock, "perf", lambda: 0.004 * len(applied))
        await asyncio.gather(*[leader.mutate(batch(b"a long prefix/")) for _ in range(8)])
        await world.until(lambda: len(applied) == 8)
        assert min(later - earlier for earlier, later in pairwise(applied[1:])) > 1
