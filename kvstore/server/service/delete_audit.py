"""Audits range deletes and compactions, on the node that receives them from a client.

Invariant: each principal has its own rate limit in each keyspace. Deletes beyond it are merged into one line, not
           dropped, so a flood hides neither another caller's delete nor one's own.
Invariant: a request that definitely deleted nothing leaves no line.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from urllib.parse import quote

from kvstore.base.clock import Clock
from kvstore.base.rate_limit import Throttle
from kvstore.operations import DeletePage, DeleteRange, Failure, RangeDeleted, Txn, TxnDone
from kvstore.operations.etcd import Changed, CompactTo, NestedDone, NestedTxn, Range, Remove, Update, steps_of
from kvstore.server.service.audit import AuditLog
from kvstore.server.service.authenticator import Caller

LINES_PER_SECOND = 2  # per principal and keyspace, besides the merged ones
LINES_BURST = 100
MERGE_SECONDS = 1.0
_KINDS = frozenset({DeleteRange, DeletePage, Txn, NestedTxn, CompactTo})
_NO_DELETES = frozenset({Range, Update})


@dataclass(slots=True)
class _Deleted:
    """One range, or the smallest that contains several."""

    start: bytes
    end: bytes
    keys: int = 0
    uncounted: int = 0  # ranges that add nothing to `keys`, because their result is not known
    ranges: int = 1
    address: str = ""

    def merge(self, other: _Deleted) -> None:
        self.start = min(self.start, other.start)
        self.end = self.end and other.end and max(self.end, other.end)
        self.keys += other.keys
        self.uncounted += other.uncounted
        self.ranges += other.ranges
        if self.address != other.address:
            self.address = ""


def is_audited(operations: Sequence[object]) -> bool:
    if _KINDS.isdisjoint(map(type, operations)):
        return False
    for one in operations:
        if type(one) is NestedTxn and _NO_DELETES.issuperset(map(type, one.then + one.otherwise)):
            continue
        if type(one) is CompactTo or any(_deletions(one, None)):
            return True
    return False


def _deletions(operation: object, result: object) -> Iterator[_Deleted]:
    """The ranges that the operation deleted, or without a result, those that it may have deleted."""
    steps: Sequence[object] = ()
    results: Sequence[object] = ()
    if isinstance(operation, DeleteRange | Remove):
        if isinstance(operation, DeleteRange) or operation.end != operation.start + b"\0":  # not etcd's single key
            if not isinstance(result, RangeDeleted | Changed):
                yield _Deleted(operation.start, operation.end, uncounted=1)
            elif keys := result.deleted if isinstance(result, RangeDeleted) else result.count:
                yield _Deleted(operation.start, operation.end, keys)
    elif isinstance(operation, Txn):
        steps = operation.then + operation.otherwise
        if isinstance(result, TxnDone):  # its results are empty if the caller asked for none
            steps, results = operation.then if result.failed is None else operation.otherwise, result.results
    elif isinstance(operation, NestedTxn):
        if isinstance(result, NestedDone):
            steps, results = operation.then if result.succeeded else operation.otherwise, result.results
        else:
            steps = steps_of(operation)
    for step, outcome in zip_longest(steps, results):
        if type(step) is DeleteRange or type(step) is Remove or type(step) is NestedTxn:
            yield from _deletions(step, outcome)


class DeleteAudit:
    def __init__(self, log: AuditLog, clock: Clock, keyspaces: Callable[[], Mapping[str, int]]) -> None:
        self._log = log
        self._clock = clock
        self._keyspaces = keyspaces
        self._throttle = Throttle(per_second=LINES_PER_SECOND, burst=LINES_BURST)
        self._merged: dict[tuple[str, int], _Deleted] = {}  # by principal and keyspace
        self._timer: asyncio.TimerHandle | None = None

    def record(self, caller: Caller, keyspace: int, operations: Sequence[object], results: Sequence[object]) -> None:
        """`results` is empty if the outcome of the whole request is unknown."""
        for operation, result in zip_longest(operations, results):
            if isinstance(result, Failure) and result.definite:
                continue
            if isinstance(operation, CompactTo):
                name = self._name(keyspace)
                self._log.record(
                    "compact", principal=caller.name, address=caller.address, action=f"compact {name}",
                    keyspace=name, revision=operation.revision, outcome="OK" if type(result) is int else "unknown",
                )  # fmt: skip
            for deleted in _deletions(operation, result):
                deleted.address = caller.address
                self._add(caller.name, keyspace, deleted)

    def flush(self) -> None:
        """Write the merged lines. Call it last when the node stops."""
        if self._timer is not None:
            self._timer.cancel()
        merged, self._merged, self._timer = self._merged, {}, None
        for (principal, keyspace), deleted in merged.items():
            self._write(principal, keyspace, deleted)

    def _add(self, principal: str, keyspace: int, deleted: _Deleted) -> None:
        if (earlier := self._merged.get((principal, keyspace))) is not None:
            earlier.merge(deleted)
        elif self._throttle.allows(f"{keyspace}/{principal}", self._clock.boot_ms()):
            self._write(principal, keyspace, deleted)
        else:
            self._merged[principal, keyspace] = deleted
            self._timer = self._timer or asyncio.get_running_loop().call_later(MERGE_SECONDS, self.flush)

    def _write(self, principal: str, keyspace: int, deleted: _Deleted) -> None:
        name = self._name(keyspace)
        self._log.write(
            "delete_range",
            principal=principal,
            address=deleted.address,
            action=f"delete_range {name}",
            keyspace=name,
            start=quote(deleted.start),
            end=quote(deleted.end),
            deleted=deleted.keys,
            ranges=deleted.ranges,
            uncounted=deleted.uncounted,
        )

    def _name(self, keyspace: int) -> str:
        return next((name for name, number in self._keyspaces().items() if number == keyspace), str(keyspace))
