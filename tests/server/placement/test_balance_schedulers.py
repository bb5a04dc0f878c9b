"""The balance schedulers on small views: what moves, what stays, and that no scheduler undoes another's work."""

from dataclasses import replace
from typing import Any

import pytest

from kvstore.base.health import Ailment
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.model.operators import Kind
from kvstore.server.placement.schedulers.leaders import balance_leaders, leader_bounds
from kvstore.server.placement.schedulers.load import balance_load
from kvstore.server.placement.schedulers.replicas import balance_bytes, balance_replicas, replica_distances
from tests.server.placement.views import plans, settle, steps_text, view_of, with_shards

MIB = 1 << 20
WIDE = Thresholds(receiving_max=100, sending_max=100, transfers_max=100, operators_max=100)


def counts(view: Any) -> str:
    return " ".join(f"{node}{len(view.replicas[node])}" for node in sorted(view.nodes))


@pytest.mark.parametrize(
    ("nodes", "shards", "expected"),
    [
        ({"nodes": "abc"}, ["abc"] * 4, "a4 b4 c4"),
        ({"nodes": "abcd"}, ["abc"] * 4, "a3 b3 c3 d3"),
        ({"nodes": "abcd"}, ["abc"], "a1 b1 c1 d0"),  # a move would gain nothing
        ({"nodes": "abcd"}, ["abc"] * 2, "a1 b2 c2 d1"),
        ({"nodes": "abcd", "draining": "d"}, ["abc"] * 4, "a4 b4 c4 d0"),
        ({"nodes": "abcd", "down": "d"}, ["abc"] * 4, "a4 b4 c4 d0"),
        ({"nodes": "abcd", "full": "d"}, ["abc"] * 4, "a4 b4 c4 d0"),
        ({"nodes": "abcd", "zones": "xyzz"}, ["abc"] * 4, "a4 b4 c2 d2"),  # one replica of each shard per zone
        ({"nodes": "abcdef", "zones": "xxyyzz"}, ["ace"] * 4, "a2 b2 c2 d2 e2 f2"),
    ],
)
def test_replicas_by_number(nodes: dict[str, Any], shards: list[str], expected: str) -> None:
    view = with_shards(view_of(**nodes, rules=WIDE), *shards)
    found = settle(view, balance_replicas)
    assert {plan.kind for plan in found} <= {Kind.REPLICAS}
    assert sorted(counts(view)) == sorted(expected)
    if "d0" in expected or "zones" in nodes:
        assert counts(view) == expected


def test_a_node_that_is_down_keeps_its_share_until_it_is_lost() -> None:
    """Otherwise the other nodes of its zone would appear to be below their share.

    Balancing would then try thousands of moves that the zone rules forbid, in every round, for minutes.
    """
    view = with_shards(view_of("abcdef", zones="xxyyzz", down="a", rules=WIDE), *["ace", "bdf"] * 20)
    assert {node: round(one.excess) for node, one in replica_distances(view).items()} == dict.fromkeys("abcdef", 0)
    view.now += WIDE.dead_after_seconds
    assert set(view.shares()) == set("bcdef")


def test_a_newcomer_gets_no_more_at_once_than_the_limit() -> None:
    view = with_shards(view_of("abcd", rules=Thresholds(receiving_max=2)), *["abc", "bca", "cab"] * 8)
    assert len(plans(view, balance_replicas)) == 2


def test_capacity_counts() -> None:
    view = view_of("abcdef", rules=WIDE)
    view.put_node(replace(view.nodes["f"], capacity_bytes=2 * view.nodes["a"].capacity_bytes))
    with_shards(view, *["abc", "bcd", "cde", "dea", "eab"] * 12)
    plans(view, balance_replicas)
    held = {node: len(view.replicas[node]) for node in "abcdef"}
    assert held["f"] > 1.6 * max(held[node] for node in "abcde"), held


def test_bytes_move_within_the_bounds_of_numbers() -> None:
    """With 20 large shards on three nodes and 20 small ones on three others, large ones move as far as counts allow."""
    view = view_of("abcdef", rules=replace_rules(balance_tolerance=0.2))
    with_shards(view, *["abc", "bca"] * 10, data_bytes=60 * MIB)
    with_shards(view, *["def", "efd"] * 10, first=100, data_bytes=MIB)
    before = max(view.data_bytes.values())
    found = settle(view, balance_bytes)
    assert found
    assert max(view.data_bytes.values()) < 0.9 * before
    assert all(abs(len(view.replicas[node]) - 20) <= 4 for node in "abcdef"), counts(view)
    assert plans(view, balance_bytes) == []
    assert plans(view, balance_replicas) == []


