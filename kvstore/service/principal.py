"""A principal's role and grants, in a form that is cheap to check for every batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from kvstore.meta.policy import Access, Grant, Role
from kvstore.operations import (
    Batch,
    Cas,
    Compare,
    Condition,
    Delete,
    DeleteRange,
    Get,
    GetAt,
    GetTtl,
    Incr,
    KeyHistory,
    Mutation,
    Put,
    RangeIs,
    ReadChanges,
    ReadOperation,
    Restore,
    Scan,
    SetTtl,
    TimedRestore,
    Txn,
)
from kvstore.operations.etcd import (
    CompactTo,
    CompareRange,
    Describe,
    NestedTxn,
    Range,
    Remove,
    Step,
    Update,
    steps_of,
)
from kvstore.operations.imports import Import
from kvstore.operations.leases import GrantLease, LeaseRead, RenewLease, RevokeLease
from kvstore.operations.snapshots import RenewSnapshot, TakeSnapshot
from kvstore.operations.turns import TakeTurn

_LEVELS: tuple[Access, ...] = get_args(Access)
_RESTORES = frozenset({Restore, TimedRestore, Import})
_KEY_READS = (Get, GetTtl, GetAt, KeyHistory, Compare)
_KEY_WRITES = (Put, Delete, Cas, Incr, SetTtl, Update)
_ETCD_RANGES = (Range, CompareRange)


def has_restore(operations: Sequence[Mutation | ReadOperation]) -> bool:
    return not _RESTORES.isdisjoint(map(type, operations))


class Principal:
    def __init__(self, name: str, role: Role = "", grants: Sequence[Grant] = ()) -> None:
        self.name = name
        self.role = role
        self.grants = grants
        prefixes: dict[tuple[str, Access], set[bytes]] = {}
        for grant in grants:
            for access in _LEVELS[: _LEVELS.index(grant.access) + 1]:
                prefixes.setdefault((grant.keyspace, access), set()).add(grant.prefix)
        self._prefixes = {key: tuple(sorted(found)) for key, found in prefixes.items()}  # b"" comes first

    def sees(self, keyspace: str) -> bool:
        """Whether it may know the keyspace's name and shard bounds."""
        return bool(self.role) or self.has_grant(keyspace, "read")

    def has_grant(self, keyspace: str, access: Access) -> bool:
        """Whether it has this access to any part of the keyspace."""
        return self.role == "admin" or (keyspace, access) in self._prefixes

    def covers(self, keyspace: str, access: Access, start: bytes = b"", end: bytes = b"") -> bool:
        """Whether one grant contains all of [start, end). An empty `end` is unbounded."""
        if self.role == "admin":
            return True
        for prefix in self._prefixes.get((keyspace, access), ()):
            if start.startswith(prefix):
                stem = prefix.rstrip(b"\xff")
                if not stem or b"" < end <= stem[:-1] + bytes((stem[-1] + 1,)):
                    return True
        return False

    def allows(self, keyspace: str, operations: Sequence[Mutation | ReadOperation], *, write: bool) -> bool:
        """With a grant on the whole keyspace, no key is examined."""
        if write and has_restore(operations):  # it sets the revision of a whole shard
            return self.covers(keyspace, "admin")
        if len(operations) == 1 and isinstance(turn := operations[0], TakeTurn):  # a read that can delay writers
            return self.has_grant(keyspace, "write") and self.allows(
                keyspace, [Delete(0, key) for key in turn.keys], write=True
            )
        return self.covers(keyspace, "write" if write else "read") or self._allows_each(keyspace, operations)

    def _allows_each(self, keyspace: str, operations: Sequence[Mutation | ReadOperation | Condition | Step]) -> bool:
        readable = self._prefixes.get((keyspace, "read"), ())
        writable = self._prefixes.get((keyspace, "write"), ())
        for operation in operations:
            if isinstance(operation, _ETCD_RANGES):  # first, because a CompareRange is also a Compare
                allowed = self.covers(keyspace, "read", operation.key, operation.end)
            elif isinstance(operation, _KEY_READS):
                allowed = operation.key.startswith(readable)
            elif isinstance(operation, _KEY_WRITES):
                allowed = operation.key.startswith(writable)
            elif type(operation) is ReadChanges:  # its key only selects a shard
                allowed = self.covers(keyspace, "read", min(operation.pieces, default=(b"", 0))[0], operation.end)
            elif isinstance(operation, Scan | RangeIs | TakeSnapshot | RenewSnapshot):
                allowed = self.covers(keyspace, "read", operation.start, operation.end)
            elif isinstance(operation, DeleteRange | Remove):
                allowed = self.covers(keyspace, "write", operation.start, operation.end)
            elif isinstance(operation, GrantLease | RenewLease | RevokeLease):  # the shard checks the owner
                allowed = bool(writable)
            elif isinstance(operation, LeaseRead | Describe):
                allowed = bool(readable)
            elif type(operation) is NestedTxn:
                allowed = bool(readable) and self._allows_each(keyspace, steps_of(operation))
            elif type(operation) is CompactTo:  # it drops the history of every key
                allowed = self.covers(keyspace, "write")
            elif type(operation) is Txn:
                parts: list[Mutation | ReadOperation | Condition]
                parts = [*operation.conditions, *operation.then, *operation.otherwise]
                allowed = bool(readable) and self._allows_each(keyspace, parts)
            else:
                allowed = type(operation) is Batch and self._allows_each(keyspace, operation.operations)
            if not allowed:
                return False
        return True


ROOT = Principal("root", "admin")
UNRESTRICTED = Principal("", "admin")
"""A caller without credentials where none are required, or a peer's own request."""
