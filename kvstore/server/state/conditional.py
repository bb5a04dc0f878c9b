"""Evaluates a Txn without changing anything, and applies the writes that the evaluation planned.

A single entry does both at once. A two-phase commit evaluates at Prepare and writes at Resolve.

Invariant: every reason to refuse a transaction is found by the evaluation; `apply_intents` cannot fail.
Invariant: keys and bytes are counted here, not by the store, so results do not depend on what has been flushed.
"""

import operator
from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import islice
from typing import Final

import msgspec

from kvstore.base.errors import Code
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB, TXN_VISITED_BYTES_MAX, TXN_VISITED_KEYS_MAX
from kvstore.operations import (
    Add,
    Compare,
    Condition,
    Delete,
    DeleteRange,
    Failure,
    Found,
    Get,
    Item,
    KeptPut,
    LeasedPut,
    Page,
    Put,
    RangeDeleted,
    RangeIs,
    Scan,
    TimedPut,
    Txn,
    TxnDone,
    TxnOperation,
)
from kvstore.operations.clipping import contains
from kvstore.operations.counters import COUNTER_RANGE, incremented, largest_put, order, refusal
from kvstore.operations.leases import AttachKey, home_key
from kvstore.operations.two_phase import BranchResults
from kvstore.server.state.apply import ANSWERS_TOO_LARGE, Executor
from kvstore.server.state.locks import Intent
from kvstore.server.state.maintenance import RULES_0_7
from kvstore.server.state.reads import next_key
from kvstore.storage.protocol import ABSENT, Known

READS_TOO_MUCH: Final = Failure(
    int(Code.TOO_LARGE),
    f"A transaction may read or delete at most {TXN_VISITED_KEYS_MAX} keys and {TXN_VISITED_BYTES_MAX // MIB} MiB "
    "in one shard.",
)
RESULTS_TOO_LARGE: Final = Failure(
    int(Code.TOO_LARGE), "The values that this transaction reads are too large for one response."
)
DELETES_TOO_MUCH: Final = Failure(int(Code.TOO_LARGE), "A range that this transaction deletes exceeds its key limit.")
_OPERATORS: Final = {"==": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}
_ITEM_BYTES: Final = 40  # an encoded Item without its key and value
_VISIT_DISCOUNT: Final = 8  # reads also draw on the entry's result budget, which bounds the work of many transactions
_FIRST_STEP_KEYS: Final = 4
NOTHING_TO_KEEP: Final = Failure(
    int(Code.NOT_FOUND), "A put with keep_ttl found no key; it may have expired. Nothing was written."
)
_BLIND_WRITES: Final = frozenset({Put, TimedPut, LeasedPut})


class BranchPlan(msgspec.Struct, frozen=True, gc=False):
    """What a branch returns and writes."""

    results: BranchResults | Failure
    intents: list[Intent]
    result_bytes: int = 0


class Rejected(Exception):
    def __init__(self, failure: Failure) -> None:
        self.failure = failure


def execute_txn(executor: Executor, txn: Txn) -> TxnDone | Failure:
    """Run a transaction that lies in the shard and meets no lock."""
    evaluation = Evaluation(executor, executor.revision + 1)
    failed = evaluation.first_failed(txn.conditions)
    if failed is not None:
        if isinstance(failed, Failure):
            return failed
        executor.pauses.request_for_retry(txn, executor.stamp)
    plan = evaluation.plan(txn.then if failed is None else txn.otherwise)
    if not isinstance(plan.results, list):
        return plan.results
    if plan.result_bytes and (refused := evaluation.charge(plan.result_bytes)):
        return refused
    apply_intents(executor, plan.intents, evaluation.known)
    return TxnDone(failed, plan.results)


def apply_intents(executor: Executor, intents: Sequence[Intent], known: Known) -> int:
    """Write at one new revision and return it, or 0 if no key changes. It uses up `known`."""
    if len(intents) >= executor.many_keys and (puts := executor.plain_puts(intents)):
        return executor.put_together(*puts, known)
    revision, changed = executor.revision + 1, False
    for intent in intents:
        key = executor.prefix + intent.key
        if type(intent) is Put:  # an isinstance check that fails is slow for a Struct
            executor.write(key, intent.value, revision, 0, known.pop(key, ABSENT))
            changed = True
        elif type(intent) is KeptPut:
            old = known.pop(key) if key in known else executor.store.get(key)
            executor.update(key, intent.value, revision, old)
            changed = True
        elif type(intent) is Add:
            old = known.pop(key) if key in known else executor.store.get(key)
            # None only for a record that was lost after its Prepare. It stays lost, because its sum is unknown.
            if (total := incremented(old.value if old else None, intent.delta)) is not None:
                executor.update(key, total, revision, old)
                changed = True
        elif isinstance(intent, Put):
            ttl_ms = intent.ttl_ms if isinstance(intent, TimedPut) else 0
            executor.write(key, intent.value, revision, ttl_ms, known.pop(key, ABSENT))
            if isinstance(intent, LeasedPut):
                executor.leases.attach(key, intent.lease, revision)
            changed = True
        elif isinstance(intent, AttachKey):
            executor.leases.enlist(intent.lease, intent.attached)
        elif (old := known.pop(key) if key in known else executor.store.get(key)) is not None:
            executor.remove(key, old)
            changed = True
    return executor.end_batch(leased=executor.leases.has_keys) if changed else 0


