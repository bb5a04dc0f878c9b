"""The verdict on the records of real nodes: it names any replica that does not follow, and nothing else."""

import asyncio
from collections import deque

import pytest

from kvstore.base.verdict import judge
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from raft import MessageType, RawNode
from tests.node.gossip import all_alive
from tests.node.members import QUICK, replicated

pytestmark = pytest.mark.slow


def verdict_of(cluster):
    return judge([node.admin.status() for node in cluster.nodes.values()])


def not_following(cluster):
    reasons = verdict_of(cluster)["reasons"]
    return [(one["nodes"], one["shards"]) for one in reasons if one["kind"] == "not_following"]


async def needed_by(cluster, name, shards):
    progress = await cluster.nodes[name].admin.placement.drain_progress(name)
    return (progress["can_stop"], progress["needed_by"]) == (not shards, shards)


async def test_no_node_may_stop_on_account_of_a_replica_that_stores_entries_but_applies_none(monkeypatch):
    monkeypatch.setattr("kvstore.server.multiraft.health.lag.PATIENCE_MS", 500)
    async with LocalCluster(nodes=3, **QUICK) as cluster, cluster.client() as kv:
        await replicated(cluster)
        await cluster.nodes["n1"].admin.placement.set_settings({"rebalance": False})
        leader = await cluster.leader()
        await until(lambda: needed_by(cluster, leader, []))
        victim = next(name for name in cluster.nodes if name != leader)
        cluster.nodes[victim].multiraft.core.replicas[2].apply_queue.entries = deque(maxlen=0)
        await kv.put("k", "v")
        await until(lambda: not_following(cluster) == [([victim], [2])])
        assert await needed_by(cluster, leader, [2])


@pytest.mark.parametrize(
    "lost", [{MessageType.APPEND}, {MessageType.APPEND_REPLY}, set(MessageType)], ids=["appends", "replies", "all"]
)
async def test_a_replica_that_loses_messages_is_named_until_it_follows_again(monkeypatch, lost):
    monkeypatch.setattr("kvstore.server.multiraft.health.lag.PATIENCE_MS", 500)
    monkeypatch.setattr("kvstore.server.admin.monitoring.observation.LOOK_SECONDS", 0.2)
    async with LocalCluster(nodes=3, **QUICK) as cluster, cluster.client() as kv:
        await replicated(cluster)
        leader = await cluster.leader()
        victim = next(name for name in cluster.nodes if name != leader)
        own = cluster.nodes[victim].multiraft.core.replicas[2].replica_id
        group, step = [node.multiraft.core.replicas[2].raw for node in cluster.nodes.values()], RawNode.step

        def lossy(self, message):
            if not (self in group and own in (message.from_id, message.to_id) and message.type in lost):
                step(self, message)

        with monkeypatch.context() as patch:
            patch.setattr(RawNode, "step", lossy)
            await kv.put("k", "one entry is enough")
            await until(lambda: not_following(cluster) == [([victim], [2])])
            await until(lambda: needed_by(cluster, leader, [2]))
        await until(lambda: verdict_of(cluster)["state"] == "healthy")


async def test_writes_splits_merges_moves_and_sleep_raise_no_alarm():
    alarms = []

    async def watch():
        while True:  # this machine's load may make a node unhealthy
            alarms.extend(one for one in verdict_of(cluster)["reasons"] if one["kind"] != "unhealthy")
            await asyncio.sleep(0.005)

    async def write():
        while True:
            await asyncio.gather(kv.put("a", "v"), kv.put("z", "v"))

    async with LocalCluster(nodes=3, **QUICK) as cluster, cluster.client() as kv:
        await replicated(cluster)
        await until(lambda: verdict_of(cluster)["state"] == "healthy")
        admin = cluster.nodes["n1"].admin
        await admin.placement.set_settings({"rebalance": False})
        async with asyncio.TaskGroup() as tasks:
            watching, writing = tasks.create_task(watch()), tasks.create_task(write())
            for name in ("n2", "n3", "n1"):
                child = (await admin.split(2, b"m"))["child"]
                await admin.transfer(child, name)
                await admin.merge(2, child)
            await cluster.add("n4")
            await all_alive(cluster)
            await admin.add_replica(2, "n4")
            writing.cancel()
            await until(
                lambda: any(
                    node.multiraft.leads(2) and node.multiraft.led(2).raw.asleep for node in cluster.nodes.values()
                )
            )
            await asyncio.sleep(4.5)  # longer than the patience
            watching.cancel()
    assert alarms == []
