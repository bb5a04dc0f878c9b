"""A shard's leader confirms a majority only from the replicas that it knows to follow."""

import pytest

from kvstore.admin import calls
from kvstore.base.ids import DEFAULT_SHARD
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.node.members import node_id, replicated


@pytest.mark.medium
async def test_a_new_leader_does_not_count_on_a_replica_that_ignores_it(monkeypatch):
    async with LocalCluster(nodes=3) as cluster:
        await replicated(cluster)
        former = cluster.nodes[await cluster.leader(DEFAULT_SHARD)]
        leader, deaf = (node for node in cluster.nodes.values() if node is not former)

        async def lacking(without):
            call = calls.confirm_majorities(node=node_id(leader), shards=[DEFAULT_SHARD], without=node_id(without))
            return (await leader.admin.at_leader(DEFAULT_SHARD, call)).shards

        core = deaf.host.core
        step = core._step
        monkeypatch.setattr(core, "_step", lambda one, message: one.group == DEFAULT_SHARD or step(one, message))
        await former.admin.transfer(DEFAULT_SHARD, leader.name)
        await until(lambda: leader.host.leads(DEFAULT_SHARD))
        assert await lacking(without=former) == [DEFAULT_SHARD]
        assert await lacking(without=deaf) == []
