"""Which mutations a node still accepts when it is short of disk space or memory."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.operations import Delete, DeleteRange, Mutation, Put, Txn
from kvstore.operations.etcd import CompactTo, NestedTxn, has_updates
from kvstore.operations.leases import DeleteLeased, ForgetKeys, RenewLease, RevokeLease
from kvstore.operations.snapshots import ChangePin
from kvstore.operations.two_phase import FINISHING, Prepare


def adds_no_data(operation: Mutation) -> bool:
    match operation:
        case Prepare():
            return operation.txn is None or adds_no_data(operation.txn)
        case ChangePin() | CompactTo():
            return True
        case NestedTxn():
            return not has_updates(operation)
        case Txn():
            return not any(isinstance(one, Put) for one in (*operation.then, *operation.otherwise))
        case _:
            return isinstance(operation, Delete | DeleteRange | RenewLease | RevokeLease | DeleteLeased | ForgetKeys)


def is_essential(operations: Sequence[Mutation]) -> bool:
    """Whether a frame is never refused for lack of resources."""
    return all(isinstance(one, FINISHING) for one in operations)
