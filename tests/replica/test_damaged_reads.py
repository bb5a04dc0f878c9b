"""Requests that are with a replica when it meets damage end at once, so that their callers can go elsewhere."""

import asyncio

from kvstore.base.errors import Code, DamagedRecord
from kvstore.base.limits import LOCK_WAIT_MS
from kvstore.operations import DeleteRange, Put
from kvstore.state.shard import ShardState
from kvstore.wire.stream import Refused
from tests.replica.test_lock_waits import commit, lock, send
from tests.replica.world import World, simulated


def damaged(*_, **__):
    raise DamagedRecord("a record is missing")


@simulated
async def test_reads_that_waited_for_a_lock_are_all_refused(monkeypatch):
    async with World() as world:
        leader = await world.leader()
        replica = leader.replica
        await lock(leader, 5)
        waiting = [leader.get(b"k"), leader.get(b"k"), send(leader, Put(0, b"k", b"later"))]
        await asyncio.sleep(LOCK_WAIT_MS / 4_000)
        assert len(replica.lock_waits.waiters) == len(waiting)
        monkeypatch.setattr(ShardState, "read", damaged)
        await commit(leader, 5)
        assert replica.corrupt
        assert [(one.result().code, one.result().definite) for one in waiting] == [(Code.UNAVAILABLE, True)] * 3


@simulated
async def test_a_range_delete_that_meets_damage_before_it_is_proposed_is_refused_definitely(monkeypatch):
    async with World() as world:
        leader = await world.leader()
        replica = leader.replica
        monkeypatch.setattr(leader.environment.state_store, "live_keys", damaged)
        answer = send(leader, DeleteRange(0, b"a", b"z")).result()
        assert isinstance(answer, Refused)
        assert (answer.code, answer.definite, replica.corrupt) == (Code.UNAVAILABLE, True, True)