def satisfies(actual: bytes | int, condition: Compare) -> bool:
    """The types differ when a missing key's value is compared."""
    return type(actual) is type(condition.operand) and _OPERATORS[condition.operator](actual, condition.operand)


def visit_cost(size: int, keys: int = 1) -> int:
    """What reading records takes from the entry's budget."""
    return keys * _ITEM_BYTES + size // _VISIT_DISCOUNT


class Evaluation:
    """Evaluates the part of one transaction in [start, end). Its writes appear in results with `revision`."""

    __slots__ = (
        "_attempt",
        "_bounds",
        "_budget",
        "_executor",
        "_intents",
        "_left",
        "_result_bytes",
        "_revision",
        "_room",
        "_written",
        "known",
    )

    def __init__(
        self, executor: Executor, revision: int, start: bytes = b"", end: bytes = b"", attempt: bytes = b""
    ) -> None:
        self._attempt = attempt  # its id, in a two-phase commit
        self._executor = executor
        self._revision = revision
        self._budget = executor.budget
        self._bounds = start, end
        self._left = self._room = TXN_VISITED_KEYS_MAX, TXN_VISITED_BYTES_MAX  # now, and at the start of a branch
        self._written: dict[bytes, Found | None] = {}
        self._intents: list[Intent] = []
        self._result_bytes = 0
        self.known: Known = {}  # the stored records that it has read

    def first_failed(self, conditions: Sequence[Condition]) -> int | Failure | None:
        """The index of the first condition that does not hold. Call before `plan`."""
        if self._budget <= 0:
            return ANSWERS_TOO_LARGE
        failed = None
        try:
            for index, condition in enumerate(conditions):
                if not self._holds(condition):
                    failed = index
                    break
        except Rejected as refused:
            return refused.failure
        self._room = self._left
        return failed

    def plan(self, branch: Sequence[TxnOperation]) -> BranchPlan:
        puts: list[Put] = []  # plain puts are their own plan
        for one in branch:
            if type(one) is not Put:
                return self._plan_steps(branch)
            puts.append(one)
        if refused := self._executor.oversize(puts, self.known):
            return BranchPlan(refused, [])
        return BranchPlan([self._revision] * len(branch), [*puts])

    def _plan_steps(self, branch: Sequence[TxnOperation]) -> BranchPlan:
        self._written, self._intents, self._result_bytes, self._left = {}, [], 0, self._room
        blind = _BLIND_WRITES.issuperset(map(type, branch))  # nothing can see the writes, so they need no reads
        try:
            results = [self._put(one, blind=blind) if isinstance(one, Put) else self._run(one) for one in branch]
        except Rejected as refused:
            return BranchPlan(refused.failure, [])
        if self._result_bytes > self._executor.limits.result_bytes_max:
            return BranchPlan(RESULTS_TOO_LARGE, [])
        settings = self._executor.settings
        if blind or (settings is not None and settings.etcd):  # otherwise the limit on reads covers the old values
            writes = [one for one in self._intents if not isinstance(one, (AttachKey, Add))]
            if not blind:
                writes += [largest_put(one) for one in self._intents if type(one) is Add]
            if (oversize := self._executor.oversize(writes, self.known)) is not None:
                return BranchPlan(oversize, [])
        return BranchPlan(results, self._intents, self._result_bytes)

    def charge(self, result_bytes: int) -> Failure | None:
        """Deduct results from the entry's budget, or return why they do not fit."""
        if result_bytes > max(0, self._budget):
            return RESULTS_TOO_LARGE if result_bytes > self._executor.limits.result_bytes_max else ANSWERS_TOO_LARGE
        self._executor.spend(result_bytes)
        return None

    def _holds(self, condition: Condition) -> bool:
        if isinstance(condition, RangeIs):
            pairs = self._range(condition.start, condition.end, len(condition.keys) + 1)
            return [(key, record.mod_revision) for key, record in pairs] == condition.keys
        actual: bytes | int
        if condition.target == "lease":
            attached = self._executor.leases.of_key(self._executor.prefix + condition.key)
            actual = 0 if attached is None else attached.lease
        else:
            record = self._get(condition.key)
            actual = 0 if record is None else getattr(record, condition.target)
            if type(actual) is bytes and condition.operator in "<>" and self._executor.rules >= RULES_0_7:
                assert isinstance(condition.operand, bytes)
                return bool(_OPERATORS[condition.operator](*order(actual, condition.operand)))
        return satisfies(actual, condition)

    def _put(self, put: Put, *, blind: bool) -> int | None:
        if isinstance(put, LeasedPut):
            if contains(*self._bounds, home_key(put.lease)):
                if (refused := self._executor.leases.refusal(put.lease, put.owner, put.key)) is not None:
                    raise Rejected(refused)
                self._intents.append(AttachKey(0, put.lease, put.key))  # a split may yet separate key and home
            if not contains(*self._bounds, put.key):
                return None
        elif type(put) is KeptPut and put.key not in self._written and self._get(put.key) is None:
            raise Rejected(NOTHING_TO_KEEP)
        self._intents.append(put)
        if not blind:
            self._overwrite(put.key, put.value, self._get(put.key))
        return self._revision

    def _overwrite(self, key: bytes, value: bytes, old: Found | None) -> None:
        """Show a write to the later operations."""
        created, version = (self._revision, 0) if old is None else (old.create_revision, old.version)
        self._written[key] = Found(value, self._revision, created, version + 1)

    def _add(self, add: Add) -> int:
        """Other attempts may change the value until this one is resolved. A repeated Prepare must still succeed, so
        neither its own earlier increments nor the value's length count against it."""
        executor, key = self._executor, add.key
        old = self._written[key] if key in self._written else executor.read(executor.prefix + key, self.known)
        self._visit(0)
        value, (down, up) = old.value if old else None, executor.locks.swing(key, without=self._attempt)
        total = incremented(value, add.delta)
        if total is None or int(total) + down not in COUNTER_RANGE or int(total) + up not in COUNTER_RANGE:
            executor.spend(visit_cost(len(value or b""), 0))
            error = refusal(key, value)
            raise Rejected(Failure(int(error.code), error.message, reason=error.reason))
        executor.pauses.note_increment(key, executor.stamp)
        self._intents.append(add)
        self._overwrite(key, total, old)
        return self._revision

    def _run(self, operation: Get | Scan | Add | Delete | DeleteRange) -> int | Found | Page | RangeDeleted | None:
        match operation:
            case Get():
                record = self._get(operation.key)
                self._result_bytes += 0 if record is None else len(record.value)
                return record
            case Scan():
                return self._scan(operation)
            case Delete():
                return self._delete([] if self._get(operation.key) is None else [operation.key])
            case DeleteRange():
                keys = [key for key, _ in self._range(operation.start, operation.end, operation.limit + 1)]
                if len(keys) > operation.limit:
                    raise Rejected(DELETES_TOO_MUCH)
                return RangeDeleted(len(keys), self._delete(keys), None)
            case Add():
                return self._add(operation)

    def _delete(self, keys: list[bytes]) -> int:
        self._written.update(dict.fromkeys(keys))
        self._intents += [Delete(0, key) for key in keys]
        return self._revision if keys else 0

    def _scan(self, scan: Scan) -> Page:
        items: list[Item] = []
        size, cursor = 0, None
        for key, record in self._range(scan.start, scan.end, scan.limit + 1, reverse=scan.reverse):
            if items and (len(items) >= scan.limit or size >= scan.bytes_max):
                cursor = items[-1].key if scan.reverse else next_key(items[-1].key, self._executor.key_bytes_max)
                break
            items.append(Item(key, record.value, record.mod_revision, record.create_revision, record.version))
            size += len(key) + len(record.value)
        self._result_bytes += size + _ITEM_BYTES * len(items)
        return Page(items, cursor, self._executor.revision)

    def _get(self, key: bytes) -> Found | None:
        if key in self._written:
            return self._written[key]
        record = self._executor.read(self._executor.prefix + key, self.known)
        self._visit(0 if record is None else len(record.value))
        return record

    def _range(self, start: bytes, end: bytes, limit: int, *, reverse: bool = False) -> Iterator[tuple[bytes, Found]]:
        """The first records of a range, as the branch's earlier writes left it."""
        own = [(key, record) for key, record in self._written.items() if record and contains(start, end, key)]
        self._executor.spend(_ITEM_BYTES * len(self._written) // _VISIT_DISCOUNT)
        self._visit(0, len(own))
        stored = self._stored(start, end, min(limit, _FIRST_STEP_KEYS), reverse=reverse)
        return islice(merge(stored, sorted(own, reverse=reverse), reverse=reverse), limit)

    def _stored(self, start: bytes, end: bytes, step: int, *, reverse: bool) -> Iterator[tuple[bytes, Found]]:
        """Only consumed records count towards the limits, so the steps grow with what was consumed."""
        executor = self._executor
        low, high = executor.bounds(start, end)
        more = True
        while more and low < high:
            pairs, more = executor.store.scan(low, high, limit=step, bytes_max=MIB, reverse=reverse)
            for full_key, record in pairs:
                key, self.known[full_key] = full_key[KEYSPACE_PREFIX_BYTES:], record
                self._visit(len(key) + len(record.value))
                if key not in self._written:
                    yield key, record
            if more:
                step = 2 * len(pairs)
                low, high = (low, pairs[-1][0]) if reverse else (pairs[-1][0] + b"\0", high)

    def _visit(self, size: int, keys: int = 1) -> None:
        self._executor.spend(visit_cost(size, keys))
        self._left = self._left[0] - keys, self._left[1] - size
        if self._left[0] < 0 or self._left[1] < 0:
            raise Rejected(READS_TOO_MUCH)
