"""Scatter spreads a group of shards evenly over the nodes, regardless of other shards, and balancing does not undo it.

Also covers what delays a scatter. Uses small views whose plans are applied immediately (`settle`), and the driver with
scripted leaders.
"""

from collections import Counter
from collections.abc import Collection
from typing import Any

import pytest

from kvstore.base.errors import NotFound, Overloaded, Unavailable
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.driver import SCATTERS_MAX
from kvstore.server.placement.model.operators import Kind
from kvstore.server.placement.model.view import KEPT_SECONDS, SCATTER_SECONDS, View
from kvstore.server.placement.schedulers.leaders import balance_leaders
from kvstore.server.placement.schedulers.replicas import balance_replicas
from kvstore.server.placement.schedulers.scatter import scatter
from tests.server.placement.fake_driver import DriverRig, Leaders
from tests.server.placement.views import plans, settle, view_of, with_shards

WIDE = Thresholds(receiving_max=100, sending_max=100, transfers_max=100, operators_max=100)


def counts(view: View, group: Collection[int]) -> tuple[Counter[str], Counter[str]]:
    """(replicas, leaderships) of the group by node."""
    known = [view.shards[shard] for shard in group]
    return Counter(node for shard in known for node in shard.voters), Counter(shard.leader or "" for shard in known)


def apart(found: Counter[str], nodes: str) -> int:
    numbers = [found[node] for node in nodes]
    return max(numbers) - min(numbers)


@pytest.mark.parametrize(
    ("nodes", "shards", "served"),
    [
        ({"nodes": "abcdef"}, ["abc"] * 12, "abcdef"),
        ({"nodes": "abcdef", "down": "f"}, ["abc"] * 10, "abcde"),
        ({"nodes": "abcdef", "draining": "f"}, ["abc"] * 10, "abcde"),
        ({"nodes": "abcdef", "zones": "xyzxyz"}, ["abc"] * 8, "abcdef"),
        ({"nodes": "abc"}, ["abc"] * 6, "abc"),  # leaderships alone
    ],
)
def test_fresh_splits_are_parted(nodes: dict[str, Any], shards: list[str], served: str) -> None:
    """Shards that start on the same three nodes end with replicas and leaders spread evenly over the serving nodes."""
    view = with_shards(view_of(**nodes, rules=WIDE), *shards)
    group = tuple(view.shards)
    view.scatter(group)
    found = settle(view, scatter)
    assert {plan.kind for plan in found} == {Kind.SCATTER}
    replicas, leaders = counts(view, group)
    assert apart(replicas, served) <= 1, replicas
    assert apart(leaders, served) <= 1, leaders
    zones = {one.id: one.zone or one.id for one in view.nodes.values()}
    assert all(len({zones[node] for node in view.shards[shard].voters}) == 3 for shard in group)
    view.scatter(group)
    assert plans(view, scatter) == []  # a repeated request moves nothing


def test_only_the_group_counts_and_balance_moves_others_for_it() -> None:
    """Nodes d, e, f hold other shards, so the totals start even. Balancing restores that by moving those to a, b, c."""
    view = with_shards(view_of("abcdef", rules=WIDE), *["abc", "bca", "cab"] * 4)
    group = tuple(view.shards)
    with_shards(view, *["def", "efd", "fde"] * 4, first=100)
    assert plans(view, balance_replicas) == []
    view.scatter(group)
    settle(view, scatter)
    assert apart(counts(view, group)[0], "abcdef") <= 1
    moved = settle(view, balance_replicas) + settle(view, balance_leaders)
    assert moved
    assert not {plan.shard for plan in moved} & set(group)
    assert apart(Counter({node: len(view.replicas[node]) for node in "abcdef"}), "abcdef") <= 2
    assert apart(counts(view, group)[0], "abcdef") <= 1
    view.now += KEPT_SECONDS + 1
    assert plans(view, balance_replicas) == []  # still balanced after the group's protection expires


def test_limits_hold_and_the_rest_follows() -> None:
    view = with_shards(view_of("abcd", rules=Thresholds(receiving_max=1, transfers_max=1)), *["abc"] * 8)
    view.scatter(tuple(view.shards))
    first = plans(view, scatter)
    assert sorted(len(plan.receivers) for plan in first) == [0, 1]
    for plan in first:
        view.end(plan.shard)
    settle(view, scatter)
    assert apart(counts(view, view.shards)[0], "abcd") <= 1


def test_it_ends_when_nothing_was_to_be_done_for_a_while() -> None:
    view = with_shards(view_of("abcd", rules=WIDE), *["abc"] * 4)
    group = tuple(view.shards)
    view.scatter(group)
    begun = plans(view, scatter)
    view.now += SCATTER_SECONDS + 1
    view.end_scatters()
    assert group in view.scattering  # its operators are still running
    for plan in begun:
        view.end(plan.shard)
    view.now += SCATTER_SECONDS + 1
    view.end_scatters()
    assert not view.scattering


async def test_asked_of_the_driver() -> None:
    leaders = Leaders(*["abc"] * 6)
    placement_service = DriverRig(leaders, "abcdef")
    with pytest.raises(Unavailable):
        placement_service.driver.scatter([2], None)
    placement_service.desired = type(placement_service.desired)(thresholds=Thresholds(rebalance=False))
    await placement_service.second()
    assert leaders.asked == []
    with pytest.raises(NotFound):
        placement_service.driver.scatter([2, 99], None)
    answer = placement_service.driver.scatter([], 1)
    assert answer["shards"] == [2, 3, 4, 5, 6, 7]
    assert answer["operators"]
    assert {row["kind"] for row in answer["operators"]} == {"scatter"}
    again = placement_service.driver.scatter([], 1)
    assert [row["id"] for row in again["operators"]] == [row["id"] for row in answer["operators"]]
    await placement_service.seconds(30)
    voters = Counter(place.node for one in leaders.shards.values() for place in one.descriptor.replicas)
    assert apart(voters, "abcdef") <= 1
    assert apart(Counter(one.leader for one in leaders.shards.values()), "abcdef") <= 1
    for shard in range(2, 2 + SCATTERS_MAX - 1):
        placement_service.driver.view.scatter((shard, 99))
    with pytest.raises(Overloaded):
        placement_service.driver.scatter([2, 3], None)
    await placement_service.driver.close()


def test_leader_balancing_leaves_kept_shards_for_a_while() -> None:
    view = with_shards(view_of("abc", rules=WIDE), "abc", "abc")
    for shard in (*view.shards, 999):
        view.keep(shard)
    assert plans(view, balance_leaders) == []
    view.now += KEPT_SECONDS + 1
    assert plans(view, balance_leaders)
