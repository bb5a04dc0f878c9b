"""A merge source that damage has stopped on one node, before it could replay a split."""

from kvstore.base.errors import DamagedRecord
from kvstore.server.multiraft.damage.repair import Repairs
from kvstore.server.state.shard import ShardState
from tests.server.replica.halves import halves
from tests.server.replica.splits import CHILD, check_ranges, covers_all, leader_of, replica_of, shards_of, split_at
from tests.server.replica.world import SHARD, World, simulated

GRANDCHILD = CHILD + 1


@simulated
async def test_the_target_and_the_unborn_child_are_both_restored(monkeypatch):
    async with World(flush_interval_ms=600_000) as world:
        leader, mergers = await halves(world)
        sick = world.others(leader)[0]
        assert sick.multiraft.flusher.begin()
        await world.until(lambda: CHILD in sick.states.shards())
        await split_at(leader, b"t", GRANDCHILD, shard=CHILD)
        await world.until(lambda: (child := replica_of(sick, GRANDCHILD)) is not None and not child.starting)
        await sick.crash()

        def damaged(state, *arguments, apply_split=ShardState.apply_split):
            if state._store is sick.states:
                raise DamagedRecord("for the test")
            return apply_split(state, *arguments)

        def rebuild_too_late(repairs, replica, rebuild=Repairs.rebuild):
            if replica.group != CHILD:
                rebuild(repairs, replica)

        monkeypatch.setattr(ShardState, "apply_split", damaged)
        monkeypatch.setattr(Repairs, "rebuild", rebuild_too_late)
        await sick.boot()
        await world.until(lambda: replica_of(sick, CHILD).failed and leader_of(world, CHILD))
        assert GRANDCHILD in sick.multiraft.lifecycle.split_apply.awaiting_replay
        await mergers.merge(SHARD, CHILD)
        await world.until(lambda: covers_all(sick) and CHILD not in sick.multiraft.core.replicas, seconds=120)
        assert [group for group, _, _ in shards_of(sick)] == [SHARD, GRANDCHILD]
        check_ranges(world)
