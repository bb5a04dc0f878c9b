"""Checks the operations of operations/etcd.py against the limits. Every function raises Invalid or TooLarge.

As in etcd, a range whose start is not below its end is empty, and compared numbers may be negative.
"""

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import ETCD_TXN_OPERATIONS_MAX, LONG_KEY_BYTES_MAX, Limits
from kvstore.operations.etcd import (
    CompareRange,
    NestedTxn,
    PutAll,
    Range,
    Remove,
    Update,
)
from kvstore.operations.keys import Compare
from kvstore.operations.leases import check_lease_id
from kvstore.operations.validation import check_key, check_seq, check_value

NESTED_DEPTH_MAX = 129  # as in etcd: the outermost transaction and 128 within it
NESTED_STEPS_MAX = 10_000  # conditions and operations, in both branches and at every depth
BOUND_BYTES_MAX = LONG_KEY_BYTES_MAX + 1  # a bound may follow the longest key


def check_nested(txn: NestedTxn, limits: Limits) -> None:
    check_seq(txn.seq)
    _check_txn(txn, limits, 1, NESTED_STEPS_MAX)


def check_put_all(puts: PutAll, limits: Limits) -> None:
    check_seq(puts.seq)
    if len(puts.keys) > ETCD_TXN_OPERATIONS_MAX:
        raise TooLarge(f"a transaction may put at most {ETCD_TXN_OPERATIONS_MAX} keys")
    if not 0 < len(puts.keys) == len(puts.values) == len(set(puts.keys)):
        raise Invalid("a transaction of puts needs distinct keys, and one value for each")
    check_key(min(puts.keys))
    check_key(max(puts.keys, key=len))
    check_value(max(puts.values, key=len), limits)


def _check_bounds(start: bytes, end: bytes) -> None:
    if len(start) > BOUND_BYTES_MAX or len(end) > BOUND_BYTES_MAX:
        raise TooLarge(f"a range bound exceeds {BOUND_BYTES_MAX} bytes")


def check_etcd_range(read: Range) -> None:
    if len(read.start) > BOUND_BYTES_MAX or len(read.end) > BOUND_BYTES_MAX:
        _check_bounds(read.start, read.end)
    if read.limit < 0 or read.revision < 0:
        raise Invalid("the limit and the revision of a range must not be negative")


def _check_compare(compare: Compare) -> None:
    if type(compare) is CompareRange:
        _check_bounds(compare.key, compare.end)
    else:
        check_key(compare.key)
    if isinstance(compare.operand, bytes) != (compare.target == "value"):
        raise Invalid("a value must be compared with bytes, and every other target with an integer")


def _check_txn(txn: NestedTxn, limits: Limits, depth: int, steps_left: int) -> int:
    """Return the steps that are left after this transaction."""
    if depth > NESTED_DEPTH_MAX:
        raise TooLarge(f"transactions may be nested at most {NESTED_DEPTH_MAX} deep")
    steps_left -= len(txn.conditions) + len(txn.then) + len(txn.otherwise)
    if steps_left < 0:
        raise TooLarge(f"a transaction may have at most {NESTED_STEPS_MAX} conditions and operations in total")
    for condition in txn.conditions:
        _check_compare(condition)
    for step in txn.then + txn.otherwise:
        if type(step) is Update:
            check_key(step.key)
            check_value(step.value or b"", limits)
            if step.lease:
                check_lease_id(step.lease)
        elif type(step) is Range:
            check_etcd_range(step)
        elif isinstance(step, Remove):
            _check_bounds(step.start, step.end)
        elif isinstance(step, NestedTxn):
            steps_left = _check_txn(step, limits, depth + 1, steps_left)
    return steps_left
