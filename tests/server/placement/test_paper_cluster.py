"""On model clusters, balancing converges in close to the minimum number of moves, and then moves nothing."""

import random
from dataclasses import replace

import pytest
from msgspec import structs

from kvstore.server.meta.settings import Thresholds
from tests.server.placement.paper_cluster import RULES, PaperCluster, measure, scenarios, uniform_cluster

SMOOTHING = 1 / 16


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_nodes_that_join_are_filled_with_few_moves(seed: int) -> None:
    cluster = uniform_cluster(18, 600, random.Random(seed))
    cluster.rest()
    for number in (18, 19):
        cluster.add_node(number, zone=f"z{number % 5}")
    result = measure("join", cluster)
    assert result.restless == 0
    assert result.replicas_off <= 0.1
    assert result.leaders_off <= 0.1
    assert result.replica_moves <= 1.25 * result.replica_least


@pytest.mark.slow
def test_fifty_nodes_and_twenty_thousand_shards() -> None:
    """Five nodes join, one is lost, one is drained, three lead all the hot shards, and 200 shards grow."""
    for result in scenarios(50, 20_000, seed=1, rules=structs.replace(RULES, regroup=False)):
        assert result.restless == 0, result
        assert result.replica_moves <= 1.05 * result.replica_least, result
        assert result.replicas_off <= 0.1, result
        assert result.leaders_off <= 0.11, result
        assert result.load_off <= 0.21, result


@pytest.mark.slow
def test_the_same_changes_with_few_replica_sets() -> None:
    """A set's nodes share their hot shards, so spreading the load takes replica moves, and ends less even."""
    *changes, hot, grown = results = scenarios(20, 2_000, seed=1)
    for result in results:
        assert result.replicas_off <= 0.1, result
        assert result.leaders_off <= 0.11, result
    for result in changes:
        assert result.replica_moves <= 1.25 * result.replica_least, result
        assert result.regroup_moves <= 2_000, result  # one replica of each shard
    assert max(hot.load_off, grown.load_off) <= 0.45, hot


def test_a_drained_node_is_emptied_with_the_least_of_moves() -> None:
    cluster = uniform_cluster(10, 300, random.Random(1))
    cluster.rest()
    cluster.change_node("id003", draining=True)
    result = measure("drain", cluster)
    assert not cluster.view.replicas["id003"]
    assert result.replica_moves <= 1.25 * result.replica_least
    assert result.restless == 0


def test_balance_never_worsens_the_spread() -> None:
    rng = random.Random(5)
    cluster = PaperCluster(Thresholds(receiving_max=50, sending_max=50))
    nodes = [cluster.add_node(number, zone="xyz"[number % 3], host=f"h{number // 2}") for number in range(12)]
    for shard in range(2, 200):
        cluster.add_shard(shard, rng.sample(nodes[:6], 3))
    view = cluster.view
    crowding = {shard.id: view.crowding(shard.voters) for shard in view.shards.values()}
    while cluster.round() or cluster.controller.running:
        for shard in view.shards.values():
            if not shard.learners:
                assert view.crowding(shard.voters) <= crowding[shard.id]
                crowding[shard.id] = view.crowding(shard.voters)
    assert not view.crowded


@pytest.mark.slow
def test_load_that_varies_does_not_keep_leaders_moving() -> None:
    """After the first minutes, hardly any leader moves.

    Each shard's load varies by up to a third every second, and is smoothed as in reports.
    """
    rng = random.Random(2)
    cluster = uniform_cluster(6, 60, rng, zones=3)
    cluster.rest()
    view = cluster.view
    base = {shard: int(4_000 / (1 + rank) ** 0.5) for rank, shard in enumerate(sorted(view.shards))}
    smooth: dict[int, float] = dict(base)
    moved = []
    for _ in range(4):
        before = cluster.leader_moves
        for _ in range(100):
            for shard, load in base.items():
                smooth[shard] += (load * rng.uniform(0.67, 1.33) - smooth[shard]) * SMOOTHING
                view.put_shard(replace(view.shards[shard], reads=int(smooth[shard])))
            cluster.round()
        moved.append(cluster.leader_moves - before)
    assert moved[-1] <= 3, moved
