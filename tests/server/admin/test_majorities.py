"""What nodes conclude about a majority that is missing, or only seems to be there."""

import pytest

from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.server.admin.peers import calls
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

        core = deaf.multiraft.core
        step = core._step
        monkeypatch.setattr(core, "_step", lambda one, message: one.group == DEFAULT_SHARD or step(one, message))
        await former.admin.transfer(DEFAULT_SHARD, leader.name)
        await until(lambda: leader.multiraft.leads(DEFAULT_SHARD))
        assert await lacking(without=former) == [DEFAULT_SHARD]
        assert await lacking(without=deaf) == []


@pytest.mark.medium
async def test_a_node_that_restarts_alone_lists_the_members_that_it_misses():
    async with LocalCluster(nodes=3, flush_interval_ms=100) as cluster:
        await replicated(cluster)
        node = cluster.nodes["n1"]
        meta = node.multiraft.core.replicas[META_SHARD]
        await until(lambda: (records := node.admin.local_records()) and len(records.members) == 3)
        applied = meta.state.applied_index
        await until(lambda: node.multiraft.environment.state_store.shards()[META_SHARD].applied_index >= applied)
        for name in ("n1", "n2", "n3"):
            await cluster.kill(name)
        members = await (await cluster.start("n1")).admin.members()
        assert [(one["name"], one["state"]) for one in members] == [("n1", "alive"), ("n2", "dead"), ("n3", "dead")]
