"""Sends conditional transactions, and expresses fenced and leased writes as such."""

from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from kvstore.base.errors import DiskFull, Invalid, KVError, Timeout, Unavailable
from kvstore.base.limits import KIB, PEER_MESSAGE_BYTES_MAX, Limits
from kvstore.client.answers import unexpected
from kvstore.client.batch import BatchOperation
from kvstore.client.dispatch.pending import MUTATION, KeySet
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.fence import Fence, checked_fence
from kvstore.client.quantities import LeaseRef, lease_id, ttl_ms
from kvstore.operations import (
    BatchDone,
    Cas,
    Condition,
    Delete,
    DeleteRange,
    Get,
    LeasedPut,
    Mismatch,
    Put,
    RangeIs,
    Scan,
    TimedPut,
    Txn,
    TxnDone,
    TxnOperation,
    check_txn,
    encode,
    first_key,
)
from kvstore.operations.batches import TTL_AND_LEASE, as_txn, batch_result, batch_with, fenced, unfenced
from kvstore.operations.begun_work import only_otherwise
from kvstore.operations.leases import home_key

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
    shape = KeySet(keys, ends, began)
    if txn.otherwise:
        shape.may_repeat, sent_at = True, submitter.loop.time()
    try:
        try:
            result = await submitter.submit(txn, keys[0], MUTATION, shape, timeout)
        except DiskFull as refusal:
            if not shape.may_repeat:
                raise
            result = await _after_refusal(submitter, txn, shape, sent_at + submitter.seconds(timeout), refusal)
    except KVError as error:
        if not error.definite and all(isinstance(one, (Get, Scan)) for one in (*txn.then, *txn.otherwise)):
            raise Unavailable("the read-only transaction got no response in time", definite=True) from error
        raise
    if type(result) is not TxnDone:
        raise unexpected(result)
    return result


async def _after_refusal(submitter: Submitter, txn: Txn, shape: KeySet, deadline: float, refusal: DiskFull) -> object:
    """A full store refuses a transaction for its `then`. Before waiting for room, learn whether that would apply."""
    key, shape.may_repeat = shape.keys[0], False
    if (check := only_otherwise(txn)) is not None and (left := deadline - submitter.loop.time()) > 0:
        with suppress(Timeout):  # of the check, which changes nothing
            done = await submitter.submit(check, key, MUTATION, shape, left)
            if type(done) is TxnDone and done.failed is not None:
                return done
    if (left := deadline - submitter.loop.time()) <= refusal.retry_after_ms / 1_000:
        raise refusal
    return await submitter.submit(txn, key, MUTATION, shape, left)


async def batch(
    submitter: Submitter,
    operations: Sequence[BatchOperation],
    fence: Fence | None,
    timeout: float | None,
    lease: LeaseRef | None = None,
) -> BatchDone | Mismatch:
    """Apply operations as a Batch would, behind a fence. `lease` applies to each write. Raises FenceLost."""
    checked, whole = checked_fence(fence), batch_with(0, operations)
    txn = fenced(as_txn(whole, 0 if lease is None else lease_id(lease)), checked)
    done = await send(submitter, make_txn(txn.conditions, txn.then, txn.otherwise), timeout)
    return batch_result(whole, unfenced(done, checked))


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
