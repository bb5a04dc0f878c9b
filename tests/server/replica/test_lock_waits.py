"""Requests that meet a lock wait at the replica: briefly, fairly, and without running anything twice."""

import asyncio

import msgspec
import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import LOCK_WAIT_MS
from kvstore.operations import Get, Incr, Put
from kvstore.operations.two_phase import Attempt, Prepare, Prepared, Resolve
from kvstore.server.config.node import ReadMode
from kvstore.server.multiraft import flush
from kvstore.server.replica import replica
from kvstore.server.state.locks import LOCKED
from tests.server.replica.locks import attempt, commit, lock, send
from tests.server.replica.world import SHARD, World, simulated


@pytest.mark.parametrize("mode", list(ReadMode))
@simulated
async def test_reads_wait_for_the_commit(mode: ReadMode) -> None:
    async with World(read_mode=mode) as world:
        leader = await world.leader()
        follower = world.others(leader)[0]
        await lock(leader, 5)
        await follower.get(b"other", max_staleness_ms=5_000)
        reads = [leader.get(b"k"), follower.get(b"k", max_staleness_ms=5_000)]
        await asyncio.sleep(0.3)
        assert not any(read.done() for read in reads)
        await commit(leader, 5)
        assert [(await read).results[0].value for read in reads] == [b"10", b"10"]


@simulated
async def test_only_the_blocked_operations_of_a_frame_run_again() -> None:
    async with World() as world:
        leader = await world.leader()
        await lock(leader, 5)
        mixed = send(leader, Incr(0, b"other", 1), Incr(0, b"k", 1))
        await commit(leader, 5)  # in the same entry
        assert [one.value for one in (await mixed).results] == [b"1", b"11"]
        assert (await leader.get(b"other")).results[0].value == b"1"


@simulated
async def test_waits_are_bounded_and_shorter_if_other_results_are_ready() -> None:
    async with World() as world:
        leader = await world.leader()
        await lock(leader, 5)
        await asyncio.sleep(20)
        waiting = [leader.get(b"k"), leader.put(b"k", b"")]
        mixed = send(leader, Put(0, b"other", b""), Put(0, b"k", b""))
        await asyncio.sleep(0.2)
        assert mixed.result().results == [1, LOCKED]
        assert not any(one.done() for one in waiting)
        await asyncio.sleep(LOCK_WAIT_MS / 1_000)
        assert [one.result().results for one in waiting] == [[LOCKED]] * 2


@simulated
async def test_an_older_attempt_waits_and_a_younger_one_is_refused() -> None:
    async with World() as world:
        leader = await world.leader()
        await lock(leader, 5)
        younger, older, oldest = lock(leader, 6), lock(leader, 4), lock(leader, 3)
        await asyncio.sleep(0.1)
        assert (younger.result().results, older.done(), oldest.done()) == ([LOCKED], False, False)
        await commit(leader, 5)
        await asyncio.sleep(0.1)
        assert isinstance(oldest.result().results[0], Prepared)
        assert older.result().results == [LOCKED]


@simulated
async def test_overlapping_shared_locks_do_not_starve_a_put() -> None:
    async with World() as world:
        leader = await world.leader()
        await lock(leader, 5, Get(0, b"k"))
        put = leader.put(b"k", b"")
        await asyncio.sleep(0.1)
        assert (await lock(leader, 4, Get(0, b"k"))).results == [LOCKED]
        await commit(leader, 5)
        assert (await put).results == [1]


@simulated
async def test_a_new_leader_has_the_locks_and_resolves_them_on_a_full_disk() -> None:
    async with World() as world:
        old = await world.leader()
        await lock(old, 5)
        put = old.put(b"k", b"")
        await asyncio.sleep(0.1)
        old.replica.transfer_away()
        old.multiraft.mark(old.replica)
        leader = await world.leader(among=world.others(old))
        assert put.result().results == [LOCKED]
        assert SHARD in leader.environment.work.unresolved
        leader.environment.disk_full = True
        refused, resolved = lock(leader, 4), commit(leader, 5)
        assert ((await refused).code, len((await resolved).results[0].receipts)) == (Code.DISK_FULL, 1)
        assert (await leader.get(b"k")).results[0].value == b"10"


@simulated
async def test_a_raft_snapshot_carries_locks_pending_writes_and_aborts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 500)
    async with World(flush_interval_ms=100) as world:
        leader = await world.leader()
        late, other = world.others(leader)
        await late.crash()
        await lock(leader, 5)
        await send(leader, Resolve(0, b"", b"", attempt(leader, 6), None))
        for _ in range(40):
            await leader.put(b"other", bytes(100))
        await asyncio.sleep(5)
        await late.boot()
        await world.until(lambda: late.environment.metrics.snapshots_installed == 1)
        assert SHARD in late.environment.work.unresolved
        await asyncio.sleep(1)
        leader.replica.transfer_away(but=[other.replica.replica_id])
        leader.multiraft.mark(leader.replica)
        await world.leader(among=[late])
        assert (await lock(late, 6, Get(0, b"other"))).results[0].code == Code.UNAVAILABLE
        assert (await late.put(b"k", b"")).results == [LOCKED]
        await commit(late, 5)
        assert (await late.get(b"k")).results[0].value == b"10"


@simulated
async def test_outcomes_dated_ahead_cannot_raise_the_floor_above_fresh_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "OUTCOMES_AHEAD_MAX", 5)
    async with World(nodes=1) as world:
        leader = await world.leader()
        sessions = leader.replica.state._sessions
        sessions.limits = msgspec.structs.replace(sessions.limits, answers_max=20)
        for number in range(20):
            ahead = Attempt(bytes([number]) * 16, b"k", 0, leader.router.stamp_ms() + 300_000)
            await send(leader, Prepare(0, b"", b"", ahead, None))
            await send(leader, Resolve(0, b"", b"", ahead, "then"))
        assert sessions.floor < leader.replica.stamp_now()
        assert isinstance((await lock(leader, 99)).results[0], Prepared)


@simulated
async def test_large_waiting_writes_take_from_the_pool() -> None:
    async with World() as world:
        leader = await world.leader()
        pool = leader.multiraft.environment.memory.requests
        pool.total = 1_000_000
        await lock(leader, 5)
        large = [send(leader, Put(0, b"k", bytes(100_000))) for _ in range(8)]
        small = leader.put(b"k", b"")
        await asyncio.sleep(0.3)
        assert 500_000 < pool.used < 510_000
        assert [one.result().results for one in large if one.done()] == [[LOCKED]] * 3
        await commit(leader, 5)
        assert [LOCKED in (await one).results for one in (*large[:5], small)] == [False] * 6
        assert pool.used == 0
