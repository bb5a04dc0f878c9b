"""Sends conditional transactions, and expresses fenced and leased writes as such."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from kvstore.base.errors import Invalid, KVError, Unavailable
from kvstore.base.limits import KIB, PEER_MESSAGE_BYTES_MAX, Limits
from kvstore.client.answers import unexpected
from kvstore.client.batch import BatchOperation
from kvstore.client.fence import Fence, fence_conditions, fence_lost
from kvstore.client.pending import MUTATION, KeySet
from kvstore.client.quantities import LeaseRef, lease_id, ttl_ms
from kvstore.client.submitter import Submitter
from kvstore.operations import (
    BatchDone,
    Cas,
    Compare,
    Condition,
    Delete,
    DeleteRange,
    Get,
    LeasedPut,
    Mismatch,
    Put,
    RangeIs,
    Scan,
    TimedCas,
    TimedPut,
    Txn,
    TxnDone,
    TxnOperation,
    check_txn,
    encode,
    first_key,
)
from kvstore.operations.leases import home_key

TTL_AND_LEASE = "ttl= cannot be combined with lease="
_WIDEST = Limits(value_bytes_max=PEER_MESSAGE_BYTES_MAX // 2 - 64 * KIB, request_bytes_max=PEER_MESSAGE_BYTES_MAX // 2)
_decode = msgspec.msgpack.Decoder(Txn).decode


def make_put(key: bytes, value: bytes, ttl: float | None, lease: LeaseRef | None) -> Put:
    if lease is None:
        return Put(0, key, value) if ttl is None else TimedPut(0, key, value, ttl_ms(ttl))
    if ttl is not None:
        raise Invalid(TTL_AND_LEASE)
    return LeasedPut(0, key, value, lease_id(lease))


def make_txn(conditions: Iterable[Condition], then: Iterable[TxnOperation], otherwise: Iterable[TxnOperation]) -> Txn:
    """A type-checked copy of a caller's structs. Raises Invalid."""
    txn = Txn(0, list(conditions), list(then), list(otherwise))
    try:
        return _decode(encode(txn))
    except (msgspec.ValidationError, TypeError, OverflowError, UnicodeError) as error:
        text = str(error).replace("$[2]", "conditions").replace("$[3]", "then").replace("$[4]", "otherwise")
        raise Invalid(f"the transaction is malformed: {text}") from None


async def send(submitter: Submitter, txn: Txn, timeout: float | None, *, began: float | None = None) -> TxnDone:
    """`began` is the loop time from which the transaction's age counts."""
    check_txn(txn, _WIDEST)  # the node enforces its own size limits
    keys = [first_key(txn)]
    ends: list[bytes] = []
    for part in (*txn.conditions, *txn.then, *txn.otherwise):
        if isinstance(part, (RangeIs, Scan, DeleteRange)):
            keys.append(part.start)
            ends.append(part.end)
        else:
            keys.append(part.key)
            if isinstance(part, LeasedPut):
                keys.append(home_key(part.lease))
    try:
        result = await submitter.submit(txn, keys[0], MUTATION, KeySet(keys, ends, began), timeout)
    except KVError as error:
        if not error.definite and all(isinstance(one, (Get, Scan)) for one in (*txn.then, *txn.otherwise)):
            raise Unavailable("the read-only transaction got no response in time", definite=True) from error
        raise
    if type(result) is not TxnDone:
        raise unexpected(result)
    return result


async def batch(
    submitter: Submitter,
    operations: Sequence[BatchOperation],
    fence: Fence | None,
    timeout: float | None,
    lease: LeaseRef | None = None,
) -> BatchDone | Mismatch:
    """Apply operations as a Batch would, behind a fence. `lease` applies to each Cas. Raises FenceLost."""
    fences = fence_conditions(fence)
    checks = [(place, one) for place, one in enumerate(operations) if isinstance(one, Cas)]
    # A batch's reads see the state before its writes.
    order = sorted(range(len(operations)), key=lambda place: not isinstance(operations[place], Get))
    txn = make_txn(
        [*fences, *(_compare(cas) for _, cas in checks)],
        [_unconditional(operations[place], lease) for place in order],
        [Get(0, cas.key) for _, cas in checks],
    )
    done = await send(submitter, txn, timeout)
    results: list[Any] = done.results
    if done.failed is None:
        revision = max((result for result in results if type(result) is int), default=0)
        return BatchDone(revision, [result for _, result in sorted(zip(order, results, strict=True))])
    if (failed := done.failed - len(fences)) < 0:
        raise fence_lost(fences[0])
    return Mismatch(checks[failed][0], results[failed])


async def change(
    submitter: Submitter,
    operation: Put | Delete | Cas,
    fence: Fence | None,
    timeout: float | None,
    lease: LeaseRef | None = None,
) -> int | Mismatch:
    """One fenced or leased write, with the result that the plain write has."""
    result = await batch(submitter, [operation], fence, timeout, lease)
    return result.revision if isinstance(result, BatchDone) else result


def _compare(cas: Cas) -> Compare:
    if cas.revision is not None:
        return Compare(cas.key, "mod_revision", "==", cas.revision)
    return Compare(cas.key, "value", "==", cas.expected or b"")


def _unconditional(operation: BatchOperation, lease: LeaseRef | None) -> TxnOperation:
    if not isinstance(operation, Cas):
        return operation
    if operation.value is None:
        if lease is not None:
            raise Invalid("a compare-and-set that deletes the key cannot have a lease")
        return Delete(0, operation.key)
    if not isinstance(operation, TimedCas):
        return make_put(operation.key, operation.value, None, lease)
    if lease is not None:
        raise Invalid(TTL_AND_LEASE)
    return TimedPut(0, operation.key, operation.value, operation.ttl_ms)
