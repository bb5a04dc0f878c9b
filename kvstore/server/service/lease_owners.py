"""Writes the caller's name and prefixes into lease operations, so that apply can check them without the policy.

Invariant: the owner that a caller supplies is replaced, unless the caller administers the whole keyspace.
Invariant: a client's own ScopedOwner does not pass `set_owner`.
"""

from collections.abc import Sequence

from kvstore.base.errors import TooLarge
from kvstore.base.limits import MIB
from kvstore.operations import LeasedPut, Mutation, ReadOperation, Txn
from kvstore.operations.etcd import NestedTxn, Update, steps_of
from kvstore.operations.leases import GrantLease, InspectLease, ListLeases, RenewLease, RevokeLease, ScopedOwner

PREFIX_BYTES_MAX = 2 * MIB  # added to one frame, in which every lease operation repeats the caller's prefixes

Owned = GrantLease | RenewLease | RevokeLease | InspectLease | ListLeases | LeasedPut | NestedTxn
_KINDS = frozenset({GrantLease, RenewLease, RevokeLease, InspectLease, ListLeases, Txn, NestedTxn})


def owned_operations(operations: Sequence[Mutation | ReadOperation]) -> list[Owned]:
    if _KINDS.isdisjoint(map(type, operations)):
        return []
    found: list[Owned] = []
    for operation in operations:
        if type(operation) is NestedTxn:  # the outermost owner applies at every depth
            for step in steps_of(operation):
                if type(step) is Update and step.lease:
                    found.append(operation)
                    break
        elif isinstance(operation, Txn):
            found += [one for one in operation.then + operation.otherwise if isinstance(one, LeasedPut)]
        elif isinstance(operation, Owned):
            found.append(operation)
    return found


def set_owner(operations: Sequence[Owned], name: str, *, admin: bool, prefixes: tuple[bytes, ...] = ()) -> None:
    """Without `prefixes`, the keys of a lease are not checked. Raises TooLarge."""
    if len(operations) * sum(map(len, prefixes)) > PREFIX_BYTES_MAX:
        raise TooLarge("too many lease operations for a caller with so many grants: send fewer at a time")
    owner = ScopedOwner(name, prefixes) if prefixes else name
    for operation in operations:
        if isinstance(operation, GrantLease):
            operation.owner = (admin and operation.owner) or name
        elif not admin:
            operation.owner = owner
        elif isinstance(operation.owner, ScopedOwner):
            operation.owner = operation.owner.name
