"""Evaluates a NestedTxn into the intents of conditional.py, whose invariants hold here too.

Invariant: the changes of an accepted transaction fit in one history block, so it never causes history to be dropped.
           Only the ranges that a SpreadEvaluation leaves to large_delete.py are exempt.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from kvstore.base.errors import Code
from kvstore.base.limits import MIB, TXN_VISITED_KEYS_MAX
from kvstore.base.position import Position
from kvstore.operations import Compare, Failure, Found, LeasedPut, Put
from kvstore.operations.clipping import contains
from kvstore.operations.etcd import (
    Changed,
    CompareRange,
    KeyValue,
    NestedDone,
    NestedTxn,
    PutAll,
    Range,
    Ranged,
    Remove,
    Update,
)
from kvstore.operations.etcd_selection import select
from kvstore.operations.leases import AttachKey
from kvstore.operations.traits import Access, footprint
from kvstore.server.state.apply import ANSWERS_TOO_LARGE, Executor
from kvstore.server.state.change_limits import CHANGES_TOO_LARGE
from kvstore.server.state.change_log import CHANGE_BYTES, REVISION_BYTES_MAX
from kvstore.server.state.conditional import Evaluation, Rejected, apply_intents, satisfies, visit_cost
from kvstore.server.state.deletion import Sweep
from kvstore.server.state.etcd_refusals import MISSING_KEY, TOO_MANY_RANGES, unreadable
from kvstore.server.state.history import History
from kvstore.server.state.locks import Intent
from kvstore.server.state.maintenance import RULES_0_4
from kvstore.storage.protocol import Known, value_bytes

# These numbers decide the results of apply, so they cannot change without a new log format.
_RESULT_BYTES: Final = 48  # an encoded KeyValue without its key and value, or a step's result without its keys
_REMOVAL_COST: Final = 300  # of the entry's budget per key, so that the largest Remove uses all of it
_SEARCHED_MAX: Final = 128 * TXN_VISITED_KEYS_MAX  # every range searches the transaction's earlier changes
SPREAD_KEYS = 5_000  # a transaction whose ranges delete more, without returning them, is spread over several entries
SPREAD_BYTES = 8 * MIB
SPREAD_OPERATIONS_MAX = 256  # in the branches that run; each range is compared with all the others

SPREAD: Final = Failure(int(Code.TOO_LARGE), "The transaction deletes too much for one step.")
"""Never sent: `large_delete.begin` takes over."""

_Path = tuple[bool, "list[Range | Update | Remove | _Path]"]
"""Whether a transaction's conditions hold, and the branch that runs."""


def execute_nested(
    executor: Executor, history: History, txn: NestedTxn, *, may_spread: bool = True
) -> NestedDone | Failure:
    """Run a transaction that meets no lock, or return SPREAD."""
    if (done := _replace_if(executor, txn)) is not None:
        return done
    budget, may_spread = executor.budget, may_spread and executor.rules >= RULES_0_4
    evaluation = NestedEvaluation(executor, history, txn, may_spread=may_spread)
    result, intents = evaluation.evaluate()
    if result is SPREAD:
        executor.spend(executor.budget - budget)  # a refund, for the next evaluation
    apply_intents(executor, intents, evaluation.known)
    return result


def execute_put_all(executor: Executor, puts: PutAll) -> int | Failure:
    """Run a transaction of puts that meets no lock. It has the limit on changes that NestedEvaluation applies."""
    if executor.budget <= 0:
        return ANSWERS_TOO_LARGE
    known: Known = {}
    keys = executor.full_keys(puts.keys)
    if refused := executor.oversize_of(keys, puts.values, known):
        return refused
    executor.spend(visit_cost(value_bytes(known.values()), len(known)))
    return executor.put_together(keys, puts.values, known)


def _replace_if(executor: Executor, txn: NestedTxn) -> NestedDone | None:
    """The hot path: a plain put whose one condition, on the same key's record, holds. Otherwise None.

    Invariant: the result, the changes and the entry's budget are exactly those that NestedEvaluation gives.
    """
    if len(txn.conditions) != 1 or len(txn.then) != 1 or executor.budget < _RESULT_BYTES:
        return None
    condition, update = txn.conditions[0], txn.then[0]
    if type(update) is not Update or update.value is None or update.lease != 0 or update.previous:
        return None
    if type(condition) is not Compare or condition.key != update.key or condition.target == "lease":
        return None
    key = executor.prefix + update.key
    old = executor.store.get(key)
    if not satisfies(0 if old is None else getattr(old, condition.target), condition):
        return None
    replaced = 0 if old is None else len(old.value)
    if CHANGE_BYTES + len(key) + len(update.value) + replaced > REVISION_BYTES_MAX:
        return None
    executor.spend(2 * visit_cost(replaced) + _RESULT_BYTES)
    revision = executor.write(key, update.value, old=old)
    return NestedDone(revision, True, [Changed(revision, 1)])


def _operations(path: _Path) -> list[Range | Update | Remove]:
    return [one for step in path[1] for one in (_operations(step) if isinstance(step, tuple) else [step])]


def _may_be_swept(remove: Remove) -> bool:
    return not remove.previous and remove.end != remove.start + b"\0"


def _unleased(key: bytes, record: Found) -> KeyValue:
    return KeyValue(key, record.value, record.mod_revision, record.create_revision, record.version, 0)


