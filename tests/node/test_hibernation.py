"""An idle real cluster hibernates without affecting clients, even when a hibernating leader's node dies."""

import asyncio

import pytest

from kvstore.testing import LocalCluster

ELECTION_MS = 400


def asleep(cluster: LocalCluster) -> bool:
    return not any(node.multiraft.core.hibernation.awake for node in cluster.nodes.values())


async def rest(cluster: LocalCluster) -> None:
    """Wait until no group has sent a message for two election timeouts, so that startup activity is over."""

    async def still() -> bool:
        before = sent(cluster)
        await asyncio.sleep(2 * ELECTION_MS / 1_000)
        return asleep(cluster) and sent(cluster) == before

    await cluster.until(still)


def sent(cluster: LocalCluster) -> list[int]:
    return [node.metrics.raft_messages_sent for node in cluster.nodes.values()]


@pytest.mark.slow
async def test_a_cluster_at_rest_sleeps_and_wakes() -> None:
    settings = {"election_ms": ELECTION_MS, "heartbeat_ms": 100}
    async with LocalCluster(nodes=3, **settings) as cluster, cluster.client() as kv:
        await kv.put(b"k", b"1")
        await rest(cluster)
        assert await kv.get(b"k") == b"1"

        await rest(cluster)
        victim = await cluster.leader()
        await cluster.kill(victim)
        await kv.put(b"k", b"2")
        assert (
            await cluster.leader() != victim
        )  # tests/server/multiraft/test_hibernation.py bounds the delay, on virtual time
        await rest(cluster)  # the dead node does not prevent hibernation
