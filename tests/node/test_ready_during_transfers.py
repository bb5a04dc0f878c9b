"""A leader transfer is no reason for a node to call itself unready."""

import asyncio

import pytest

from kvstore.base.ids import DEFAULT_SHARD
from tests.node.simulated import simulated_nodes


@pytest.mark.medium
@simulated_nodes()
async def test_every_node_stays_ready(nodes):
    async def transfer(node):
        replica = node.multiraft.core.replicas[DEFAULT_SHARD]
        replica.raw.transfer_leader(min(set(replica.raw.conf_state.voters) - {replica.replica_id}))
        node.multiraft.mark(replica)

    first, probes = nodes.leader(), []
    await nodes.on(first, transfer)
    for _ in range(20):
        probes += [asyncio.ensure_future(nodes.ready(name)) for name in nodes.names]
        await asyncio.sleep(0.001)
    assert all(await asyncio.gather(*probes))
    assert nodes.leader() != first