class NestedEvaluation(Evaluation):
    __slots__ = ("_change_bytes", "_history", "_leases", "_path", "_searched", "_spread_room", "_txn", "_unreadable")

    _path: _Path

    def __init__(self, executor: Executor, history: History, txn: NestedTxn, *, may_spread: bool = False) -> None:
        super().__init__(executor, executor.revision + 1)
        self._history = history
        self._spread_room = (SPREAD_KEYS, SPREAD_BYTES) if may_spread else None
        self._txn = txn
        self._leases: dict[bytes, int] = {}  # of the keys updated so far
        self._change_bytes = self._searched = 0
        self._unreadable: Failure | None = None  # as in etcd, a refused Update takes precedence

    def evaluate(self) -> tuple[NestedDone | Failure, list[Intent]]:
        if self._budget <= 0:
            return ANSWERS_TOO_LARGE, []
        try:
            self._path = self._choose(self._txn)
            done = self._follow(self._path)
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
        return self._remove_pairs(remove, self._pairs(remove.start, remove.end, spreads=_may_be_swept(remove)))

    def _remove_pairs(self, remove: Remove, pairs: list[tuple[bytes, Found]]) -> Changed:
        previous = self._returned([self._item(*pair) for pair in pairs]) if remove.previous else []
        self._delete([key for key, _ in pairs])
        self._change_bytes += sum([CHANGE_BYTES + len(key) + len(record.value) for key, record in pairs])
        self._executor.spend(_REMOVAL_COST * len(pairs))
        return Changed(self._revision_so_far(), len(pairs), previous)

    def _select(self, read: Range) -> Ranged | None:
        if read.revision:
            self._unreadable = self._unreadable or unreadable(read.revision, self._executor.revision, self._history)
            return None
        pairs = self._pairs(read.start, read.end)
        items, more = select(read, [] if read.count_only else [_unleased(*pair) for pair in pairs])
        items = [replace(one, lease=self._lease(one.key)) for one in items]  # a lookup costs more than all the rest
        return Ranged(self._revision_so_far(), self._returned(items), len(pairs), more)

    def _pairs(self, start: bytes, end: bytes, *, spreads: bool = False) -> list[tuple[bytes, Found]]:
        if end == start + b"\0":
            record = self._get(start)
            return [] if record is None else [(start, record)]
        self._searched += len(self._written)
        if self._searched > _SEARCHED_MAX:
            raise Rejected(TOO_MANY_RANGES)
        pairs = self._range(start, end, TXN_VISITED_KEYS_MAX + 1)  # refuses before it reaches this limit
        found: list[tuple[bytes, Found]] = []
        if spreads and self._spread_room is not None:
            keys_left, bytes_left = self._spread_room
            for pair in pairs:
                found.append(pair)
                keys_left, bytes_left = keys_left - 1, bytes_left - len(pair[0]) - len(pair[1].value)
                if keys_left < 0 or bytes_left < 0:
                    if len(_operations(self._path)) <= SPREAD_OPERATIONS_MAX:
                        raise Rejected(SPREAD)
                    break
            self._spread_room = None if keys_left < 0 or bytes_left < 0 else (keys_left, bytes_left)
        return [*found, *pairs]

    def _lease(self, key: bytes) -> int:
        return self._leases[key] if key in self._leases else self._executor.lease_of(key)

    def _item(self, key: bytes, record: Found) -> KeyValue:
        return replace(_unleased(key, record), lease=self._lease(key))

    def _returned(self, items: list[KeyValue]) -> list[KeyValue]:
        self._result_bytes += sum([_RESULT_BYTES + len(item.key) + len(item.value) for item in items])
        return items


class SpreadEvaluation(NestedEvaluation):
    """Does not read the ranges that it deletes, but lists them as `sweeps`. Later operations see them as empty.

    A key that the transaction also puts is deleted by an intent instead, so its writes stay together and in order.
    """

    __slots__ = ("_swept", "changes", "sweeps")

    def __init__(self, executor: Executor, history: History, txn: NestedTxn) -> None:
        super().__init__(executor, history, txn)
        self.sweeps: list[Sweep] = []  # none is empty
        self.changes = 0  # the Changed results so far
        self._swept = Position([(b"", 0)], b"")  # 1 where a sweep deletes

    @property
    def locks(self) -> list[Access]:
        return [lock for one in _operations(self._path) for lock in footprint(one) if lock.exclusive]

    @property
    def has_filters(self) -> bool:
        """Whether its result may depend on the number of its own revision."""
        return any(isinstance(one, Range) and one.filters for one in _operations(self._path))

    def evaluate(self) -> tuple[NestedDone | Failure, list[Intent]]:
        result, intents = super().evaluate()
        return result, [one for one in intents if not isinstance(one, AttachKey)]  # in one shard, the put does that

    def _revision_so_far(self) -> int:
        return self._revision if self.sweeps else super()._revision_so_far()

    def _update(self, update: Update) -> Changed:
        self.changes += 1
        return super()._update(update)

    def _remove(self, remove: Remove) -> Changed:
        self.changes += 1
        if not _may_be_swept(remove):
            return super()._remove(remove)
        put = sorted({one.key for one in _operations(self._path) if isinstance(one, Update)})
        pairs = [(key, old) for key in put if contains(remove.start, remove.end, key) and (old := self._get(key))]
        changed = self._remove_pairs(remove, pairs)
        for start, end in self._unswept(remove.start, remove.end):
            if next(self._stored(start, end, 1, reverse=False), None) is not None:
                self.sweeps.append(Sweep(start, end, self.changes - 1))
                self._swept.assign(start, end, 1)
        return Changed(self._revision_so_far(), changed.count)

    def _unswept(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        return [(low, high) for low, high, swept in self._swept.within(start, end) if not swept]

    def _get(self, key: bytes) -> Found | None:
        return None if key not in self._written and self._swept.at(key) else super()._get(key)

    def _stored(self, start: bytes, end: bytes, step: int, *, reverse: bool) -> Iterator[tuple[bytes, Found]]:
        assert not reverse
        for low, high in self._unswept(start, end):
            yield from super()._stored(low, high, step, reverse=False)
