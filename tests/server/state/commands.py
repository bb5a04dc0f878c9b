"""Shorthand for the commands that attach a key to a lease, and merge two shards."""

from kvstore.base.shards import Replica, ShardDescriptor
from kvstore.operations import LeasedPut, Txn
from kvstore.server.state.command import CommitMerge, PrepareMerge
from kvstore.server.state.shard import ShardState

ID = 7  # its home key begins with "7"


def attach(*keys, lease=ID, owner=""):
    return Txn(0, [], [LeasedPut(0, key, b"1", lease, owner) for key in keys])


NODES = (Replica("n1", 1), Replica("n2", 2), Replica("n3", 3))


def prepare_of(right: ShardDescriptor, left: ShardDescriptor) -> PrepareMerge:
    return PrepareMerge(right.version, right.conf, left.id, left.start, left.version, left.conf)


def commit_of(right: ShardState, left: ShardDescriptor) -> CommitMerge:
    assert right.merging is not None
    return CommitMerge(left.version, left.conf, right.descriptor, right.merging.index, right.merging.term)
