"""Decides whether a batch of operations may proceed.

Invariant: the gate runs before a write is proposed, never in apply, so its refusals are definite.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.base.errors import Forbidden
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.operations import Mutation, ReadOperation


class Gate:
    def admit(self, keyspace: int, operations: Sequence[Mutation | ReadOperation], *, write: bool) -> None:
        """Raises KVError if the batch is not allowed."""
        if write and keyspace == SYSTEM_KEYSPACE:
            raise Forbidden("the system keyspace is reserved for the store")
