"""A restore from disk snapshots can take the meta group further back than the shards."""

import pytest

from kvstore.base.ids import META_SHARD
from kvstore.operations import Batch, Delete
from kvstore.server.meta import keyspaces, shard_ids
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.node.keyspaces import create

pytestmark = pytest.mark.medium


async def test_no_shard_id_or_keyspace_number_in_use_is_allocated_again():
    async with LocalCluster(nodes=1) as cluster:
        node = cluster.nodes[await cluster.leader(META_SHARD)]
        replicas = node.multiraft.core.replicas

        async def forget_counters():
            await node.admin.write_meta(Batch(0, [Delete(0, shard_ids.KEY), Delete(0, keyspaces.NEXT_NUMBER)]))

        await create(cluster, "first")
        await forget_counters()
        await create(cluster, "second")
        await forget_counters()
        await node.admin.split(2, b"m")
        await until(lambda: len(replicas) == 5)
        assert {group: one.state.descriptor.keyspace for group, one in replicas.items()} == {
            1: 0,
            2: 1,
            3: 2,
            4: 3,
            5: 1,
        }
