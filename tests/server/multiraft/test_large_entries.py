"""A large entry is applied in steps, of which only the last changes the shard. Gets of other keys pass it."""

import asyncio
import itertools

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import MIB, SLICE_SECONDS
from kvstore.operations import Batch, Compare, Delete, DeleteRange, Get, Incr, Put, Scan, Txn
from kvstore.operations.etcd import NestedTxn, PutAll, Remove, Update
from kvstore.operations.leases import GrantLease, RenewLease, RevokeLease
from kvstore.operations.traits import named_keys
from kvstore.server.replica.admission import DELAY_MS
from kvstore.server.replica.environment import KeyspaceSettings
from kvstore.server.replica.proposals import ProposedEntry
from kvstore.server.replica.requests import WriteRequest
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.history import Settings
from kvstore.storage.state import lookup
from kvstore.storage.state import store as store_module
from kvstore.wire.stream import HANDED_BACK, Gets, Results
from tests.server.multiraft.reads import read
from tests.server.replica.world import World, simulated

KEYS = [b"a long prefix/%04d" % number for number in range(1_000)]


def batch(value):
    return Batch(0, [Put(0, key, value) for key in KEYS])


def slow_down(node, monkeypatch):
    """Each reading of the scheduler's clock takes a slice's time."""
    monkeypatch.setattr(node.environment.long_work, "perf", itertools.count(1e6, SLICE_SECONDS * 1.01).__next__)


async def flush(world, node):
    store = node.environment.state_store
    node.environment.flush_wanted = True
    await world.until(lambda: not store.table_commands and not node.multiraft.flusher.in_flight)


async def cold_leader(world):
    leader = await world.leader()
    leader.environment.keyspace_settings = KeyspaceSettings(default=Settings(1, 60_000, 8 * MIB))
    await leader.mutate(batch(b"old"), Put(0, b"other", b"v"))
    await flush(world, leader)
    return leader


async def hold_back(leader, monkeypatch, *operations):
    """Commit a large entry, but give it no slice. Returns its write, and a function that lets it continue."""
    work, steps = leader.environment.long_work.apply, []
    monkeypatch.setattr(work, "exhausted", True)
    monkeypatch.setattr(work, "call", lambda keyspace, step, first: steps.append(step))
    write = leader.mutate(batch(b"new"), *operations)
    while not steps:  # noqa: ASYNC110
        await asyncio.sleep(0.001)

    def resume():
        monkeypatch.undo()
        steps.pop()()

    return write, resume


def gets(node, *keys):
    future = asyncio.get_running_loop().create_future()
    node.multiraft.core.gets.add(Gets(1, node.replica.state.descriptor.keyspace, list(keys)), future.set_result)
    node.multiraft.begin_reads_soon()
    return future


@simulated
async def test_no_step_reads_many_records_and_none_but_the_last_is_visible(monkeypatch):
    async with World(nodes=1) as world:
        leader = await cold_leader(world)
        replica, store, lookups = leader.replica, leader.environment.state_store, [0]
        decode, index, cached = lookup.decode_data, replica.state.applied_index, store.cached_bytes
        monkeypatch.setattr(lookup, "decode_data", lambda *found: lookups.append(lookups.pop() + 1) or decode(*found))
        slow_down(leader, monkeypatch)
        write = leader.mutate(batch(b"new"))
        while not write.done():
            if replica.apply_queue.loading is not None:
                assert (store.table_commands, replica.state.applied_index) == (0, index)
            lookups.append(0)
            await asyncio.sleep(0 if replica.apply_queue.entries else 0.001)
        assert sum(lookups) == len(KEYS)
        assert max(lookups) < len(KEYS) / 3
        assert {replica.state.get(key).value for key in KEYS} == {b"new"}
        assert (replica.apply_queue.loading, store.cached_bytes) == (None, cached)


@simulated
async def test_a_flush_and_a_write_between_two_steps_leave_no_stale_record(monkeypatch):
    async with World(nodes=1) as world:
        leader = await cold_leader(world)
        state, store = leader.replica.state, leader.environment.state_store
        steps = store.preload([state.descriptor.start + key for key in KEYS])
        next(steps)
        await leader.mutate(Put(0, KEYS[0], b"new"), Delete(0, KEYS[-1]))
        next(steps)
        await flush(world, leader)
        assert list(steps)
        assert (state.get(KEYS[0]).value, state.get(KEYS[1]).value, state.get(KEYS[-1])) == (b"new", b"old", None)


@simulated
async def test_loading_is_bounded_and_leaves_damage_to_the_write(monkeypatch):
    async with World(nodes=1) as world:
        leader = await cold_leader(world)
        store, keys = leader.environment.state_store, [leader.replica.state.descriptor.start + key for key in KEYS]
        store.limit_memory(cache_bytes=40_000)
        list(store.preload(keys))
        assert 0 < store.cached_bytes < 40_000 / store_module.PRELOAD_SHARE + 1_000

        def damaged(key, raw):
            raise DamagedRecord("for the test")

        monkeypatch.setattr(lookup, "decode_data", damaged)
        assert list(store.preload(keys)) == []
        await leader.mutate(batch(b"new"))
        assert leader.replica.has_damage and leader.replica.state.get(KEYS[0]).version == 1


