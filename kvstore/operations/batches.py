"""Expresses a Batch as a Txn, and its result as the batch's own. Only a Txn can span shards, have a fence,
increment, or attach or keep a lease.

Invariant: a batch's Gets see the state before its writes, so they move to the front.
Invariant: a fence is the first condition.
"""

from collections.abc import Iterable
from typing import NamedTuple, cast

from msgspec.structs import astuple, replace

from kvstore.base.errors import FenceLost, Invalid
from kvstore.operations.keys import (
    Add,
    Batch,
    BatchDone,
    BatchOperation,
    Cas,
    Compare,
    Delete,
    Found,
    Get,
    KeptPut,
    LeasedPut,
    Mismatch,
    Put,
    Scan,
    TimedCas,
    TimedPut,
    Txn,
    TxnDone,
    TxnOperation,
)
from kvstore.operations.kinds import Result

TTL_AND_LEASE = "ttl= cannot be combined with lease="
KEPT_AND_NEW = "keep_ttl cannot be combined with ttl or lease"


class KeptCas(Cas, gc=False):
    """A Cas that keeps its key's TTL or lease. It is never sent: `as_txn` makes it a condition and a KeptPut."""


BatchStep = BatchOperation | Add
"""What a caller may put in a batch."""
_ONLY_IN_TXN = frozenset({LeasedPut, KeptPut, KeptCas, Add})


def batch_with(seq: int, steps: Iterable[BatchStep]) -> Batch:
    """If the steps `needs_txn`, the batch cannot be sent as it is."""
    return Batch(seq, cast(list[BatchOperation], list(steps)))


def needs_txn(operations: Iterable[BatchStep]) -> bool:
    """Whether only `as_txn` can express these operations."""
    return not _ONLY_IN_TXN.isdisjoint(map(type, operations))


def keeping_ttl[Write: Put | Cas](write: Write) -> Write:
    """The same write, but it keeps its key's TTL or lease. Raises Invalid."""
    if type(write) is Put:
        return cast(Write, KeptPut(*astuple(write)))
    if write.value is None:
        raise Invalid("a delete cannot keep a TTL")
    if type(write) is Cas:
        return cast(Write, KeptCas(*astuple(write)))
    raise Invalid(KEPT_AND_NEW)


class Fence(NamedTuple):
    """A write behind a fence applies only while the create revision of `key` is `token`."""

    key: bytes
    token: int

    def lost(self) -> FenceLost:
        return FenceLost(f"the fence {self.key!r} with token {self.token} was released or has expired")


def fenced(txn: Txn, fence: Fence | None) -> Txn:
    """Make the fence the first condition."""
    if fence is None:
        return txn
    if not all(isinstance(one, Get | Scan) for one in txn.otherwise):
        raise Invalid("with a fence, else may only read, because it also runs when the fence is lost")
    return replace(txn, conditions=[Compare(fence.key, "create_revision", "==", fence.token), *txn.conditions])


def unfenced(done: Result, fence: Fence | None) -> TxnDone:
    """The result of the transaction that was given to `fenced`. Raises FenceLost."""
    assert type(done) is TxnDone, f"a transaction returned {type(done).__name__}"
    if fence is None or done.failed is None:
        return done
    if done.failed == 0:
        raise fence.lost()
    return replace(done, failed=done.failed - 1)


def as_txn(batch: Batch, lease: int = 0) -> Txn:
    """The `otherwise` branch reads the current record for a Mismatch. Raises Invalid if a write cannot take `lease`."""
    if lease and any(isinstance(one, KeptPut | KeptCas) for one in batch.operations):
        raise Invalid(KEPT_AND_NEW)
    checked = [one for one in batch.operations if isinstance(one, Cas)]
    then = [_unconditional(batch.operations[index]) for index in _reads_first(batch)]
    return Txn(
        batch.seq,
        [_condition(one) for one in checked],
        [_leased(one, lease) for one in then] if lease else then,
        [Get(0, one.key) for one in checked],
    )


def batch_result(batch: Batch, done: TxnDone) -> BatchDone | Mismatch:
    """The result of `as_txn(batch)` as the batch's own. While the writes are PENDING, its revision is 0."""
    if done.failed is not None:
        checked = [index for index, one in enumerate(batch.operations) if isinstance(one, Cas)]
        current = done.results[done.failed]
        assert isinstance(current, Found | None)
        return Mismatch(checked[done.failed], current)
    results: list[int | Found | None] = [None] * len(batch.operations)
    for index, result in zip(_reads_first(batch), done.results, strict=True):
        assert isinstance(result, int | Found | None)
        results[index] = result
    return BatchDone(max([0, *(one for one in results if isinstance(one, int))]), results)


def _reads_first(batch: Batch) -> list[int]:
    return sorted(range(len(batch.operations)), key=lambda index: not isinstance(batch.operations[index], Get))


def _condition(cas: Cas) -> Compare:
    if cas.expected is not None:
        return Compare(cas.key, "value", "==", cas.expected)
    return Compare(cas.key, "mod_revision", "==", cas.revision or 0)


def _unconditional(operation: BatchOperation) -> TxnOperation:
    if not isinstance(operation, Cas):
        return operation
    if operation.value is None:
        return Delete(0, operation.key)
    if isinstance(operation, TimedCas):
        return TimedPut(0, operation.key, operation.value, operation.ttl_ms)
    is_new = operation.expected is None and not operation.revision
    return (KeptPut if isinstance(operation, KeptCas) and not is_new else Put)(0, operation.key, operation.value)


def _leased(operation: TxnOperation, lease: int) -> TxnOperation:
    if isinstance(operation, Delete):
        raise Invalid("a compare-and-set that deletes the key cannot have a lease")
    if isinstance(operation, TimedPut):
        raise Invalid(TTL_AND_LEASE)
    return LeasedPut(0, operation.key, operation.value, lease) if isinstance(operation, Put) else operation
