"""The part of a transaction that lies in a range.

All keys are user keys. An empty range end is the end of the keyspace.

Invariant: a transaction's footprint includes its `first_key`, so its anchor always takes part in a commit.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.base.key_ranges import overlap
from kvstore.operations import Condition, DeleteRange, RangeIs, Scan, Txn, TxnOperation
from kvstore.operations.traits import Access, footprint

_RANGES = (Scan, DeleteRange, RangeIs)


class Clipped(NamedTuple):
    """A part of a transaction, and the positions that its conditions and operations have in the whole."""

    txn: Txn
    conditions: list[int]
    then: list[int]
    otherwise: list[int]


def contains(start: bytes, end: bytes, key: bytes) -> bool:
    return start <= key and (not end or key < end)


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


def _clip_all[Step: Condition | TxnOperation](steps: Sequence[Step], start: bytes, end: bytes) -> dict[int, Step]:
    kept: dict[int, Step] = {}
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
