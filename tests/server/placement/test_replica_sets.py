"""Shards move onto few sets of nodes, within the rules for spread and balance, and then stay there."""

import random
from dataclasses import replace

import pytest

from kvstore.base.health import Ailment
from kvstore.base.limits import GIB, MIB
from kvstore.server.meta.settings import DEFAULTS, Thresholds
from kvstore.server.placement.model.founders import choose_founders
from kvstore.server.placement.model.operators import Kind
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.regroup import regroup
from kvstore.server.placement.schedulers.replicas import replica_distances
from tests.server.placement.paper_cluster import PaperCluster, measure
from tests.server.placement.views import plans, steps_text, view_of, with_shards

CROSSED = ["abc"] * 3 + ["def"] * 3 + ["abd", "efc"]


def scattered(nodes, shards, seed=0, *, zones=1, rules=DEFAULTS):
    rng, cluster = random.Random(seed), PaperCluster(rules)
    ids = [cluster.add_node(number, zone=f"z{number % zones}") for number in range(nodes)]
    for shard in range(2, shards + 2):
        cluster.add_shard(shard, rng.sample(ids, 3))
    return cluster


def with_new_driver(cluster):
    successor = PaperCluster(cluster.view.thresholds)
    successor.view.put_nodes(cluster.view.nodes.values())
    for shard in reversed(cluster.view.shards.values()):
        successor.view.put_shard(shard)
    return successor


@pytest.mark.parametrize(("nodes", "sets"), [(0, 0), (2, 1), (3, 1), (4, 4), (6, 2), (7, 5), (9, 3), (10, 6), (30, 10)])
def test_equal_nodes_form_as_many_separate_sets_as_they_can(nodes, sets):
    assert len(scattered(nodes, 0).view.preferred(3).sets) == sets


@pytest.mark.parametrize("seed", range(60))
def test_preferred_sets_are_few_well_spread_and_use_every_node(seed):
    rng, view, model = random.Random(seed), View(), view_of("a").nodes["a"]
    zones, per_host = rng.randint(1, 5), rng.choice([1, 1, 2, 3])
    for number in range(count := rng.randint(1, 24)):
        host, capacity = number // per_host, rng.choice([100, 100, 101, 250]) * GIB
        place = {"zone": f"z{host % zones}", "host": f"h{host}"}
        view.put_node(replace(model, id=f"n{number}", capacity_bytes=capacity, **place))
    factor = min(count, rng.choice([1, 3, 3, 5]))
    sets = view.preferred(factor).sets
    assert len(sets) <= count
    assert set().union(*sets) == set(view.nodes)
    for nodes in sets:
        assert len(nodes) == factor
        assert view.crowding(tuple(nodes)) <= view.least_crowding(factor)


def test_slightly_different_disks_need_no_extra_sets():
    view = view_of("abcdef")
    view.put_node(replace(view.nodes["a"], capacity_bytes=101 * GIB))
    assert len(view.preferred(3).sets) == 2


@pytest.mark.parametrize("zones", [1, 3])
@pytest.mark.parametrize("seed", range(3))
def test_nine_nodes_converge_to_three_sets(zones, seed):
    cluster = scattered(9, 90, seed, zones=zones)
    assert measure("regroup", cluster).restless == 0
    assert len(cluster.view.sets) == 3
    assert cluster.regroup_moves <= 1.5 * 90


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(12))
def test_any_cluster_comes_to_rest_and_a_new_driver_moves_almost_nothing(seed):
    rng = random.Random(seed)
    cluster = scattered(rng.randint(5, 13), shards := rng.randint(20, 120), seed, zones=rng.choice([1, 3, 4]))
    view, sets = cluster.view, len(cluster.view.sets)
    for shard in list(view.shards.values()):
        load = int(rng.paretovariate(1.5) * 300) * (seed % 2)
        view.put_shard(replace(shard, data_bytes=rng.randint(1, 60) * MIB, reads=load))
    cluster.rest()
    moves = cluster.replica_moves + cluster.regroup_moves
    for _ in range(60):
        cluster.round()
    assert cluster.replica_moves + cluster.regroup_moves <= moves + 2  # the search does not try all shards at once
    assert not view.crowded and not cluster.failed
    assert len(view.sets) <= sets
    assert all(abs(one.excess) <= one.tolerance + 1 for one in replica_distances(view).values())
    successor = with_new_driver(cluster)
    successor.rest()
    assert successor.replica_moves + successor.regroup_moves <= shards // 10


def test_two_shards_exchange_replicas_when_one_move_would_break_the_balance():
    view = with_shards(view_of("abcdef"), *CROSSED)
    assert sorted(map(steps_text, plans(view, regroup))) == ["+c ~c-d", "+d ~d-c"]
    assert len(view.sets) == 2


def test_an_exchange_keeps_the_bytes_in_bounds():
    view = with_shards(view_of("abcdef"), *CROSSED, data_bytes=MIB)
    for shard in 2, 3, 5, 8:  # c has its share without the last, which d holds
        view.put_shard(replace(view.shards[shard], data_bytes=900 * MIB))
    assert plans(view, regroup) == []


def test_a_loaded_shard_keeps_its_leader():
    crossed = [*CROSSED[:6], "dab", "cef"]
    assert plans(with_shards(view_of("abcdef"), *crossed), regroup)
    found = plans(with_shards(view_of("abcdef"), *crossed, reads=900), regroup)
    assert [plan.placement.leader for plan in found] == [crossed[plan.shard - 2][0] for plan in found]


def test_nothing_is_regrouped_while_a_node_is_down_or_onto_a_sick_one():
    assert plans(with_shards(view_of("abcdef", down="f"), *CROSSED), regroup) == []
    view = with_shards(view_of("abcdef"), *CROSSED)
    view.put_node(replace(view.nodes["c"], ailments=(Ailment.DAMAGE,)))
    assert all("c" not in plan.receivers for plan in plans(view, regroup))


def test_regrouping_leaves_room_for_repairs():
    cluster = scattered(12, 200, rules=Thresholds(operators_max=16, balance_tolerance=1))
    while cluster.round() or cluster.controller.running:
        running = [one.plan for one in cluster.controller.running.values() if one.plan.kind == Kind.REGROUP]
        receivers = [node for plan in running for node in plan.receivers]
        assert len(running) <= 4 and len(receivers) == len(set(receivers))
    assert cluster.regroup_moves > 100


@pytest.mark.parametrize("setting", ["rebalance", "regroup"])
def test_a_setting_stops_it(setting):
    cluster = scattered(9, 36, rules=Thresholds(**{setting: False}))
    cluster.rest()
    assert cluster.regroup_moves == 0


def test_a_new_keyspace_begins_on_a_preferred_set():
    view = with_shards(view_of("abcdef"), "ace", "bdf", "ace", "bdf", "abd")
    assert frozenset(choose_founders(view, 3)) in view.preferred(3).sets


@pytest.mark.parametrize("seed", range(30))
def test_balancing_for_load_and_for_counts_never_undo_each_other(seed):
    rng = random.Random(seed)
    rules = Thresholds(balance_tolerance=rng.choice([0.01, 0.05, 0.2]), rest_seconds=3)
    cluster = scattered(rng.randint(5, 12), rng.randint(20, 70), seed, rules=rules)
    for shard in list(cluster.view.shards.values()):
        load = int(rng.paretovariate(1.2) * 200) * (rng.random() < 0.7)
        cluster.view.put_shard(replace(shard, data_bytes=rng.randint(17, 60) * MIB, reads=load))
    assert cluster.rest() < 500
