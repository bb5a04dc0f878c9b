"""A transaction between two keys, and a cluster that has them in two shards."""

from kvstore.wire.stream import Mutate
from tests.client.fake_cluster import Cluster


async def transfer(source, target, txn):
    for key, value, change in zip((source, target), await txn.get_many([source, target]), (-1, 1), strict=True):
        txn.put(key, str(int(value or 0) + change))


def two_shards(commits=None):
    cluster = Cluster(splits=(b"m",))
    cluster.script = lambda node, frame: commits if isinstance(frame, Mutate) else None
    return cluster
