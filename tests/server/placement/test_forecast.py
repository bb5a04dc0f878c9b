"""Forecasts say what a change will do, and the real operator controller then does just that."""

import random
from dataclasses import replace

import pytest
from msgspec import structs

from kvstore.server.meta.desired_state import DesiredState
from kvstore.server.placement import forecast
from kvstore.server.placement.forecast import Scenario, departure_effects, drain_obstacle, effects
from kvstore.server.placement.model.observed import Health
from tests.server.placement.paper_cluster import RULES, PaperCluster
from tests.server.placement.views import view_of, with_shards

ADD, LOWER, REMOVE = "add a node on another host", "lower every replication factor above", "kvctl node remove"


def cluster(nodes, meta, *shards, **fields):
    return with_shards(view_of(nodes, **fields), meta, *shards, first=1)


def scenario(view, draining="", **settings):
    thresholds = structs.replace(view.thresholds, **settings)
    return Scenario.of(view, DesiredState({node: node for node in draining}, thresholds, view.factors))


@pytest.mark.parametrize(
    ("view", "nodes", "said", "unsaid"),
    [
        # The meta group keeps three voters, so a lower factor would not help.
        (cluster("abc", "abc", "abc"), "c", ["every node has a replica already", ADD, f"{REMOVE} c)"], [LOWER]),
        (cluster("abcdef", "abc", "def", hosts="xyzxyz"), "cf", ["host would hold", f"{REMOVE} --host z"], [LOWER]),
        (cluster("abcde", "abcde", "abcde", factors={1: 5}), "e", ["of shard 2", ADD, f"{LOWER} 4 ", REMOVE], []),
        (cluster("abcd", "abc", "abc", down="d"), "c", ["d: it is down", ADD], []),
        (cluster("abcd", "abc", "abc", full="d"), "c", ["d: its disk is nearly full", ADD], []),
        (cluster("abc", "abc", "abc", down="a"), "c", [ADD], [REMOVE]),
        (cluster("abcd", "abc", "abc", hosts="xyyx"), "bc", [ADD], [LOWER]),
        (cluster("abcde", "abc", "cde", down="de"), "c", ["shard 2 has no quorum; start its nodes"], [REMOVE]),
    ],
)
def test_a_stuck_drain_names_only_the_ways_out_that_work(view, nodes, said, unsaid):
    text = drain_obstacle(view, scenario(view, nodes), nodes)
    assert [one for one in said + unsaid if one in text] == said, text


