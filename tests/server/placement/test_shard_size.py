"""Automatic shard sizes: early splits, growth, merges without flapping, and explicit settings."""

import random
from dataclasses import replace

import pytest

from kvstore.base.limits import GIB, MIB
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.model.shard_size import merge_bytes, split_bytes
from kvstore.server.placement.schedulers.split import split
from tests.server.placement.paper_cluster import PaperCluster
from tests.server.placement.views import plans, view_of, with_shards

BOTH = ("split_bytes", "merge_bytes")


@pytest.mark.parametrize(
    ("shards", "each", "automatic", "expected"),
    [
        (2, 500, BOTH, (64, 16)),
        (3, 10, BOTH, (64, 16)),
        (3, 100, BOTH, (200, 16)),
        (9, 100, BOTH, (600, 150)),
        (9, 900, BOTH, (1024, 256)),
        (9, 900, ("split_bytes",), (1024, 16)),
        (9, 900, (), (64, 16)),
    ],
)
def test_sizes_in_mib(shards: int, each: int, automatic: tuple[str, ...], expected: tuple[int, int]) -> None:
    view = with_shards(view_of("abc"), *["abc"] * shards, data_bytes=each * MIB)
    with_shards(view, "abc", first=99, keyspace=2, data_bytes=GIB)
    view.set_rules(view.thresholds, {}, automatic)
    assert (split_bytes(view, 1) / MIB, merge_bytes(view, 1) / MIB) == expected


def test_a_grown_shard_still_splits_by_load() -> None:
    view = with_shards(view_of("abc"), "abc", "abc", data_bytes=500 * MIB)
    with_shards(view, "abc", first=4, data_bytes=500 * MIB, reads=100_000)
    view.set_rules(view.thresholds, {}, BOTH)
    assert [(plan.shard, plan.kind.value) for plan in plans(view, split)] == [(4, "split by load")]


def automatic_cluster(nodes: int, shards: int) -> PaperCluster:
    cluster = PaperCluster(Thresholds(merge_after_seconds=0))
    cluster.view.set_rules(cluster.view.thresholds, {}, BOTH)
    ids = [cluster.add_node(number) for number in range(nodes)]
    for shard in range(2, 2 + shards):
        cluster.add_shard(shard, ids[:3], data_bytes=48 * MIB)
    return cluster


@pytest.mark.parametrize("nodes", [1, 3, 8])
def test_a_growing_keyspace_covers_every_node_with_few_shards(nodes: int) -> None:
    cluster, rng = automatic_cluster(nodes, 1), random.Random(nodes)
    view = cluster.view
    while view.keyspace_bytes[1] < 4 * GIB:
        for shard in list(view.shards.values()):
            view.put_shard(replace(shard, data_bytes=int(shard.data_bytes * rng.uniform(1, 1.4))))
        cluster.rest()
        assert len(view.shards) >= min(nodes, view.keyspace_bytes[1] // (64 * MIB))
    assert len(view.shards) <= 16
    assert all(shard.data_bytes < GIB for shard in view.shards.values())
    assert cluster.merges == 0


def test_small_shards_of_an_upgraded_cluster_merge_and_stay_merged() -> None:
    cluster = automatic_cluster(3, 80)
    cluster.rest()
    assert len(cluster.view.shards) == 80 - cluster.merges < 30
    assert cluster.view.keyspace_bytes[1] == 80 * 48 * MIB
