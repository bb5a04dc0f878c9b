"""Requests pending at a replica that detects damage fail at once, so that clients can retry elsewhere."""

import asyncio

import pytest

from kvstore.base.errors import Code, DamagedRecord
from kvstore.base.limits import LOCK_WAIT_MS
from kvstore.operations import DeleteRange, Put, ReadChanges
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Configure
from kvstore.server.state.shard import ShardState
from kvstore.storage.keys import DATA
from kvstore.storage.planes import block_key
from kvstore.wire.stream import Refused
from tests.server.multiraft.upkeep import flush
from tests.server.replica.locks import commit, lock, send
from tests.server.replica.world import SHARD, World, simulated
from tests.storage.damage import set_stored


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
        assert replica.has_damage and not replica.failed
        assert [(one.result().code, one.result().definite) for one in waiting[:2]] == [(Code.UNAVAILABLE, True)] * 2


@simulated
async def test_a_range_delete_that_meets_damage_before_it_is_proposed_is_refused_definitely(monkeypatch):
    async with World() as world:
        leader = await world.leader()
        replica = leader.replica
        monkeypatch.setattr(leader.environment.state_store, "live_keys", damaged)
        answer = send(leader, DeleteRange(0, b"a", b"z")).result()
        assert isinstance(answer, Refused)
        assert (answer.code, answer.definite, replica.has_damage) == (Code.UNAVAILABLE, True, True)


@simulated
async def test_a_history_block_that_vanished_is_not_replayed_as_a_gap():
    async with World() as world:
        leader = await world.leader()
        state = leader.replica.state
        leader.replica.maintainer.stage(state, Configure(Settings(1, history_ms=600_000, history_bytes=1 << 20)))
        await send(leader, Put(0, b"first", b""))
        revisions = [(await leader.put(b"k", b"%d" % number)).results[0] for number in range(3)]
        await flush(world, leader)
        read = [ReadChanges(0, b"", [(b"", revisions[0] - 1)], b"")]
        assert [change.revision for change in state.read(1, read)[0].deltas[0].changes] == revisions
        set_stored(leader.disk.state_env, DATA + block_key(SHARD, revisions[1]), None)
        with pytest.raises(DamagedRecord):
            state.read(1, read)