@pytest.mark.parametrize(("percent", "helps"), [(92, True), (99, False)])
def test_a_higher_disk_used_max_is_a_way_out_while_the_floor_allows_it(percent, helps):
    view = cluster("abcd", "abc", "abc")
    view.put_node(replace(view.nodes["d"], used_bytes=view.nodes["d"].capacity_bytes * percent // 100))
    assert ("raise disk_used_max" in drain_obstacle(view, scenario(view, "c"), "c")) is helps


def test_what_passes_by_itself_is_no_obstacle():
    view = with_shards(cluster("abcd", "abc"), "abc", silent=("a",), behind=("b",))
    view.put_node(replace(view.nodes["d"], silent=True))
    view.avoid(2, "d")
    view.receiving["d"] = 99
    assert drain_obstacle(view, scenario(view, "c"), "c") is None


ZONE = "2 shards (1, 2) will depend on one zone, and stop if that zone fails"


@pytest.mark.parametrize(
    ("view", "drained", "removed"),
    [
        (cluster("abcd", "abc", "abc", zones="xyzx"), [ZONE], [ZONE]),
        (cluster("abcd", "abd", "abd", zones="xyzx"), [ZONE], [ZONE]),  # it is empty already
        (cluster("abcd", "abc", "abc", zones="xyzx", down="c"), [ZONE], [ZONE]),
        (cluster("abcd", "abd", "abd", zones="xyzz"), [], []),
        (cluster("abcd", "abc", "abc", down="c"), [], []),
        (cluster("abcd", "abd", "abc"), [], ["shard 2 will lack a replica until it is rebuilt on another node"]),
        (cluster("abcd", "abc", "abc", hosts="xyzx"), [], [ZONE.replace("zone", "host")]),
        (cluster("abc", "abc"), [], ["shard 1 will have 2 replicas instead of 3, and stop if one node fails"]),
        (cluster("abcde", "abcde"), *[["shard 1 will have 3 replicas instead of 5"]] * 2),
        (
            cluster("abcd", "abd", "c", down="c", factors={1: 1}),
            [],
            ["shard 2 will never have a majority again, and must be restored or recovered"],
        ),
    ],
)
def test_the_effects_of_draining_and_of_removing_a_node(view, drained, removed):
    assert departure_effects(view, scenario(view, "c"), "c") == drained
    assert departure_effects(view, scenario(view).where("c", Health.REMOVED), "c") == removed


def test_draining_one_of_two_nodes_leaves_one_replica():
    view = cluster("ab", "ab")
    assert drain_obstacle(view, scenario(view, "b"), "b") is None
    said = departure_effects(view, scenario(view, "b"), "b")
    assert said == ["shard 1 will have 1 replica instead of 2, and be lost with its disk"]


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"replication_factor": 2}, ["shard 2 will have 2 replicas instead of 3, and stop if one node fails"]),
        ({"replication_factor": 4}, ["shard 2 will depend on one zone, and stop if that zone fails"]),
        ({"disk_used_max": 0.5}, []),
        ({"rebalance": False}, []),
    ],
)
def test_the_effects_of_settings(settings, said):
    view = cluster("abcd", "abc", "abc", zones="xyzx")
    view.put_nodes([replace(node, used_bytes=10 << 30) for node in view.nodes.values()])
    assert effects(view, scenario(view), scenario(view, **settings)) == said


def test_the_work_does_not_grow_with_the_shards(monkeypatch):
    rng, nodes, settled = random.Random(1), "abcdefghijkl", []
    view = cluster(nodes, "abcde", *("".join(rng.sample(nodes, 3)) for _ in range(500)), zones="xyz" * 4)
    settle = forecast._settle
    monkeypatch.setattr(forecast, "_settle", lambda view, shard: settled.append(shard) or settle(view, shard))
    assert drain_obstacle(view, scenario(view, "c"), "c") is None
    assert 0 < len(settled) <= 7


@pytest.mark.medium
def test_the_controller_does_what_was_forecast():
    outcomes = set()
    for seed in range(40):
        rng = random.Random(seed)
        paper = PaperCluster(structs.replace(RULES, replication_factor=rng.choice([1, 3, 3, 3, 5]), rest_seconds=0))
        view, zones, processes = paper.view, rng.choice([1, 2, 3, 3, 3, 4]), rng.randint(1, 2)
        hosts = [
            [paper.add_node(10 * host + one, f"z{host % zones}", f"h{host}") for one in range(processes)]
            for host in range(rng.choice([2, 3, 4, 4, 5, 6]))
        ]
        for shard in range(1, 5):
            paper.add_shard(shard, [rng.choice(list(view.nodes))], data_bytes=32 << 20)
        paper.rest()
        leaving = rng.choice(hosts)[: rng.choice([1, 2, 2])]
        stuck = drain_obstacle(view, scenario(view, leaving), leaving) is not None
        said = " ".join(departure_effects(view, scenario(view, leaving), leaving))

        def survivors(view=view):
            places = [[view.nodes[node].zone for node in shard.voters] for shard in view.shards.values()]
            return sum(2 * max(map(one.count, one)) < len(one) for one in places)

        before = survivors()
        for node in leaving:
            paper.change_node(node, draining=True)
        paper.rest()
        assert stuck == any(view.replicas[node] for node in leaving), seed
        assert ("zone fails" in said) == (survivors() < before), (seed, said)
        outcomes.add((stuck, "zone fails" in said))
    assert {(True, False), (False, True), (False, False)} <= outcomes
