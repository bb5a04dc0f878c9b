"""Shard descriptors and routes: a shard's range, epoch, replicas and leader.

Invariant: in a descriptor, `start < end`, and both are full keys (a 4-byte big-endian keyspace number, then the user
           key).
Invariant: `version` increases with each split and merge, `conf` with each membership change.
"""

from collections.abc import Iterable
from enum import IntEnum

import msgspec

from kvstore.base.ids import KeyspaceId

HIDDEN_KEY = b"(hidden)"  # what a listing shows for a key outside the caller's grants
VIEW_SHIFT = 32
"""On a client's stream, a route with rounded bounds has a mark in the bits of its `version` from this one on. It thus
replaces every route with real bounds in the client's table. Versions with different marks are not comparable."""


def keyspace_prefix(keyspace: int) -> bytes:
    """The prefix of every full key in the keyspace."""
    return keyspace.to_bytes(4, "big")


def keyspace_range(keyspace: int) -> tuple[bytes, bytes]:
    """[start, end) of all full keys of the keyspace."""
    return keyspace_prefix(keyspace), keyspace_prefix(keyspace + 1)


class ReplicaRole(IntEnum):
    VOTER = 1
    LEARNER = 2


class Replica(msgspec.Struct, array_like=True, frozen=True, gc=False):
    node: str  # NodeId
    replica_id: int
    role: ReplicaRole = ReplicaRole.VOTER


class ShardDescriptor(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Replicated with the shard's data, changed only by applied entries."""

    id: int
    keyspace: int
    start: bytes  # full key
    end: bytes  # full key, exclusive
    version: int
    conf: int
    replicas: tuple[Replica, ...]

    def covers(self, key: bytes) -> bool:
        return self.start <= key < self.end

    def replica_on(self, node: str) -> Replica | None:
        return next((replica for replica in self.replicas if replica.node == node), None)


class Route(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A client's view of a shard. `start` and `end` are user keys; an empty `end` is unbounded."""

    id: int
    keyspace: int
    start: bytes
    end: bytes
    version: int
    conf: int
    term: int  # the leader's term; 0 = unknown
    leader: str | None  # node name
    address: str | None  # HOST:PORT of the leader
    replicas: tuple[tuple[str, str, int], ...] = ()  # (node name, HOST:PORT, role)


def clamped(descriptor: ShardDescriptor, start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """The shard's part of a range of user keys, as internal keys. An empty `end` is the end of the keyspace."""
    prefix = keyspace_prefix(descriptor.keyspace)
    return max(prefix + start, descriptor.start), min(prefix + end, descriptor.end) if end else descriptor.end


def user_bounds(descriptor: ShardDescriptor) -> tuple[bytes, bytes]:
    """The descriptor's range in user keys; an end of b"" means no upper bound."""
    prefix = keyspace_prefix(KeyspaceId(descriptor.keyspace))
    start = descriptor.start[len(prefix) :]
    end = descriptor.end[len(prefix) :] if descriptor.end.startswith(prefix) else b""
    return start, end


def uncovered(keyspaces: Iterable[str], ranges: Iterable[tuple[str, bytes, bytes]]) -> list[str]:
    """The keyspaces with keys outside the ranges. A range is (keyspace, start, end), and an empty end is no bound."""
    reached: dict[str, bytes | None] = dict.fromkeys(keyspaces, b"")  # None: the last key
    for keyspace, start, end in sorted(ranges):
        if reached.get(keyspace) == start:
            reached[keyspace] = end or None
    return sorted(name for name, key in reached.items() if key is not None)


def loses_majority(voters: set[str], gone: Iterable[str]) -> bool:
    return 2 * len(voters.difference(gone)) <= len(voters)
