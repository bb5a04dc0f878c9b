"""Runs a Batch as a Txn. A batch's Gets see the state before it, so they move to the front."""

from __future__ import annotations

from kvstore import operations as ops
from kvstore.operations import Batch, BatchDone, Cas, Compare, Found, Get, Mismatch, Txn, TxnDone


def as_txn(batch: Batch) -> Txn:
    """The `otherwise` branch reads the current record for a Mismatch."""
    checked = [one for one in batch.operations if isinstance(one, Cas)]
    return Txn(
        batch.seq,
        [_condition(one) for one in checked],
        [_unconditional(batch.operations[index]) for index in _reads_first(batch)],
        [Get(0, one.key) for one in checked],
    )


def batch_result(batch: Batch, done: TxnDone) -> BatchDone | Mismatch:
    """The result of `as_txn(batch)` as the batch's own. Its revision is set with those of the writes."""
    if done.failed is not None:
        checked = [index for index, one in enumerate(batch.operations) if isinstance(one, Cas)]
        current = done.results[done.failed]
        assert isinstance(current, Found | None)
        return Mismatch(checked[done.failed], current)
    results: list[int | Found | None] = [None] * len(batch.operations)
    for index, result in zip(_reads_first(batch), done.results, strict=True):
        assert isinstance(result, int | Found | None)
        results[index] = result
    return BatchDone(0, results)


def _reads_first(batch: Batch) -> list[int]:
    return sorted(range(len(batch.operations)), key=lambda index: not isinstance(batch.operations[index], Get))


def _condition(cas: Cas) -> Compare:
    if cas.expected is not None:
        return Compare(cas.key, "value", "==", cas.expected)
    return Compare(cas.key, "mod_revision", "==", cas.revision or 0)


def _unconditional(operation: ops.BatchOperation) -> ops.TxnOperation:
    if not isinstance(operation, Cas):
        return operation
    if operation.value is None:
        return ops.Delete(0, operation.key)
    if isinstance(operation, ops.TimedCas):
        return ops.TimedPut(0, operation.key, operation.value, operation.ttl_ms)
    return ops.Put(0, operation.key, operation.value)