@simulated
async def test_overdue_entries_need_no_slice_and_so_hold_up_no_renewal(monkeypatch):
    """An overloaded node has few slices. If its leaders applied only in those, their queues would outlast leases."""
    async with World() as world:
        leader = await cold_leader(world)
        await leader.mutate(GrantLease(0, 7, 60_000))
        write, _ = await hold_back(leader, monkeypatch)
        waiting = [write, leader.mutate(batch(b"newer")), leader.mutate(RenewLease(0, 7))]
        await asyncio.sleep(0.5 * DELAY_MS / 1_000)
        assert not any(one.done() for one in waiting)
        await asyncio.sleep(DELAY_MS / 1_000)
        waiting.append(leader.mutate(RenewLease(0, 7)))
        await asyncio.wait(waiting, timeout=0.1)
        assert all(one.done() for one in waiting)
        assert waiting[-1].result().results == [60_000]
        assert (await leader.get(KEYS[-1])).results[0].value == b"newer"


@simulated
async def test_only_gets_of_other_keys_pass_a_committed_entry(monkeypatch):
    async with World() as world:
        leader = await cold_leader(world)
        await leader.get(b"other")  # collects the support that Gets frames need
        write, resume = await hold_back(leader, monkeypatch)
        waiting = [
            leader.get(KEYS[0]),
            read(leader, Get(0, b"other"), Get(0, KEYS[0])),
            read(leader, Scan(0, b"o", b"p")),
        ]
        assert (await leader.get(b"other")).results[0].value == b"v"
        other, written = (await gets(leader, b"other", KEYS[0])).results
        assert (other.value, written) == (b"v", HANDED_BACK)
        assert not any(one.done() for one in (write, *waiting))
        resume()
        assert (await waiting[0]).results[0].value == (await waiting[1]).results[1].value == b"new"
        assert isinstance(await write, Results)


@simulated
async def test_no_get_passes_an_entry_that_may_change_keys_that_it_does_not_name(monkeypatch):
    async with World() as world:
        leader = await cold_leader(world)
        await leader.get(b"other")
        _, resume = await hold_back(leader, monkeypatch, DeleteRange(0, b"o", b"p"))
        get = leader.get(b"other")
        assert (await gets(leader, b"other")).results == [HANDED_BACK]
        await asyncio.sleep(0.1)
        assert not get.done()
        resume()
        assert (await get).results == [None]


@simulated
async def test_no_get_passes_an_entry_of_another_leader(monkeypatch):
    async with World() as world:
        old = await cold_leader(world)
        new = world.others(old)[0]
        monkeypatch.setattr(new.environment.long_work.apply, "exhausted", True)
        monkeypatch.setattr(new.environment.long_work.apply, "call", lambda *_, first: None)
        await old.mutate(batch(b"new"), Put(0, b"other", b"new"))
        old.replica.raw.transfer_leader(new.replica.replica_id)
        old.multiraft.mark(old.replica)
        await world.until(lambda: new.replica.is_leader)
        get = new.get(b"other")
        await asyncio.sleep(0.2)
        assert new.replica.reads.confirmed
        assert not get.done()


def test_maintenance_may_change_any_key():
    write = DecodedWrite(Maintain.of(1, []), [])
    request = WriteRequest(frame_id=0, reply=None, deadline_ms=0, write=write, operations=0, bytes=0)
    assert ProposedEntry(1, 1, 0, [request], 0.0).keys is None


@pytest.mark.parametrize(
    ("operations", "keys", "are_all"),
    [
        ([Put(0, b"a", b""), Incr(0, b"b", 1)], b"ab", True),
        (
            [Batch(0, [Delete(0, b"a")]), Txn(0, [Compare(b"b", "version", "==", 0)], [], [Put(0, b"c", b"")])],
            b"abc",
            True,
        ),
        ([Txn(0, [], [Put(0, b"a", b""), DeleteRange(0, b"x", b"y")])], b"a", False),
        ([NestedTxn(0, [], [NestedTxn(0, [], [Update(b"a", b"")])])], b"a", True),
        ([NestedTxn(0, [], [NestedTxn(0, [], [], [Remove(b"a", b"b")])])], b"", False),
        ([PutAll(0, [b"b", b"a"], [b"", b""]), Put(0, b"c", b"")], b"bac", True),
        ([Put(0, b"a", b""), RevokeLease(0, 7)], b"a", False),
    ],
)
def test_the_keys_that_operations_name(operations, keys, are_all):
    named, complete = named_keys(operations)
    assert (b"".join(named), complete) == (keys, are_all)
