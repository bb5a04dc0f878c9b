"""Signed datagrams, and leader hints to put into them."""

from kvstore.base.shards import keyspace_prefix, keyspace_range
from kvstore.server.gossip.authentication import PacketAuthenticator
from kvstore.server.gossip.hint import Hint
from tests.server.gossip.histories import Shard

CLUSTER = "c" * 32
ONE, TWO, THREE = "1" * 32, "2" * 32, "3" * 32
SECRET, OTHER = b"s" * 32, b"t" * 32


def seal(
    node: str = TWO, *, secrets: tuple[bytes, ...] = (SECRET,), boots: int = 1, cluster: str = CLUSTER
) -> PacketAuthenticator:
    return PacketAuthenticator(cluster=cluster, node=node, boots=boots, secrets=secrets)


def changed(datagram: bytes, place: int) -> bytes:
    return datagram[:place] + bytes([datagram[place] ^ 1]) + datagram[place + 1 :]


PREFIX = keyspace_prefix(1)


def shard(start: bytes = b"", end: bytes = b"", **fields: int) -> Hint:
    one = Shard(2, PREFIX + start, PREFIX + end if end else keyspace_range(1)[1])
    for name, value in fields.items():
        setattr(one, name, value)
    return one.hint()