def replace_rules(**fields: float) -> Thresholds:
    return Thresholds(receiving_max=100, sending_max=100, transfers_max=100, operators_max=100, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("nodes", "shards", "expected"),
    [
        ("abc", ["abc"] * 3, [1, 1, 1]),
        ("abc", ["abc", "bca", "cab"], [1, 1, 1]),
        ("abc", ["abc"] * 4, [1, 1, 2]),
        ("abcd", ["abc"] * 9, [0, 3, 3, 3]),
    ],
)
def test_leaders(nodes: str, shards: list[str], expected: list[int]) -> None:
    view = with_shards(view_of(nodes, rules=WIDE), *shards)
    found = plans(view, balance_leaders)
    assert sorted(len(view.leaders[node]) for node in nodes) == expected
    assert all(steps_text(plan).startswith(">") for plan in found)
    assert plans(view, balance_leaders) == []


@pytest.mark.parametrize("trouble", [{"recovering": True}, *({"ailments": (kind,)} for kind in Ailment)])
def test_leaderships_go_to_no_node_that_is_unhealthy_or_on_probation(trouble: dict) -> None:
    """Such a node has just transferred its leaderships away."""
    view = with_shards(view_of("abc", rules=WIDE), *["abc"] * 6, reads=900)
    view.put_node(replace(view.nodes["b"], **trouble))
    assert {plan.placement.leader for plan in [*plans(view, balance_leaders), *plans(view, balance_load)]} == {"c"}


def test_leaderships_go_to_no_node_that_is_drained_or_down() -> None:
    view = with_shards(view_of("abc", draining="b", rules=WIDE), *["abc"] * 6)
    assert plans(view, balance_leaders) == []  # the drain scheduler handles its shards
    view = with_shards(view_of("abcd", down="b", rules=WIDE), *["abc", "acd", "adc", "acd"])
    assert all(plan.placement.leader != "b" for plan in plans(view, balance_leaders))


def test_leaders_are_balanced_between_nodes_that_share_no_shard() -> None:
    view = with_shards(view_of("abcde", rules=WIDE), "abc", "abc", "bde", "cab", "dbc")
    assert len(plans(view, balance_leaders)) == 2
    assert [len(view.leaders[node]) for node in "abcde"] == [1] * 5
    assert plans(view, balance_leaders) == []


def test_the_meta_leader_leads_its_share_of_the_data_shards() -> None:
    view = with_shards(view_of("abc", rules=WIDE), "abc", "bca", "bca", "cab", first=1)
    assert [steps_text(plan) for plan in plans(view, balance_leaders)] == [">a"]
    assert plans(view, balance_leaders) == []


def test_the_meta_group_is_led_where_it_is() -> None:
    view = with_shards(view_of("abc", rules=WIDE), "abc", "abc", first=1)
    (plan,) = plans(view, balance_leaders)
    assert plan.shard == 2
    view = with_shards(view_of("abcd", rules=WIDE), *["abc"] * 4, first=1)
    assert all(view.placed(1).leader == "a" for _ in settle(view, balance_replicas))
    assert view.shards[1].leader == "a"


def test_two_hot_shards_of_one_leader_are_parted() -> None:
    view = with_shards(view_of("abc"), "abc", "abc", reads=3_000)
    with_shards(view, "bca", "cab", first=10)
    (plan,) = plans(view, balance_load)
    assert steps_text(plan) in (">b", ">c")
    assert plans(view, balance_load) == []


def test_one_hot_shard_is_left_where_it_is() -> None:
    """Any node that leads the shard would be the busiest."""
    view = with_shards(view_of("abc"), "abc", reads=9_000)
    with_shards(view, "bca", "cab", first=10, reads=10)
    assert plans(view, balance_load) == []


def test_small_differences_move_nothing() -> None:
    view = with_shards(view_of("abc"), "abc", "abc", reads=200)
    with_shards(view, "bca", "cab", first=10)
    assert plans(view, balance_load) == []


def test_a_hot_shard_goes_to_an_idle_node_with_a_replica_of_its_own() -> None:
    """All voters are busy, so a follower's replica moves to an idle node, which becomes the leader."""
    view = with_shards(view_of("abcdef"), "abc", "abc", "bca", "bca", "cab", "cab", reads=3_000)
    with_shards(view, *["def", "efd", "fde"] * 2, first=20)
    found = plans(view, balance_load)
    assert any(steps_text(plan).startswith("+") and steps_text(plan).split()[-1][0] == ">" for plan in found), list(
        map(steps_text, found)
    )
    low, high = leader_bounds(view)
    assert all(low <= len(view.leaders[node]) <= high for node in "abcdef")


def test_a_shard_that_was_moved_for_its_load_rests() -> None:
    view = with_shards(view_of("abc"), "abc", "abc", reads=3_000)
    with_shards(view, "bca", "cab", first=10)
    (plan,) = plans(view, balance_load)
    moved = replace(view.shards[plan.shard], leader=plan.placement.leader)
    view.put_shard(moved)
    view.end(plan.shard, rest_seconds=30.0)
    with_shards(view, first=50, *["bca", "bca"], reads=9_000)  # noqa: B026
    assert plan.shard not in {one.shard for one in plans(view, balance_load)}
    view.now += 31.0
    assert view.is_stable(plan.shard)
