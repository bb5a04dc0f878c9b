"""Placement around unhealthy nodes: filling and stalled disks, damage, and whether a node can stop."""

from dataclasses import replace

import pytest

from kvstore.base.limits import GIB, MIB
from kvstore.server.placement.model.filters import veto
from kvstore.server.placement.model.moves import successor
from kvstore.server.placement.model.safety import Reachability, needs_any
from kvstore.server.placement.schedulers.drain import make_room
from kvstore.server.placement.schedulers.repair import repair
from tests.server.placement.views import plans, settle, steps_text, view_of, with_shards

SHARED_DISK = {"floor_bytes": GIB, "counted_bytes": 100 * GIB}


def disk(view, node, **fields):
    view.put_node(replace(view.nodes[node], **fields))


@pytest.mark.parametrize(
    ("fields", "leaves"),
    [
        ({"used_bytes": 94 * GIB}, False),
        ({"used_bytes": 95 * GIB}, True),  # halfway from disk_used_max to the floor
        ({"used_bytes": 95 * GIB, "reusable_bytes": 2 * GIB}, False),
        ({"ailments": ("disk_full",)}, True),
        ({"capacity_bytes": 4 * GIB, "used_bytes": 2_900 * MIB}, False),
        ({"capacity_bytes": 4 * GIB, "used_bytes": 3_000 * MIB}, True),  # writes are refused from 3 GiB on
        ({"capacity_bytes": 2_000 * GIB, "used_bytes": 1_910 * GIB, **SHARED_DISK}, False),
        ({"capacity_bytes": 2_000 * GIB, "used_bytes": 1_995 * GIB, **SHARED_DISK}, True),
    ],
)
def test_when_replicas_leave(fields, leaves):
    view = with_shards(view_of("abcd"), "abc")
    disk(view, "c", **fields)
    assert [steps_text(plan) for plan in plans(view, make_room)] == ["+d ~d-c"] * leaves


@pytest.mark.parametrize(
    ("free_gib", "steps"),
    [
        ({"d": 7, "e": 11}, ["+e ~e-c"]),
        ({"d": 7, "e": 3}, ["+d ~d-c"]),
        ({"d": 1.2, "e": 1.1}, []),  # they would soon refuse writes
    ],
)
def test_a_lost_replica_is_rebuilt_above_disk_used_max_if_there_is_no_other_place(free_gib, steps):
    view = with_shards(view_of("abcde", lost="c"), "abc")
    for node, free in free_gib.items():
        disk(view, node, used_bytes=int((100 - free) * GIB), **SHARED_DISK)
    assert [steps_text(plan) for plan in plans(view, repair)] == steps


@pytest.mark.parametrize("capacity", [2 * GIB, 10 * GIB, 100 * GIB])
def test_no_disk_both_receives_and_loses_replicas(capacity):
    for percent in range(101):
        view = with_shards(view_of("abcde"), "abc", "abd")
        disk(view, "c", capacity_bytes=capacity, used_bytes=capacity * percent // 100)
        assert veto(view, view.shards[3], view.nodes["c"]) or not plans(view, make_room)


def test_the_largest_leaves_first_and_a_leader_hands_over():
    view = with_shards(view_of("abcd", full="a"), "bac", "abc")
    view.put_shard(replace(view.shards[3], data_bytes=GIB))
    assert [steps_text(plan) for plan in settle(view, make_room)] == ["+d >c ~d-a", "+d ~d-a"]


@pytest.mark.parametrize(
    "cluster", [view_of("abc", full="a"), view_of("abcd", full="ad"), view_of("abcd", full="abcd")]
)
def test_replicas_stay_without_a_better_place(cluster):
    assert plans(with_shards(cluster, "abc"), make_room) == []


def test_a_stalled_node_receives_replicas_only_if_all_are_stalled():
    view = with_shards(view_of("abcd"), "abc")
    disk(view, "d", ailments=("slow_flush",))
    assert veto(view, view.shards[2], view.nodes["d"]) == "its disk is slow"
    for node in "abc":
        disk(view, node, ailments=("slow_log",))
    assert veto(view, view.shards[2], view.nodes["d"]) is None


@pytest.mark.parametrize(
    ("reachability", "needed"),
    [
        (Reachability(), []),
        (Reachability(unusable={"b": [2]}), [2]),
        (Reachability(unheard={"b": ["c"]}), [2]),  # of five voters, one still reaches a majority
        (Reachability(unheard={"b": ["a"]}), []),
    ],
)
def test_a_node_is_needed_unless_the_others_can_form_a_majority(reachability, needed):
    assert needs_any(with_shards(view_of("abcde"), "abc", "abcde"), "a", reachability) == needed


def test_the_healthiest_voter_succeeds_a_leader_but_never_a_damaged_one():
    view = with_shards(view_of("abc"), "abc")
    disk(view, "b", ailments=("disk_full",))
    disk(view, "c", recovering=True)
    assert successor(view, view.shards[2], but="a") == "c"
    for node in "bc":
        disk(view, node, ailments=("damage",))
    assert successor(view, view.shards[2], but="a") is None
