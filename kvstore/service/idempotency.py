"""Detects an Idempotency-Key that is reused for a different request.

The node that receives a REST write computes its fingerprint. The shard stores it with the result, and rejects a later
write that has the same key and another fingerprint.

Invariant: the fingerprint of a request is the same in every release, because a retry may reach any node.
"""

from __future__ import annotations

from hashlib import blake2b

from kvstore.operations import (
    Batch,
    BatchDone,
    Cas,
    DeleteRange,
    Failure,
    Found,
    Incr,
    Mismatch,
    Mutation,
    RangeDeleted,
    Result,
    Txn,
    TxnDone,
    encode,
)
from kvstore.operations.etcd import NestedDone, NestedTxn
from kvstore.state.exactly_once import KEY_REUSED


def fingerprint_of(operation: Mutation) -> bytes:
    return blake2b(encode(operation), digest_size=8).digest()


def checked_result(operation: Mutation, result: Result) -> Result:
    """The result, or KEY_REUSED if it belongs to another kind of operation.

    Results stored before the cluster reached version 0.3 have no fingerprint, so the shard returns them unchecked.
    """
    match result:
        case Failure():
            fits = True
        case Mismatch():
            fits = isinstance(operation, Cas | Batch | Incr)
        case Found():
            fits = isinstance(operation, Incr)
        case BatchDone():
            fits = isinstance(operation, Batch) and len(result.results) == len(operation.operations)
        case RangeDeleted():
            fits = isinstance(operation, DeleteRange)
        case TxnDone():
            fits = isinstance(operation, Txn)
        case NestedDone():
            fits = isinstance(operation, NestedTxn)
        case int():
            fits = not isinstance(operation, Batch | DeleteRange | Incr | Txn | NestedTxn)
        case _:
            fits = True  # no earlier version stores such a result
    return result if fits else KEY_REUSED
