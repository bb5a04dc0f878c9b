"""The keys and ranges that an operation reads or writes, and the part of a transaction that lies in a range.

All keys are user keys. An empty range end is the end of the keyspace.

Invariant: a transaction's footprint includes its `first_key`, so its anchor always takes part in a commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from kvstore import operations as ops
from kvstore.operations import Condition, DeleteRange, LeasedPut, RangeIs, Scan, Txn, TxnOperation
from kvstore.operations.etcd import CompareRange, NestedTxn, Range, Remove, Step, Update, steps_of
from kvstore.operations.leases import DeleteLeased, home_key
from kvstore.operations.snapshots import ScanAt

_WRITES = (ops.Put, ops.Delete, ops.Cas, ops.Incr, ops.SetTtl, DeleteLeased)
_READS = (ops.Get, ops.Compare, ops.GetTtl)
_RANGES = (Scan, DeleteRange, RangeIs)
_Step = TypeVar("_Step", bound=Condition | TxnOperation)


class Access(NamedTuple):
    """A read, or a write if `exclusive`, of the non-empty range [start, end)."""

    start: bytes
    end: bytes
    exclusive: bool

    @classmethod
    def of_key(cls, key: bytes, *, exclusive: bool) -> Access:
        return cls(key, key + b"\0", exclusive)


class Clipped(NamedTuple):
    """A part of a transaction, and the positions that its conditions and operations have in the whole."""

    txn: Txn
    conditions: list[int]
    then: list[int]
    otherwise: list[int]


def contains(start: bytes, end: bytes, key: bytes) -> bool:
    return start <= key and (not end or key < end)


def overlap(start: bytes, end: bytes, other_start: bytes, other_end: bytes) -> tuple[bytes, bytes] | None:
    low, high = max(start, other_start), min(end or other_end, other_end or end)
    return (low, high) if not high or low < high else None


def footprint(operation: ops.Mutation | ops.ReadOperation | Condition) -> list[Access]:
    """What must be unlocked for the operation to run. Empty if it ignores locks, as reads of history do."""
    if isinstance(operation, _WRITES):
        written = Access(operation.key, operation.key + b"\0", True)
        if isinstance(operation, LeasedPut):
            return [written, Access.of_key(home_key(operation.lease), exclusive=False)]
        return [written]
    if isinstance(operation, _READS):
        return [Access(operation.key, operation.key + b"\0", False)]
    if isinstance(operation, _RANGES) and not isinstance(operation, ScanAt):
        if operation.end and operation.start >= operation.end:
            return [Access.of_key(operation.start, exclusive=False)]
        return [Access(operation.start, operation.end, isinstance(operation, DeleteRange))]
    match operation:
        case Txn():
            steps = (*operation.conditions, *operation.then, *operation.otherwise)
            return [access for one in steps for access in footprint(one)] or [Access.of_key(b"", exclusive=False)]
        case ops.Batch():
            return [access for one in operation.operations for access in footprint(one)]
        case ops.Restore():
            return [Access.of_key(item.key, exclusive=True) for item in operation.records]
        case NestedTxn():
            return [access for step in steps_of(operation) for access in _step_footprint(step)]
        case Range():
            return _step_footprint(operation)
        case _:
            return []


def _step_footprint(step: Step) -> list[Access]:
    match step:
        case Update():
            return footprint(LeasedPut(0, step.key, b"", step.lease) if step.lease else ops.Put(0, step.key, b""))
        case Range() if step.revision:
            return []
        case Range() | CompareRange():
            access = Access(step.key, step.end, False)
        case Remove():
            access = Access(step.start, step.end, True)
        case _:
            return footprint(step)
    return [access] if not access.end or access.start < access.end else []


def clipped_accesses(accesses: Sequence[Access], start: bytes, end: bytes) -> list[Access]:
    return [Access(*part, one.exclusive) for one in accesses if (part := overlap(one.start, one.end, start, end))]


def fits(txn: Txn, start: bytes, end: bytes) -> bool:
    """Whether the transaction's whole footprint lies in [start, end)."""
    return all([start <= low and (not end or b"" < high <= end) for low, high, _ in footprint(txn)])


def clip(txn: Txn, start: bytes, end: bytes) -> Clipped:
    """The part in [start, end). A LeasedPut also belongs to the part with its lease's home, where it returns None."""
    conditions = _clip_all(txn.conditions, start, end)
    then, otherwise = _clip_all(txn.then, start, end), _clip_all(txn.otherwise, start, end)
    part = Txn(0, list(conditions.values()), list(then.values()), list(otherwise.values()), txn.age)
    return Clipped(part, list(conditions), list(then), list(otherwise))


def _clip_all(steps: Sequence[_Step], start: bytes, end: bytes) -> dict[int, _Step]:
    kept: dict[int, _Step] = {}
    for index, step in enumerate(steps):
        if not clipped_accesses(footprint(step), start, end):
            continue
        changes: dict[str, object] = {}
        if isinstance(step, _RANGES) and (part := overlap(step.start, step.end, start, end)):
            changes = {"start": part[0], "end": part[1]}
        if isinstance(step, RangeIs):
            changes["keys"] = [pair for pair in step.keys if contains(start, end, pair[0])]
        kept[index] = replace(step, **changes) if changes else step
    return kept
