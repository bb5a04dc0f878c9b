"""A replica that missed its own removal is collected even if no member can notify it; one that is only cut off stays.

Tests `gone` with a table and the collector with stub replicas. With simulated nodes, one node is cut off from all its
peers and can reach only the placement driver.
"""

import asyncio
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.base.ids import META_SHARD
from kvstore.base.shards import ShardDescriptor
from kvstore.server.placement import replica_gc as left_behind
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.ranges import Ranges
from kvstore.server.placement.replica_gc import AGAIN_SECONDS, LEADERLESS_SECONDS, Orphan, ReplicaCollector, gone
from kvstore.server.placement.reports import Answer, unpack_node
from kvstore.server.placement.service import PlacementService
from tests.server.placement.fake_driver import Leaders
from tests.server.placement.services import FakeGossip, leader_of
from tests.server.replica.world import SHARD, SimNode, World, simulated


@pytest.mark.parametrize(
    ("why", "known", "expected"),
    [
        ("removed since", {"voters": ("a", "b"), "conf": 6}, True),
        ("cut off, and still a member", {"voters": ("a", "b", "n"), "conf": 6}, False),
        ("a learner now", {"voters": ("a", "b"), "learners": ("n",), "conf": 6}, False),
        ("what is known is from before it was added", {"voters": ("a", "b"), "conf": 4}, False),
        ("what is known is as old as what it knows", {"voters": ("a", "b"), "conf": 5}, False),
        ("what is known is from before a split that it knows", {"voters": ("a", "b"), "conf": 6, "version": 1}, False),
        ("split since", {"voters": ("a", "b"), "conf": 6, "version": 3}, True),
    ],
)
def test_replicas_that_are_collected(why: str, known: dict[str, Any], expected: bool) -> None:
    shard = ShardView(**{"id": 7, "keyspace": 1, "version": 2} | known)
    found = gone("n", [Orphan(7, 1_003, 2, 5, b"a"), Orphan(8, 1_004, 1, 1, b"b")], {7: shard}, Ranges({}))
    assert found == ([(7, 1_003)] if expected else []), why


def test_a_replica_of_a_merged_shard_is_collected() -> None:
    whole = ShardView(id=6, keyspace=1, version=9, conf=1, voters=("a", "b"), start=b"a", end=b"m")
    ranges = Ranges({6: whole})
    ranges.add(whole)
    orphans = [Orphan(7, 1, 8, 5, b"c"), Orphan(8, 1, 9, 5, b"d"), Orphan(9, 1, 8, 5, b"m"), Orphan(6, 1, 8, 1, b"a")]
    assert gone("n", orphans, {6: whole}, ranges) == [(7, 1)]
    assert gone("b", orphans, {6: whole}, ranges) == [], "the whole's replica there takes it in"


@dataclass
class Fake:
    """A stub with the fields of Replica that the collector reads."""

    hears: bool = False
    asleep: bool = False
    replica_id: int = 3
    failed: str = ""
    installing: bool = False
    removed: bool = False
    barred: bool = False
    peers_gone: bool = False
    state: Any = field(default_factory=lambda: SimpleNamespace(descriptor=ShardDescriptor(7, 1, b"a", b"b", 2, 5, ())))

    @property
    def raw(self) -> Any:
        return SimpleNamespace(asleep=self.asleep, hears_leader=self.hears, barred=self.barred)


@pytest.mark.parametrize(
    "replica",
    [
        Fake(hears=True), Fake(asleep=True), Fake(installing=True), Fake(removed=True),
    ],
)  # fmt: skip
def test_replicas_that_are_never_reported(replica: Fake) -> None:
    watch = ReplicaCollector({7: replica})  # type: ignore[dict-item]
    assert all(watch.look(float(now)) == () for now in range(0, 1_000, 5))


@pytest.mark.parametrize("replica", [Fake(failed="broken"), Fake(failed="broken", hears=True, asleep=True)])
def test_one_that_was_stopped_is_named_and_goes_once_it_was_removed(replica: Fake) -> None:
    """A stopped replica counts as leaderless, whatever its last state.

    Otherwise its node would keep the replica and its range after it was replaced elsewhere.
    """
    watch = ReplicaCollector({7: replica})  # type: ignore[dict-item]
    reported = [watch.look(float(now)) for now in range(0, int(LEADERLESS_SECONDS) + 5, 5)]
    assert not any(reported[:-1])
    (orphan,) = reported[-1]
    shard = ShardView(id=7, keyspace=1, version=2, conf=6, voters=("a", "b"), leader="a")
    assert gone("n", [orphan], {7: shard}, Ranges({})) == [(7, 3)]
    for known in (replace(shard, conf=5), replace(shard, voters=("a", "n"))):
        assert gone("n", [orphan], {7: known}, Ranges({})) == []


