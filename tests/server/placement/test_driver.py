"""The placement driver: what it waits for, what it requests from leaders, and when a step is done.

`Leaders` stands in for the cluster. It executes each request immediately or not at all, and reports as nodes do.
"""

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest

from kvstore.base.errors import Invalid, NotFound, Unavailable
from kvstore.base.shards import ReplicaRole
from kvstore.server.meta.desired_state import DesiredState
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.driver import DECIDING_MAX, SILENT_SECONDS, TURN_SECONDS, WARM_UP_SECONDS, PlacementDriver
from kvstore.server.placement.model.operators import Operator
from kvstore.server.placement.model.view import UNEVEN_SECONDS
from kvstore.server.placement.reports import NodeReport, ShardReport
from tests.server.placement.fake_driver import DriverRig, Leaders


@pytest.fixture
async def placement_services() -> AsyncIterator[list[DriverRig]]:
    made: list[DriverRig] = []
    yield made
    for placement_service in made:
        await placement_service.driver.close()
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("operator-")]


def service_of(placement_services: list[DriverRig], shards: list[str], nodes: str) -> DriverRig:
    placement_services.append(DriverRig(Leaders(*shards), nodes))
    return placement_services[-1]


async def test_it_decides_nothing_before_all_have_reported(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"] * 4, "abcd")
    driver = placement_service.driver
    assert driver.hear(placement_service.leaders.report("a", full=False))  # unknown node: needs a full report
    driver.hear(placement_service.leaders.report("a"))
    for _ in range(3):
        await placement_service.second(reports=False)
    assert placement_service.leaders.asked == []
    for node in "bcd":
        driver.hear(placement_service.leaders.report(node))
    await placement_service.second(reports=False)
    assert placement_service.leaders.asked != []


async def test_a_new_driver_waits_for_a_node_that_could_take_a_replica(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"], "abcd")
    placement_service.dead.add("d")  # gossip has not found it yet
    await placement_service.second()
    assert not placement_service.driver.drain_progress("b")["can_stop"]
    with pytest.raises(Unavailable, match="just started"):
        placement_service.driver.take_off(2, "a", 0)
    for _ in range(3):
        await placement_service.second()
    assert placement_service.driver.take_off(2, "a", 0) == (0, 1)


async def test_it_does_not_wait_forever_for_one_that_is_alive_and_silent(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"] * 4, "abcd")
    for node in "abc":
        placement_service.driver.hear(placement_service.leaders.report(node))
    await placement_service.second(reports=False)
    assert placement_service.leaders.asked == []
    placement_service.now += WARM_UP_SECONDS
    await placement_service.second(reports=False)
    assert placement_service.leaders.asked != []


async def test_one_that_is_alive_and_silent_gets_nothing(placement_services: list[DriverRig]) -> None:
    """A live node whose reports do not arrive, for example because of clock skew, receives nothing.

    It appears to lead no shards, so the driver would keep transferring leaderships to it and lose track of each one.
    """
    placement_service = service_of(placement_services, ["abc"] * 9, "abcd")
    placement_service.mute = "cd"
    await placement_service.seconds(int(WARM_UP_SECONDS) + 5)
    assert set(placement_service.leaders.asked) == {">b"}
    progress = placement_service.driver.drain_progress("d")
    assert (progress["unheard"], progress["done"]) == (["c", "d"], False)
    placement_service.mute = ""
    await placement_service.seconds(5)
    assert {">c", "+d"} <= set(placement_service.leaders.asked)
    placement_service.mute = "b"
    await placement_service.seconds(int(SILENT_SECONDS) + 1)
    placement_service.leaders.asked.clear()
    for number, shard in placement_service.leaders.shards.items():
        placement_service.leaders.shards[number] = msgspec.structs.replace(shard, leader="a", term=9)
    await placement_service.seconds(5)
    assert ">c" in placement_service.leaders.asked
    assert ">b" not in placement_service.leaders.asked


@pytest.mark.parametrize("silent", [False, True])
async def test_a_lost_node_is_replaced(placement_services: list[DriverRig], silent: bool) -> None:
    """Replacement works whether the driver sees the leaders' responses or only their reports."""
    placement_service = service_of(placement_services, ["abc", "bca"], "abcd")
    placement_service.desired = DesiredState(thresholds=Thresholds(dead_after_seconds=20, rebalance=False))
    placement_service.leaders.silent = silent
    await placement_service.seconds(2)
    placement_service.dead.add("c")
    await placement_service.seconds(10)
    assert placement_service.leaders.asked == []
    await placement_service.seconds(20)
    for shard in placement_service.leaders.shards.values():
        assert {place.node for place in shard.descriptor.replicas} == set("abd")
        assert all(place.role == ReplicaRole.VOTER for place in shard.descriptor.replicas)
    assert sorted(placement_service.leaders.asked) == ["+d", "+d", "^d-c", "^d-c"]
    assert {row["state"] for row in placement_service.driver.describe()} == {"done"}
    assert placement_service.driver.describe()[0]["reason"] == "c has been down for too long"


async def test_a_lost_node_may_be_given_up_unless_a_shard_needs_it_back(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc", "abd"], "abcd")
    placement_service.desired = DesiredState(thresholds=Thresholds(dead_after_seconds=20, rebalance=False))
    await placement_service.seconds(2)
    placement_service.dead |= {"c", "d"}
    await placement_service.seconds(10)
    assert not placement_service.driver.may_give_up("c"), "it is only down"
    await placement_service.seconds(20)
    assert placement_service.driver.may_give_up("c")
    placement_service.dead.add("b")
    await placement_service.second()
    assert not placement_service.driver.may_give_up("c"), "its disk may be all that is left of a majority"


async def test_a_lost_node_may_have_an_unreported_shard(placement_services: list[DriverRig]) -> None:
    rig = service_of(placement_services, ["abd"], "abcd")
    rig.driver = PlacementDriver(rig.leaders, now=rig.now, keyspaces=[7])
    rig.desired = DesiredState(thresholds=Thresholds(dead_after_seconds=20, rebalance=False))
    rig.dead.add("c")
    await rig.seconds(60)
    assert rig.driver.ready and rig.driver.view.is_lost("c")
    assert not rig.driver.may_give_up("c")
    progress = rig.driver.drain_progress("c")
    assert (progress["can_stop"], progress["done"], progress["unheard"]) == (False, False, ["c"])
    assert rig.driver.drain_progress("a")["can_stop"]


async def test_a_drain_shows_how_far_it_is(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"] * 4, "abcd")
    placement_service.desired = DesiredState(draining={"a": "a"}, thresholds=Thresholds(rebalance=False))
    await placement_service.second()
    progress = placement_service.driver.drain_progress("a")
    assert (progress["replicas"], progress["done"], progress["draining"]) == (4, False, True)
    await placement_service.seconds(12)
    progress = placement_service.driver.drain_progress("a")
    assert (progress["replicas"], progress["leaders"], progress["done"]) == (0, 0, True)
    assert all(shard.leader != "a" for shard in placement_service.leaders.shards.values())


async def test_a_drain_reports_how_long_it_takes(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["bca"] * 40, "abcd")
    placement_service.desired = DesiredState(draining={"a": "a"}, thresholds=Thresholds(rebalance=False))
    await placement_service.second()
    began, before = placement_service.now, placement_service.driver.drain_progress("a")
    assert (before["replicas"], before["seconds_left"]) == (40, None)
    await placement_service.seconds(3)
    progress = placement_service.driver.drain_progress("a")
    left = progress["replicas"]
    assert 0 < left < 40
    assert progress["seconds_left"] == round(left * (placement_service.now - began) / (40 - left), 1)
    await placement_service.seconds(60)
    progress = placement_service.driver.drain_progress("a")
    assert (progress["replicas"], progress["seconds_left"]) == (0, 0.0)


async def test_a_drain_without_a_target_says_why(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"], "abc")
    placement_service.desired = DesiredState(draining={"c": "c"})
    await placement_service.seconds(3)
    progress = placement_service.driver.drain_progress("c")
    assert progress["blocked"] == [
        {"shard": 2, "reason": "no node can take its replica: every node has a replica already"}
    ]
    assert progress["seconds_left"] is None


@pytest.mark.parametrize("dead", ["", "c"])
async def test_a_node_with_the_rest_of_a_shard_without_a_leader_is_not_called_empty(
    placement_services: list[DriverRig], dead: str
) -> None:
    """The shard's other nodes were lost before this driver started, so no leader has ever reported it.

    Removing this node's disk would destroy the last copy of the data.
    """
    placement_service = service_of(placement_services, ["abc"], "abcd")
    placement_service.desired = DesiredState(draining={"c": "c"}, thresholds=Thresholds(dead_after_seconds=1))
    await placement_service.second()
    placement_service.dead.update(dead)
    left = msgspec.structs.replace(placement_service.leaders.report("b" if dead else "c"), leaderless=(2, 7))
    for _ in range(9):
        await placement_service.second()
        placement_service.driver.hear(left)
    progress = placement_service.driver.drain_progress("c")
    assert not any(place.node == "c" for place in placement_service.leaders.shards[2].descriptor.replicas)
    assert (progress["replicas"], progress["done"], progress["seconds_left"]) == (1, False, None)
    assert [row["shard"] for row in progress["blocked"]] == [7]
    placement_service.driver.hear(msgspec.structs.replace(left, leaderless=()))
    assert placement_service.driver.drain_progress("c")["done"]


async def test_refusals_are_tried_again_and_shown(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["ab"], "abc")
    placement_service.leaders.refuse = Unavailable("no quorum")
    await placement_service.seconds(3)
    (row,) = placement_service.driver.describe()
    assert (row["state"], row["error"], row["steps"][0]["done"]) == ("running", "no quorum", False)
    placement_service.leaders.refuse = None
    await asyncio.sleep(0.6)  # the retry delay
    await placement_service.seconds(3)
    (row,) = placement_service.driver.describe()
    assert (row["state"], row["error"]) == ("done", "")


async def test_a_step_is_not_asked_for_again_on_other_replicas(
    placement_services: list[DriverRig], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A voter is removed while a swap of another one is pending. Both changes together would leave two voters."""
    monkeypatch.setattr("kvstore.server.placement.driver.RETRY_SECONDS", 0.001)
    placement_service = service_of(placement_services, ["abc"], "abcd")
    placement_service.desired = DesiredState(draining={"c": "c"})
    await placement_service.second()
    placement_service.leaders.refuse = Unavailable("not yet")
    await placement_service.second()
    placement_service.leaders.refuse = None
    shard = placement_service.leaders.shards[2]
    replicas = tuple(one for one in shard.descriptor.replicas if one.node != "b")
    descriptor = msgspec.structs.replace(shard.descriptor, conf=shard.descriptor.conf + 1, replicas=replicas)
    placement_service.leaders.shards[2] = msgspec.structs.replace(shard, descriptor=descriptor)
    placement_service.leaders.asked.clear()
    placement_service.driver.hear(placement_service.leaders.report("a", full=False))
    await asyncio.sleep(TURN_SECONDS / 2)
    assert placement_service.leaders.asked == []
    await placement_service.second()
    assert placement_service.driver.describe()[-1]["state"] == "failed"


async def test_an_impossible_operator_ends_at_once(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"], "abc")
    large = msgspec.structs.replace(placement_service.leaders.shards[2], data_bytes=99 << 20)
    placement_service.leaders.shards[2] = large
    await placement_service.seconds(5)
    (row,) = placement_service.driver.describe()
    assert (row["kind"], row["state"], row["error"]) == ("split", "failed", "there is no key to split at")
    assert placement_service.leaders.asked == ["/2"]  # not retried during the cooldown


async def test_a_load_that_no_cut_divides_is_examined_again_after_minutes(placement_services: list[DriverRig]) -> None:
    """Retrying every second would cost a scan of the shard's keys and a history row each time."""
    placement_service = service_of(placement_services, ["abc"], "abc")
    busy = msgspec.structs.replace(placement_service.leaders.shards[2], reads=Thresholds().split_load)
    placement_service.leaders.shards[2] = busy
    await placement_service.seconds(int(UNEVEN_SECONDS))
    (row,) = placement_service.driver.describe()
    assert (row["kind"], row["state"], row["error"]) == ("split by load", "failed", "there is no key to split at")
    assert placement_service.leaders.asked == ["/2 by load"]
    await placement_service.seconds(3)
    assert placement_service.leaders.asked == ["/2 by load"] * 2
    placement_service.leaders.shards[2] = msgspec.structs.replace(busy, data_bytes=99 << 20)
    await placement_service.seconds(60)
    assert placement_service.leaders.asked == ["/2 by load"] * 2 + ["/2"], "its size is another matter"


async def test_a_refusal_for_a_shard_that_was_merged_is_harmless(placement_services: list[DriverRig]) -> None:
    """The shard has been merged into another by the time the refusal of a pending request arrives."""
    placement_service = service_of(placement_services, ["abc"], "abc")
    large = placement_service.leaders.shards[2] = msgspec.structs.replace(
        placement_service.leaders.shards[2], data_bytes=99 << 20
    )
    answer = asyncio.Event()
    refuse = placement_service.leaders.split

    async def split(shard: int, version: int, *, by_load: bool) -> ShardReport | None:
        await answer.wait()
        return await refuse(shard, version, by_load=by_load)

    placement_service.leaders.split = split  # type: ignore[method-assign]
    await placement_service.second()
    whole = msgspec.structs.replace(large.descriptor, id=9, version=2, start=b"1")
    placement_service.driver.hear(
        NodeReport("a", False, 1 << 40, 0, (msgspec.structs.replace(large, descriptor=whole, data_bytes=0),))
    )
    assert list(placement_service.driver.view.shards) == [9]
    answer.set()
    await asyncio.sleep(0.01)
    del placement_service.leaders.shards[2]
    await placement_service.second()
    (row,) = placement_service.driver.describe()
    assert row["state"] == "cancelled"


async def test_a_broken_invariant_is_reported_and_not_only_logged(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["ab"], "abc")
    placement_service.leaders.refuse = AssertionError("impossible")  # type: ignore[assignment]
    await placement_service.second()
    with pytest.raises(AssertionError, match="impossible"):
        await placement_service.second()


async def test_deciding_leaves_the_loop_most_of_its_time(
    placement_services: list[DriverRig], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With thousands of shards scheduling is slow, and every report of a completed step would trigger it again."""
    placement_service = service_of(placement_services, ["abc"], "abc")
    seconds = [0.0]
    placement_service.driver = PlacementDriver(
        placement_service.leaders, now=placement_service.now, clock=lambda: seconds[0]
    )
    decided: list[float] = []

    def decide() -> list[Operator]:
        decided.append(seconds[0])
        seconds[0] += 0.1
        return []

    monkeypatch.setattr(placement_service.driver.controller, "decide", decide)
    while seconds[0] < 10.0:
        await placement_service.second()
        seconds[0] += 0.01
    assert 0.1 * len(decided) == pytest.approx(10.0 * DECIDING_MAX, rel=0.1)


async def test_a_node_whose_disk_is_full_gets_nothing(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["ab"], "abc")
    placement_service.leaders.full.add("c")
    await placement_service.seconds(5)
    assert placement_service.leaders.asked == []
    placement_service.leaders.full.clear()
    await placement_service.seconds(3)
    assert placement_service.leaders.asked[0] == "+c"


async def test_cancelling(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["ab"], "abc")
    placement_service.leaders.refuse = Unavailable("not yet")
    await placement_service.seconds(2)
    (row,) = placement_service.driver.describe()
    assert placement_service.driver.cancel(row["id"])["state"] == "cancelled"
    with pytest.raises(NotFound):
        placement_service.driver.cancel(row["id"])
    assert not placement_service.driver.view.running


async def test_old_reports_change_nothing(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"], "abc")
    old = placement_service.leaders.report("a")
    placement_service.leaders.shards[2] = msgspec.structs.replace(
        placement_service.leaders.shards[2], leader="b", term=5
    )
    await placement_service.seconds(2)
    driver = placement_service.driver
    driver.hear(old)
    assert driver.view.shards[2].leader == "b"
    driver.hear(NodeReport("a", False, 1, 1, (), ((2, 1),)))  # a gave up a leadership that b now holds
    assert driver.view.shards[2].leader == "b"
    driver.hear(NodeReport("b", False, 1, 1, (), ((2, 4),)))  # stale: b leads again in a later term
    assert driver.view.shards[2].leader == "b"
    driver.hear(NodeReport("b", False, 1, 1, (), ((2, 5),)))
    assert driver.view.shards[2].leader is None


async def test_a_new_driver_takes_over_for_how_long_a_node_is_down(placement_services: list[DriverRig]) -> None:
    """The downtime comes from gossip, and is not counted from the driver's first round."""
    placement_service = service_of(placement_services, ["abc"], "abcd")
    placement_service.desired = DesiredState(thresholds=Thresholds(dead_after_seconds=60, rebalance=False))
    placement_service.dead.add("c")
    placement_service.silence = 50.0
    await placement_service.seconds(8)
    assert placement_service.leaders.asked == []
    await placement_service.seconds(6)
    assert placement_service.leaders.asked[0] == "+d"


async def test_the_next_driver_finishes_what_the_last_one_began(placement_services: list[DriverRig]) -> None:
    leaders = Leaders("abc")
    first = DriverRig(leaders, "abcd")
    first.desired = DesiredState(draining={"c": "c"}, thresholds=Thresholds(rebalance=False))
    await first.second()
    assert leaders.asked == ["+d"]
    await first.driver.close()  # the driver's node dies after the learner was added
    second = DriverRig(leaders, "abcd")
    placement_services.append(second)
    second.desired = first.desired
    await second.seconds(8)
    assert {place.node for place in leaders.shards[2].descriptor.replicas} == set("abd")


async def test_a_replica_is_taken_off_on_request(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc", "abcd", "ab"], "abcde")
    placement_service.desired = DesiredState(thresholds=Thresholds(rebalance=False))
    driver = placement_service.driver
    with pytest.raises(Unavailable, match="has just started"):
        driver.take_off(2, "a", 0)
    await placement_service.second()
    operator, _ = driver.take_off(2, "b", 0)
    assert operator > 0
    assert driver.take_off(2, "b", operator) == (operator, None)  # a repeated request is idempotent
    with pytest.raises(Unavailable, match=f"operator {operator} .* is running on shard 2"):
        driver.take_off(2, "c", 0)
    await placement_service.seconds(4)
    descriptor = placement_service.leaders.shards[2].descriptor
    assert driver.take_off(2, "b", operator) == (0, descriptor.conf)
    places = descriptor.replicas
    assert len(places) == 3
    assert "b" not in {place.node for place in places}


async def test_regrouping_does_not_bring_back_a_replica_that_was_taken_off(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"], "abcdef")
    await placement_service.second()
    operator, _ = placement_service.driver.take_off(2, "b", 0)
    await placement_service.seconds(12)
    assert "b" not in {place.node for place in placement_service.leaders.shards[2].descriptor.replicas}
    assert placement_service.driver.take_off(2, "b", operator)[0] == 0


async def test_an_unrelated_operator_does_not_count_as_removing_a_replica(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"], "abcd")
    await placement_service.second()
    assert placement_service.driver.take_off(2, "b", 0)[0] > 0
    assert placement_service.driver.take_off(2, "unknown", 0)[0] == 0


async def test_a_replica_can_just_go(placement_services: list[DriverRig]) -> None:
    """The driver needs no operator if the replica is surplus or no other node could take it."""
    placement_service = service_of(placement_services, ["abc"], "abc")
    await placement_service.second()
    assert placement_service.driver.take_off(2, "a", 0) == (0, 1), "on this membership"
    assert placement_service.driver.take_off(2, "e", 0) == (0, 1)
    with pytest.raises(Unavailable, match="no leader has reported shard 77"):
        placement_service.driver.take_off(77, "a", 0)


async def test_a_replica_removal_reports_its_failed_operator(placement_services: list[DriverRig]) -> None:
    placement_service = service_of(placement_services, ["abc"], "abcd")
    await placement_service.second()
    placement_service.leaders.refuse = Invalid("no")
    operator, _ = placement_service.driver.take_off(2, "a", 0)
    await placement_service.second()
    with pytest.raises(Unavailable, match=f"operator {operator} did not complete: no"):
        placement_service.driver.take_off(2, "a", operator)
