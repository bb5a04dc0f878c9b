"""Replaces the PENDING revisions of a committed result with those that the shards assigned.

Invariant: a revision comes only from receipts that cover the operation's whole range. Receipts never change, so every
           retry computes the same result or none.
"""

from bisect import bisect_right
from collections.abc import Iterable

from msgspec.structs import replace

from kvstore import operations as ops
from kvstore.operations import Batch, BatchDone, Found, Item, Mismatch, Page, RangeDeleted, Result, Txn, TxnDone
from kvstore.operations.two_phase import PENDING, BranchResults, Committed, Receipt
from kvstore.server.state.exactly_once import KEY_REUSED


class MissingReceipt(Exception):
    """A part has not been resolved yet, or its shard no longer has the receipt."""


class Revisions:
    def __init__(self, receipts: Iterable[Receipt]) -> None:
        self._receipts = {receipt.start: receipt for receipt in receipts}
        self._starts = sorted(self._receipts)

    def fill(self, operation: Txn | Batch, committed: Committed) -> Result:
        """Raises MissingReceipt. The result may be another request's, if the caller reused a sequence number."""
        done = committed.result
        if isinstance(operation, Batch):
            if isinstance(done, Mismatch):
                return done
            if not isinstance(done, BatchDone) or len(done.results) != len(operation.operations):
                return KEY_REUSED
            pairs = zip(operation.operations, done.results, strict=True)
            results = [self._at(one.key).revision if result == PENDING else result for one, result in pairs]
            return BatchDone(max([one for one in results if isinstance(one, int)], default=0), results)
        branch = operation.then if committed.branch == "then" else operation.otherwise
        if not isinstance(done, TxnDone) or len(done.results) != len(branch):
            return KEY_REUSED
        return TxnDone(done.failed, self._branch(branch, done.results))

    def _branch(self, operations: list[ops.TxnOperation], pending: BranchResults) -> BranchResults:
        results = list(pending)
        for index, (operation, result) in enumerate(zip(operations, pending, strict=True)):
            key = ops.first_key(operation)
            if result == PENDING:
                results[index] = self._at(key).revision
            elif isinstance(result, Found):
                results[index] = self._record(key, result)
            elif isinstance(result, Page):
                results[index] = replace(result, items=[self._record(item.key, item) for item in result.items])
            elif isinstance(result, RangeDeleted) and result.deleted and isinstance(operation, ops.DeleteRange):
                results[index] = replace(result, revision=self._highest(key, operation.end))
        return results

    def _record[Record: (Found, Item)](self, key: bytes, record: Record) -> Record:
        if record.mod_revision != PENDING:
            return record
        revision = self._at(key).revision
        created = revision if record.create_revision == PENDING else record.create_revision
        return replace(record, mod_revision=revision, create_revision=created)

    def _highest(self, start: bytes, end: bytes) -> int:
        highest = 0
        while True:
            receipt = self._at(start)
            highest, start = max(highest, receipt.revision), receipt.end
            if not start or b"" < end <= start:
                return highest

    def _at(self, key: bytes) -> Receipt:
        if position := bisect_right(self._starts, key):
            receipt = self._receipts[self._starts[position - 1]]
            if not receipt.end or key < receipt.end:
                return receipt
        raise MissingReceipt
