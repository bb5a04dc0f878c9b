"""Several nodes per host: replicas stay apart, and the nodes of a host share its work."""

from __future__ import annotations

import pytest

from kvstore.meta.settings import Thresholds
from kvstore.placement.schedulers.replicas import replica_distances
from tests.placement.paper_cluster import PaperCluster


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