def test_one_without_a_state_is_named_and_goes_where_its_shard_is_led_without_it() -> None:
    watch = ReplicaCollector({7: Fake(state=None)})  # type: ignore[dict-item]
    reported = [watch.look(float(now)) for now in range(0, int(LEADERLESS_SECONDS) + 5, 5)]
    (orphan,) = reported[-1]
    assert orphan == Orphan(7, 3, 0, 0, b"")
    shard = ShardView(id=7, keyspace=1, version=2, conf=4, voters=("a", "b"), leader="a")
    assert gone("n", [orphan], {7: shard}, Ranges({})) == [(7, 3)]
    for known in (replace(shard, leader=None), replace(shard, voters=("a", "n")), replace(shard, learners=("n",))):
        assert gone("n", [orphan], {7: known}, Ranges({})) == []


@pytest.mark.parametrize(("replica", "seconds"), [(Fake(barred=True), 15), (Fake(barred=True, state=None), 300)])
def test_one_that_has_lost_log_records_is_named_soon(replica: Fake, seconds: int) -> None:
    """Such a replica never requests votes, so no member notifies it of its removal.

    While it remains, the child of a split that it lost cannot be created on this node. With the normal delay, that
    shard would be one replica short for five minutes.
    """
    watch = ReplicaCollector({7: replica})  # type: ignore[dict-item]
    assert next(now for now in range(0, 1_000, 5) if watch.look(float(now))) == seconds


@simulated
async def test_one_whose_peers_are_gone_is_named_soon() -> None:
    """The replica was removed while it was down, and its shard was then merged into an adjacent one.

    Every peer that it asks for a vote replies that it has no such replica. With the normal delay, it would keep its
    range on this node for five minutes.
    """
    async with World() as world:
        leader = await world.leader()
        away = world.others(leader)[0]
        world.isolate(away)
        await world.until(lambda: not away.replica.raw.hears_leader)
        watch = ReplicaCollector(away.multiraft.core.replicas)
        away.multiraft.on_removed(leader.node, SHARD, leader.replica.replica_id)
        assert not away.replica.removed
        named = {now: [one.shard for one in watch.look(float(now))] for now in range(0, 20, 5)}
        assert named == {0: [], 5: [], 10: [], 15: [SHARD]}


def test_when_a_leaderless_replica_is_reported() -> None:
    replica = Fake()
    watch = ReplicaCollector({7: replica, 8: Fake(hears=True)})  # type: ignore[dict-item]
    named = [now for now in range(0, 500, 5) if watch.look(float(now)) == (Orphan(7, 3, 2, 5, b"a"),)]
    assert named == list(range(int(LEADERLESS_SECONDS), 500, int(AGAIN_SECONDS)))
    replica.hears = True
    assert watch.look(600.0) == ()
    replica.hears = False
    assert watch.look(700.0) == ()  # the timer restarts here
    assert watch.look(699.0 + LEADERLESS_SECONDS) == ()
    replica.replica_id = 4  # a different replica, so the timer restarts
    assert watch.look(705.0 + LEADERLESS_SECONDS) == ()


@pytest.mark.parametrize("stopped", [False, True])
def test_a_replica_that_missed_its_removal_asks_and_is_deleted(stopped: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    _asks_and_goes(monkeypatch, stopped=stopped)


@simulated
async def _asks_and_goes(monkeypatch: pytest.MonkeyPatch, *, stopped: bool) -> None:
    monkeypatch.setattr(left_behind, "LEADERLESS_SECONDS", 8.0)
    monkeypatch.setattr(left_behind, "AGAIN_SECONDS", 2.0)
    async with World(flush_interval_ms=500) as world:
        driver_node = await leader_of(world)
        away = next(node for node in world.nodes.values() if node is not driver_node)
        placement_services: dict[str, PlacementService] = {}

        class Way:
            """Delivers reports directly: they use HTTP, which cutting the peer connections does not affect."""

            async def send(self, report: str) -> Answer:
                return placement_services[driver_node.name].on_report(unpack_node(report))

        for node in world.nodes.values():
            placement_services[node.name] = PlacementService(
                node.multiraft, node.environment, Leaders("abc"), gossip=FakeGossip(world),
                space=lambda: (50 << 30, 100 << 30), send=Way().send,
            )  # fmt: skip
        await placement_services[driver_node.name].round(None)
        tasks = [
            asyncio.get_running_loop().create_task(placement_service.report())
            for placement_service in placement_services.values()
        ]
        if stopped:
            away.multiraft.core.replicas[SHARD].fail("for a reason that no leader can mend")
            away.multiraft.core.replicas[META_SHARD].fail("the same")
        else:
            world.isolate(away)
        others = world.others(away)
        leader = await world.leader(among=others)
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20).remove(away.node)
        await world.until(lambda: _knows(placement_services[driver_node.name], away))
        assert not away.multiraft.core.replicas[SHARD].removed
        await world.until(lambda: SHARD not in away.multiraft.core.replicas, seconds=60.0)
        assert away.multiraft.core.tombstones[SHARD]
        kept = away.multiraft.core.replicas[META_SHARD]  # cut off for just as long, but not removed
        assert kept.failed or not kept.raw.hears_leader
        await asyncio.sleep(20.0)
        assert away.multiraft.core.replicas[META_SHARD] is kept
        assert not kept.removed
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await placement_services[driver_node.name].close()


def _knows(placement_service: PlacementService, away: SimNode) -> bool:
    known = placement_service.driver.view.shards.get(SHARD)
    return known is not None and away.node not in known.nodes
