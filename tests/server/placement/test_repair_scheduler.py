"""Table tests of repair, drain and spread: each row gives a view and the expected steps."""

from dataclasses import replace
from typing import Any

import pytest

from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.schedulers.drain import BLOCKED_MAX, drain, drain_state, work_left
from kvstore.server.placement.schedulers.repair import LEARNER_SECONDS_MAX, repair
from kvstore.server.placement.schedulers.split import split
from kvstore.server.placement.schedulers.spread import spread
from tests.server.placement.views import plans, steps_text, view_of, with_shards


@pytest.mark.parametrize(
    ("nodes", "shard", "expected"),
    [
        ({"nodes": "abc"}, "abc", ""),
        ({"nodes": "a"}, "a", ""),  # no other node
        ({"nodes": "abc"}, "a", "+b ^b"),
        ({"nodes": "abcd", "down": "b"}, "a", "+c ^c"),
        ({"nodes": "abcd", "down": "c"}, "abc", ""),  # down, but not yet lost
        ({"nodes": "abcd", "lost": "c"}, "abc", "+d ~d-c"),
        ({"nodes": "abcde", "lost": "c", "full": "d"}, "abc", "+e ~e-c"),
        ({"nodes": "abcde", "lost": "c", "draining": "d"}, "abc", "+e ~e-c"),
        ({"nodes": "abc", "lost": "c"}, "abc", ""),  # no replacement, and c may come back
        ({"nodes": "abcd", "removed": "c"}, "abc", "+d ~d-c"),
        ({"nodes": "abc", "removed": "c"}, "abc", "-c"),  # no replacement: 2 of 2 is better than 2 of 3
        ({"nodes": "abcd", "removed": "d"}, "abc", ""),
        ({"nodes": "abcd", "removed": "c", "down": "d"}, "abc", ""),  # d may come back and replace c
        ({"nodes": "abcd"}, "abcd", "-d"),
        ({"nodes": "abcd", "lost": "b"}, "abcd", "-b"),
        ({"nodes": "abcd", "draining": "a"}, "abcd", ">b -a"),  # leadership is transferred first
        ({"nodes": "ab", "draining": "b"}, "ab", "-b"),  # the only way to shrink to one node
        ({"nodes": "ab", "draining": "a"}, "ab", ">b -a"),
        ({"nodes": "abc", "draining": "c"}, "abc", ""),  # two tolerate fewer losses than three
        ({"nodes": "abc", "draining": "c", "removed": "a"}, "bc", "-c"),
        ({"nodes": "abcd", "zones": "xyzy"}, "abcd", "-d"),
        ({"nodes": "abcd", "lost": "bc"}, "abc", ""),  # no quorum: nothing can be done
        ({"nodes": "abcdef", "lost": "c", "zones": "xyzxyz"}, "abc", "+f ~f-c"),  # f is in the lost node's zone
        ({"nodes": "abcde", "lost": "c", "zones": "xyzxy"}, "abc", "+d ~d-c"),  # a shared zone beats no replica
    ],
)
def test_repair(nodes: dict[str, Any], shard: str, expected: str) -> None:
    view = with_shards(view_of(**nodes), shard)
    assert " ".join(map(steps_text, plans(view, repair))) == expected


@pytest.mark.parametrize(
    ("nodes", "factor", "silent", "stopped", "expected"),
    [
        ("abcd", 3, "b", "", "+d ~d-b"),  # b's node is up, but the replica does not respond
        ("abc", 3, "b", "", ""),  # b may only be cut off from a, and could elect c if a died
        ("abc", 3, "b", "b", "-b"),  # to be recreated there
        ("abc", 3, "bc", "b", ""),  # no quorum
        ("abc", 2, "b", "", "-b"),  # removing c would leave one working voter of two
        ("abc", 2, "", "", "-c"),
    ],
)
def test_replicas_that_are_lost_alone(nodes: str, factor: int, silent: str, stopped: str, expected: str) -> None:
    view = with_shards(view_of(nodes, rules=Thresholds(replication_factor=factor)), "abc", silent=tuple(silent))
    view.stopped = {node: frozenset({2}) for node in stopped}
    if factor == 3:
        assert plans(view, repair) == [], "it may only be slow"
        view.now += view.thresholds.dead_after_seconds
    assert " ".join(map(steps_text, plans(view, repair))) == expected


def test_a_voter_that_gets_a_snapshot_counts_for_nothing_yet() -> None:
    view = with_shards(view_of("abc", rules=Thresholds(replication_factor=2)), "abc", behind=("b",))
    assert " ".join(map(steps_text, plans(view, repair))) == "-b"


