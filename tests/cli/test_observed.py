"""What `kvctl top`, `doctor` and `explain` derive from the event feed."""

import pytest

from kvstore.cli.diagnosis.observed import _updates
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest
from kvstore.server.api.dashboard.standing import Trouble
from tests.cli.doctor import observe
from tests.server.api.sample_cluster import SampleCluster


def test_without_a_majority_no_shard_has_a_leader_or_load() -> None:
    cluster = SampleCluster(nodes=3, shards=30)
    assert all(node.leaders for node in observe(cluster).nodes.values())
    assert any(shard.load for shard in observe(cluster).shards)
    cluster.kill("n2", heal=False)
    cluster.kill("n3", heal=False)
    observed = observe(cluster)
    assert {(shard.leader, shard.load) for shard in observed.shards} == {(None, 0)}
    assert {shard.trouble for shard in observed.shards} == {Trouble.NO_QUORUM, Trouble.LEADERLESS}
    assert [node.leaders for node in observed.nodes.values()] == [0, 0, 0]


async def test_a_feed_that_keeps_ending_before_its_first_status_fails(monkeypatch) -> None:
    async def hello_only(session, endpoint):
        yield "unknown", {}

    monkeypatch.setattr("kvstore.cli.diagnosis.observed._events", hello_only)
    monkeypatch.setattr("kvstore.cli.diagnosis.observed.AGAIN_SECONDS", 0)
    with pytest.raises(CommandFailed, match="answered, but sent no status"):
        await anext(_updates(Rest(("http://127.0.0.1:1",), timeout=1)))
