"""Identifiers. None is ever reused."""

import random
from typing import NewType

NodeId = NewType("NodeId", str)
"""128 random bits in hex, generated with the data directory. A wiped directory is a new node."""
ClusterId = NewType("ClusterId", str)
BootId = NewType("BootId", str)
"""Changes on every process start."""
ShardId = NewType("ShardId", int)
"""Identifies a shard and its Raft group."""
ReplicaId = NewType("ReplicaId", int)
KeyspaceId = NewType("KeyspaceId", int)

META_SHARD = ShardId(1)
DEFAULT_SHARD = ShardId(2)
SYSTEM_KEYSPACE = KeyspaceId(0)
DEFAULT_KEYSPACE = KeyspaceId(1)
DEFAULT_KEYSPACE_NAME = "default"
LOCK_KEYSPACE = "kvstore-bucket-locks"  # kvctl keeps the locks of bucket files here; it is never backed up
NAME_PATTERN = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$"  # of keyspaces and nodes
FAMILY_DIGITS = 16


def random_id(rng: random.Random) -> str:
    """128 random bits as 32 hex digits. Give a `random.SystemRandom` outside simulation."""
    return f"{rng.getrandbits(128):032x}"


def family_of(cluster: str) -> str:
    """The part of a cluster id that recovery keeps. An archive recognizes its cluster's successors by it."""
    return cluster[-FAMILY_DIGITS:]


def recovered_id(cluster: str, rng: random.Random) -> str:
    """A new cluster id of the same family."""
    return random_id(rng)[:-FAMILY_DIGITS] + family_of(cluster)
