"""Writes the caller's name into lease operations, so that apply can check ownership without knowing the policy.

Invariant: the owner that a caller supplies is replaced, unless the caller administers the whole keyspace.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.operations import LeasedPut, Mutation, ReadOperation, Txn
from kvstore.operations.etcd import NestedTxn, Update, steps_of
from kvstore.operations.leases import GrantLease, InspectLease, ListLeases, RenewLease, RevokeLease

Owned = GrantLease | RenewLease | RevokeLease | InspectLease | ListLeases | LeasedPut | NestedTxn
_KINDS = frozenset({GrantLease, RenewLease, RevokeLease, InspectLease, ListLeases, Txn, NestedTxn})


def owned_operations(operations: Sequence[Mutation | ReadOperation]) -> list[Owned]:
    if _KINDS.isdisjoint(map(type, operations)):
        return []
    found: list[Owned] = []
    for operation in operations:
        if isinstance(operation, Txn):
            found += [one for one in operation.then + operation.otherwise if isinstance(one, LeasedPut)]
        elif isinstance(operation, NestedTxn):  # the outermost owner applies at every depth
            if any(isinstance(step, Update) and step.lease for step in steps_of(operation)):
                found.append(operation)
        elif isinstance(operation, Owned):
            found.append(operation)
    return found


def set_owner(operations: Sequence[Owned], name: str, *, admin: bool) -> None:
    for operation in operations:
        if not admin or (isinstance(operation, GrantLease) and not operation.owner):
            operation.owner = name
