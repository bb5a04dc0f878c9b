"""Several nodes per host: replicas stay apart, and the nodes of a host share its work."""

import random

import pytest

from kvstore.base.ids import META_SHARD
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.model.filters import SHARED_HOST
from kvstore.server.placement.model.founders import choose_founders
from kvstore.server.placement.model.observed import Health
from kvstore.server.placement.model.safety import Reachability, has_quorum, needs_any
from kvstore.server.placement.schedulers.drain import drain, drain_state
from kvstore.server.placement.schedulers.merge import plan_merge
from kvstore.server.placement.schedulers.repair import repair
from kvstore.server.placement.schedulers.replicas import replica_distances
from tests.server.placement.paper_cluster import PaperCluster
from tests.server.placement.views import plans, settle, steps_text, view_of, with_shards


@pytest.mark.parametrize(
    ("zones", "hosts"),
    [
        ("xxxxxxxxx", "aaabbbccc"),
        ("xxxxxxxxxxxx", "aaaaaaaabbcc"),
        ("xxxxxxxxx", "aaaaaabcd"),
        ("xxxxyyyyzzzz", "aabbccddeeff"),
        ("xxxxyyyy", "aabbccdd"),
    ],
)
def test_replicas_move_apart_and_reach_their_shares(zones: str, hosts: str) -> None:
    cluster = PaperCluster(Thresholds(receiving_max=20, sending_max=20))
    nodes = [cluster.add_node(number, zone=zones[number], host=host) for number, host in enumerate(hosts)]
    for shard in range(2, 26):
        cluster.add_shard(shard, nodes[:3])
    cluster.rest()
    view = cluster.view
    for shard in view.shards.values():
        assert len({view.nodes[node].host for node in shard.voters}) == 3
        assert len({view.nodes[node].zone for node in shard.voters}) == len(set(zones))
    assert all(abs(one.excess) < 1.5 for one in replica_distances(view).values())
    assert all(view.leaders[node] for node in nodes)


@pytest.mark.parametrize(
    ("nodes", "voters", "learners", "expected"),
    [
        ({"lost": "ef"}, "ace", "", ""),
        ({"lost": "e", "down": "f"}, "ace", "", ""),
        ({"lost": "e", "full": "f"}, "ace", "", ""),
        ({"lost": "e"}, "ace", "", "+f ~f-e"),
        ({"removed": "ef"}, "ace", "", "+b ~b-e"),  # two hosts leave no choice
        ({"draining": "ef"}, "ace", "", ""),
        ({"draining": "e"}, "ace", "", "+f ~f-e"),
        ({"draining": "ef"}, "ace", "b", ""),  # the learner of an interrupted move from a to b
        ({"lost": "ef"}, "ace", "b", ""),
        ({"lost": "ef"}, "abce", "", "-b"),
        ({"draining": "ef"}, "abce", "", "-b"),
        ({"lost": "ef"}, "ac", "", "+b ^b"),  # three voters tolerate more than two
    ],
)
def test_no_repair_or_drain_gives_one_of_three_hosts_the_majority(nodes, voters, learners, expected):
    view = with_shards(view_of("abcdef", hosts="xxyyzz", **nodes), voters, learners=learners)
    assert " ".join(map(steps_text, [*plans(view, repair), *plans(view, drain)])) == expected


def test_five_replicas_stay_within_two_per_host():
    def repairs(nodes, hosts, voters, lost):
        view = with_shards(view_of(nodes, hosts=hosts, lost=lost, factors={1: 5}), voters)
        return [steps_text(plan) for plan in settle(view, repair)]

    assert repairs("abcdefghi", "xxxyyyzzz", "degab", lost="abc") == ["+h ~h-a"]
    assert repairs("abcde", "xxyyz", "cdeab", lost="ab") == []
    assert repairs("abcdef", "xxxyyz", "adefb", lost="fb") == ["+c ~c-b"]


def test_a_blocked_drain_names_the_host_rule():
    view = with_shards(view_of("abcdef", hosts="xxyyzz", draining="ef"), "ace")
    ((_, reason),) = drain_state(view, "e").blocked
    assert f"b: {SHARED_HOST}; d: {SHARED_HOST}; f: it is being drained" in reason


def test_a_merge_keeps_the_replicas_apart_between_its_moves():
    view = with_shards(view_of("abcdef", hosts="xxyyzz"), "dfb", "ace")
    plan = plan_merge(view, view.shards[2], view.shards[3], reason="")
    assert [step.other + step.node for step in plan.steps if step.other] == ["ab", "cd", "ef"]


@pytest.mark.parametrize(
    ("hosts", "voters"), [("xxxxyz", 3), ("xxyyzz", 3), ("wwxxyyzz", 3), ("vwxyzz", 5), ("xxxxxx", 3)]
)
def test_the_meta_group_has_five_voters_only_on_five_hosts(hosts, voters):
    view = with_shards(view_of("abcdefgh"[: len(hosts)], hosts=hosts), "abc", first=META_SHARD)
    assert view.wanted(view.shards[META_SHARD]) == voters


@pytest.mark.parametrize("seed", range(4))
def test_a_host_that_gains_two_more_never_holds_a_majority_again(seed):
    rng = random.Random(seed)
    cluster = PaperCluster(Thresholds(receiving_max=20, sending_max=20, dead_after_seconds=10, rest_seconds=2))
    view = cluster.view
    hosts = {"x": [cluster.add_node(number, host="x") for number in range(3)]}
    for shard in range(META_SHARD, 9):
        cluster.add_shard(shard, hosts["x"])
    for host in "yz":
        hosts[host] = [cluster.add_node(len(view.nodes), host=host) for _ in range(rng.randint(1, 3))]
    cluster.rest()
    faults = [{"draining": True}, {"health": Health.DOWN}]
    for _ in range(8):
        nodes = hosts[rng.choice("xyz")][: rng.choice((1, 3))]
        for change in (rng.choice(faults), {"draining": False, "health": Health.UP}):
            for node in nodes:
                cluster.change_node(node, down_since=view.now, **change)
            for _ in range(rng.choice((2, 20))):
                cluster.round()
                assert all(len({view.nodes[one].host for one in shard.voters}) == 3 for shard in view.shards.values())


@pytest.mark.parametrize(
    ("nodes", "founders"),
    [
        ({"down": "ef"}, "ace"),
        ({"down": "e", "draining": "f"}, "acf"),
        ({"down": "ab"}, "cea"),
        ({"down": "cdef"}, "ab"),
        ({"removed": "ef"}, "abc"),
    ],
)
def test_a_new_keyspace_leaves_room_for_a_host_that_is_out_of_service(nodes, founders):
    assert "".join(choose_founders(view_of("abcdef", hosts="xxyyzz", **nodes), 3)) == founders


def test_which_shards_need_a_host():
    view = with_shards(view_of("abcdef", hosts="xxyyzz", down="f"), "ace", "acf", "abc", "cde")
    assert needs_any(view, "ab", Reachability()) == [3, 4]
    assert needs_any(view, "ef", Reachability()) == []
    assert needs_any(view, "ef", Reachability(absent="a")) == [2, 3]
    view.stopped["a"] = frozenset({3})
    assert needs_any(view, "ef", Reachability()) == [3]
    assert has_quorum(view, view.shards[3], "a") and not view.is_stable(3) and view.is_stable(2)