@pytest.mark.parametrize(
    ("nodes", "voters", "learner", "expected"),
    [
        ({"nodes": "abc"}, "ab", "c", "^c"),  # finish the interrupted addition
        ({"nodes": "abcd"}, "abc", "d", "-d"),  # not needed
        ({"nodes": "abcd", "lost": "c"}, "abc", "d", "~d-c"),
        ({"nodes": "abcd", "draining": "a"}, "abc", "d", ">b ~d-a"),
        ({"nodes": "abcd", "draining": "a", "lost": "c"}, "abc", "d", "~d-c"),
        ({"nodes": "abc", "draining": "a"}, "a", "b", "^b"),  # b must be a voter before it can lead
        ({"nodes": "abcd", "down": "d"}, "ab", "d", "-d"),
        ({"nodes": "abcd", "removed": "d"}, "ab", "d", "-d"),
        ({"nodes": "abcd", "draining": "d"}, "ab", "d", "-d"),
    ],
)
def test_additions_that_broke_off(nodes: dict[str, Any], voters: str, learner: str, expected: str) -> None:
    view = with_shards(view_of(**nodes), voters, learners=learner)
    view.now += LEARNER_SECONDS_MAX
    assert " ".join(map(steps_text, plans(view, repair))) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(0, ""), (LEARNER_SECONDS_MAX, "-d")])
def test_a_learner_on_a_node_that_has_just_joined_has_the_grace_period(seconds, expected):
    view = with_shards(view_of(nodes="abc"), "abc", learners="d")
    view.now += seconds
    assert " ".join(map(steps_text, plans(view, repair))) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(100, ""), (200, "-d")])
def test_a_manually_added_learner_has_time_for_a_large_snapshot(seconds: int, expected: str) -> None:
    view = with_shards(view_of(nodes="abcd"), "abc", learners="d")
    for shard in list(view.shards.values()):
        view.put_shard(replace(shard, data_bytes=2 << 30))
    view.now += seconds
    assert " ".join(map(steps_text, plans(view, repair))) == expected


@pytest.mark.parametrize(
    ("nodes", "voters", "expected"),
    [
        ({"nodes": "abc"}, "abc", ""),
        ({"nodes": "abcd"}, "abc", ""),  # four voters tolerate no more losses than three
        ({"nodes": "abcde"}, "abc", "+d ^d"),
        ({"nodes": "abcdef"}, "abcde", ""),
        ({"nodes": "abcde", "zones": "xyzxx"}, "abc", ""),  # five would give x the majority
        ({"nodes": "abcde", "zones": "xyzxx"}, "abcde", "-e"),
        ({"nodes": "abcde", "zones": "xyzxx"}, "abcd", "-d"),
        ({"nodes": "abcde", "zones": "xyzxy"}, "abc", "+d ^d"),
        ({"nodes": "abcde", "zones": "xyxyx"}, "abc", "+d ^d"),  # with two zones, three are no better
        ({"nodes": "abcdef", "lost": "e"}, "abcde", "+f ~f-e"),
        ({"nodes": "abcde", "lost": "e"}, "abcde", ""),  # no replacement, and four would tolerate no more losses
        ({"nodes": "abcde", "lost": "de"}, "abcd", "-d"),  # three voters tolerate the loss of e; these four do not
        ({"nodes": "abcde", "lost": "de"}, "abcde", "-d"),  # e is removed next
        ({"nodes": "abcde", "draining": "e"}, "abcde", "-e"),  # five voters are no longer possible
        ({"nodes": "abcd", "draining": ""}, "abcd", "-d"),
        ({"nodes": "abcd", "removed": "c"}, "abc", "+d ~d-c"),
        ({"nodes": "ab"}, "a", "+b ^b"),
        ({"nodes": "ab", "draining": "b"}, "ab", "-b"),
    ],
)
def test_meta_group(nodes: dict[str, Any], voters: str, expected: str) -> None:
    """The meta group has an odd number of voters, at most five, and replaces lost or drained ones a plan at a time."""
    view = with_shards(view_of(**nodes), voters, first=1)
    assert " ".join(map(steps_text, plans(view, repair))) == expected


def test_the_worst_shard_comes_first() -> None:
    rules = Thresholds(operators_max=1, replication_factor=5)
    view = with_shards(view_of("abcdefg", lost="de", rules=rules), "abcfd", "abcde", "abcgd")
    assert [plan.shard for plan in plans(view, repair)] == [3]


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ({"receiving_max": 2, "sending_max": 50}, 2),  # one node receives all the replicas
        ({"receiving_max": 50, "sending_max": 3}, 3),  # one node leads all shards, so it sends all snapshots
        ({"receiving_max": 50, "sending_max": 50, "operators_max": 4}, 4),
        ({"receiving_max": 50, "sending_max": 50}, 10),
    ],
)
def test_limits_hold(limits: dict[str, int], expected: int) -> None:
    view = with_shards(view_of("abcd", lost="c", rules=Thresholds(**limits)), *["abc"] * 10)
    assert len(plans(view, repair)) == expected
    assert len(plans(view, repair)) == 0  # those in progress count


