"""Evaluates a NestedTxn into the intents of conditional.py, whose invariants hold here too.

Invariant: the changes of an accepted transaction fit in one history block, so it never causes history to be dropped.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.limits import TXN_VISITED_KEYS_MAX
from kvstore.operations import Compare, Failure, Found, LeasedPut, Put
from kvstore.operations.etcd import (
    Changed,
    CompareRange,
    KeyValue,
    NestedDone,
    NestedTxn,
    Range,
    Ranged,
    Remove,
    Update,
)
from kvstore.operations.etcd_selection import select
from kvstore.state.apply import ANSWERS_TOO_LARGE, Executor
from kvstore.state.change_limits import CHANGES_TOO_LARGE
from kvstore.state.change_log import CHANGE_BYTES, REVISION_BYTES_MAX
from kvstore.state.conditional import Evaluation, Rejected, apply_intents, satisfies
from kvstore.state.etcd_refusals import MISSING_KEY, TOO_MANY_RANGES, unreadable
from kvstore.state.history import History
from kvstore.state.locks import Intent

# These numbers decide the results of apply, so they cannot change without a new log format.
_RESULT_BYTES: Final = 48  # an encoded KeyValue without its key and value, or a step's result without its keys
_REMOVAL_COST: Final = 300  # of the entry's budget per key, so that the largest Remove uses all of it
_SEARCHED_MAX: Final = 128 * TXN_VISITED_KEYS_MAX  # every range searches the transaction's earlier changes

_Path = tuple[bool, "list[Range | Update | Remove | _Path]"]
"""Whether a transaction's conditions hold, and the branch that runs."""


def execute_nested(executor: Executor, history: History, txn: NestedTxn) -> NestedDone | Failure:
    """Run a transaction that meets no lock."""
    result, intents = NestedEvaluation(executor, history, txn).evaluate()
    apply_intents(executor, intents)
    return result


class NestedEvaluation(Evaluation):
    __slots__ = ("_change_bytes", "_history", "_leases", "_searched", "_txn", "_unreadable")

    def __init__(self, executor: Executor, history: History, txn: NestedTxn) -> None:
        super().__init__(executor, executor.revision + 1)
        self._history = history
        self._txn = txn
        self._leases: dict[bytes, int] = {}  # of the keys updated so far
        self._change_bytes = self._searched = 0
        self._unreadable: Failure | None = None  # as in etcd, a refused Update takes precedence

    def evaluate(self) -> tuple[NestedDone | Failure, list[Intent]]:
        if self._budget <= 0:
            return ANSWERS_TOO_LARGE, []
        try:
            done = self._follow(self._choose(self._txn))
        except Rejected as rejected:
            return rejected.failure, []
        if self._change_bytes > REVISION_BYTES_MAX:
            return CHANGES_TOO_LARGE, []
        refused = self._unreadable or self.charge(self._result_bytes)
        return (done, self._intents) if refused is None else (refused, [])

    def _choose(self, txn: NestedTxn) -> _Path:
        succeeded = all(map(self._compare, txn.conditions))
        branch = txn.then if succeeded else txn.otherwise
        return succeeded, [self._choose(step) if isinstance(step, NestedTxn) else step for step in branch]

    def _compare(self, compare: Compare) -> bool:
        if not isinstance(compare, CompareRange):
            return self._holds(compare)
        actual = [
            self._lease(key) if compare.target == "lease" else getattr(record, compare.target)
            for key, record in self._pairs(compare.key, compare.end)
        ]
        return all(satisfies(one, compare) for one in actual or [0])

    def _follow(self, path: _Path) -> NestedDone:
        succeeded, steps = path
        results: list[Ranged | Changed | NestedDone | None] = []
        for step in steps:
            if isinstance(step, Update):
                results.append(self._update(step))
            elif isinstance(step, Range):
                results.append(self._select(step))
            elif isinstance(step, Remove):
                results.append(self._remove(step))
            else:
                results.append(self._follow(step))
        self._result_bytes += _RESULT_BYTES * len(results)
        return NestedDone(self._revision_so_far(), succeeded, results)

    def _revision_so_far(self) -> int:
        return self._revision if self._intents else self._executor.revision

    def _update(self, update: Update) -> Changed:
        key, value, lease = update.key, update.value, update.lease
        old = self._get(key)
        owner = "" if lease is None else self._txn.owner  # keeping another principal's lease attaches nothing
        if value is None or lease is None:
            if old is None:
                raise Rejected(self._missing(update))
            value = old.value if value is None else value
            lease = self._lease(key) if lease is None else lease
        previous = self._returned([self._item(key, old)]) if update.previous and old is not None else []
        self._put(LeasedPut(0, key, value, lease, owner) if lease else Put(0, key, value), blind=True)
        self._overwrite(key, value, old)
        self._leases[key] = lease
        self._change_bytes += CHANGE_BYTES + len(key) + len(value) + (0 if old is None else len(old.value))
        return Changed(self._revision, 1, previous)

    def _missing(self, update: Update) -> Failure:
        """etcd checks the lease before the key in a Put of its own, and after it in a transaction."""
        txn = self._txn
        if update.lease and txn.then == [update] and not (txn.conditions or txn.otherwise):
            return self._executor.leases.refusal(update.lease, txn.owner, update.key) or MISSING_KEY
        return MISSING_KEY

    def _remove(self, remove: Remove) -> Changed:
        pairs = self._pairs(remove.start, remove.end)
        previous = self._returned([self._item(*pair) for pair in pairs]) if remove.previous else []
        self._delete([key for key, _ in pairs])
        self._change_bytes += sum([CHANGE_BYTES + len(key) + len(record.value) for key, record in pairs])
        self._executor.budget -= _REMOVAL_COST * len(pairs)
        return Changed(self._revision_so_far(), len(pairs), previous)

    def _select(self, read: Range) -> Ranged | None:
        if read.revision:
            self._unreadable = self._unreadable or unreadable(read.revision, self._executor.revision, self._history)
            return None
        pairs = self._pairs(read.start, read.end)
        items, more = select(read, [] if read.count_only else [self._item(*pair) for pair in pairs])
        return Ranged(self._revision_so_far(), self._returned(items), len(pairs), more)

    def _pairs(self, start: bytes, end: bytes) -> list[tuple[bytes, Found]]:
        if end == start + b"\0":
            record = self._get(start)
            return [] if record is None else [(start, record)]
        self._searched += len(self._written)
        if self._searched > _SEARCHED_MAX:
            raise Rejected(TOO_MANY_RANGES)
        return list(self._range(start, end, TXN_VISITED_KEYS_MAX + 1))  # refuses before it reaches this limit

    def _lease(self, key: bytes) -> int:
        return self._leases[key] if key in self._leases else self._executor.lease_of(key)

    def _item(self, key: bytes, record: Found) -> KeyValue:
        return KeyValue(
            key, record.value, record.mod_revision, record.create_revision, record.version, self._lease(key)
        )

    def _returned(self, items: list[KeyValue]) -> list[KeyValue]:
        self._result_bytes += sum([_RESULT_BYTES + len(item.key) + len(item.value) for item in items])
        return items