def test_factor_of_a_keyspace() -> None:
    view = with_shards(view_of("abcde", factors={1: 5}), "abc")
    assert steps_text(plans(view, repair)[0]) == "+d ^d"
    view = with_shards(view_of("abcde", factors={1: 1}), "abc")
    assert steps_text(plans(view, repair)[0]) == "-c"  # followers first
    view.end(2)
    view.set_rules(view.thresholds, {})
    assert plans(view, repair) == []


@pytest.mark.parametrize(
    ("nodes", "voters", "expected"),
    [
        ({"nodes": "abcd", "draining": "c"}, "abc", ["+d ~d-c"]),
        ({"nodes": "abcd", "draining": "a"}, "abc", [">b"]),  # the replica moves in the next plan
        ({"nodes": "abc", "draining": "a"}, "abc", [">b"]),
        ({"nodes": "abc", "draining": "c"}, "abc", []),
        ({"nodes": "ab", "draining": "a"}, "a", [">b"]),
        ({"nodes": "abcd", "draining": "c", "down": "c"}, "abc", ["+d ~d-c"]),
        ({"nodes": "abcd", "draining": "c", "full": "d"}, "abc", []),
        ({"nodes": "abcdef", "draining": "a", "down": "cde"}, "abcde", []),  # no quorum, so no transfer
    ],
)
def test_drain(nodes: dict[str, Any], voters: str, expected: list[str]) -> None:
    rules = Thresholds(replication_factor=len(voters))
    view = with_shards(view_of(**nodes, rules=rules), voters)
    if voters == "a":
        expected = ["+b ^b >b -a"]  # no other voter can lead until b is promoted
    assert list(map(steps_text, plans(view, drain))) == expected


def test_drain_reports_how_far_it_is_and_what_blocks_it() -> None:
    view = with_shards(view_of("abc", draining="c"), "abc", "cab", data_bytes=10)
    state = drain_state(view, "c")
    assert (state.leaders, state.replicas, state.data_bytes, state.moving, state.done) == (1, 2, 20, 0, False)
    assert [shard for shard, _why in state.blocked] == [2, 3]
    assert "every node has a replica already" in state.blocked[0][1]
    view = with_shards(view_of("abcd", draining="c", full="d"), "abc")
    assert "d: its disk is nearly full" in drain_state(view, "c").blocked[0][1]
    view = with_shards(view_of("abcd", draining="d"), "abc")
    assert drain_state(view, "d").done


def test_blocked_replicas_do_not_count_as_movable() -> None:
    view = with_shards(view_of("abcde", draining="c", down="a"), "bcd", data_bytes=100 << 20)
    with_shards(view, "ac", first=3, data_bytes=30 << 20)
    state = drain_state(view, "c")
    assert [shard for shard, _why in state.blocked] == [3]
    assert (state.work, state.movable) == ((108 << 20) + (38 << 20), 108 << 20)
    assert work_left(view, "c") == state.work
    with_shards(view, *["ac"] * BLOCKED_MAX, first=4)
    state = drain_state(view, "c")
    assert (len(state.blocked), state.movable) == (BLOCKED_MAX, 0), "there may be more of them than are named"


@pytest.mark.parametrize(
    ("nodes", "voters", "expected"),
    [
        ({"nodes": "abcd", "zones": "xyzz"}, "abc", ""),
        ({"nodes": "abcd", "zones": "xyyz"}, "abc", "+d ~d-b"),
        ({"nodes": "abcd", "zones": "yyxz"}, "abc", "+d ~d-b"),  # move a follower rather than the leader
        ({"nodes": "abc", "zones": "xyy"}, "abc", ""),  # no choice
        ({"nodes": "abcd", "hosts": "hhij"}, "abc", "+d ~d-b"),
        ({"nodes": "abcd", "zones": "xyyz", "down": "d"}, "abc", ""),
        ({"nodes": "abcd", "zones": "xyyz", "full": "d"}, "abc", ""),
        ({"nodes": "abcd", "zones": "xxxy"}, "abc", "+d ~d-b"),  # two in x is better than three
    ],
)
def test_spread(nodes: dict[str, Any], voters: str, expected: str) -> None:
    assert " ".join(map(steps_text, plans(with_shards(view_of(**nodes), voters), spread))) == expected


def test_split_by_size_and_by_load() -> None:
    view = with_shards(view_of("abc"), "abc", data_bytes=64 << 20)
    view = with_shards(view, "abc", first=3, data_bytes=63 << 20)
    view = with_shards(view, "abc", first=4, reads=90_000, writes=10_000)
    view = with_shards(view, "abc", first=5, data_bytes=99 << 20, splittable=False)
    view = with_shards(view, "abc", first=6, data_bytes=99 << 20, joint=True)
    view = with_shards(view, "abc", first=1, data_bytes=99 << 20)
    found = {plan.shard: (plan.kind.value, plan.reason) for plan in plans(view, split)}
    assert found == {2: ("split", "64 MiB"), 4: ("split by load", "100000 operations per second")}
