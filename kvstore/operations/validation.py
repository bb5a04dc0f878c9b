"""Checks decoded operations against the limits. Every function raises Invalid or TooLarge."""

from itertools import pairwise

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import (
    BATCH_OPERATIONS_MAX,
    DELETE_RANGE_KEYS_MAX,
    KEY_BYTES_MAX,
    LONG_KEY_BYTES_MAX,
    POSITION_PIECES_MAX,
    RESTORE_RECORDS_MAX,
    REVISION_RESTORED_MAX,
    SCAN_BYTES_MAX,
    SCAN_KEYS_MAX,
    TTL_MS_MAX,
    TXN_OPERATIONS_MAX,
    TXN_READ_KEYS_MAX,
    Limits,
)
from kvstore.base.position import Piece
from kvstore.operations.counters import COUNTER_RANGE
from kvstore.operations.keys import (
    Add,
    Batch,
    BatchOperation,
    Cas,
    Condition,
    Delete,
    DeleteRange,
    Get,
    GetAt,
    GetTtl,
    Incr,
    KeyHistory,
    LeasedPut,
    Put,
    RangeIs,
    ReadChanges,
    Restore,
    Scan,
    SetTtl,
    TimedCas,
    TimedPut,
    TimedRestore,
    Txn,
)
from kvstore.operations.leases import check_lease_id
from kvstore.operations.two_phase import (
    Abort,
    Decide,
    Prepare,
    Resolve,
    TwoPhaseOperation,
)


def check_key(key: bytes) -> None:
    if not key:
        raise Invalid("the key is empty")
    if len(key) > LONG_KEY_BYTES_MAX:
        raise TooLarge(
            f"the key has {len(key)} bytes; at most {KEY_BYTES_MAX} are allowed, "
            f"or {LONG_KEY_BYTES_MAX} in a keyspace with long keys"
        )


def check_value(value: bytes, limits: Limits) -> None:
    if len(value) > limits.value_bytes_max:
        raise TooLarge(f"the value has {len(value)} bytes; at most {limits.value_bytes_max} are allowed")


def check_range(start: bytes, end: bytes) -> None:
    if len(start) > LONG_KEY_BYTES_MAX or len(end) > LONG_KEY_BYTES_MAX:
        raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
    if end and start > end:
        raise Invalid("the range start must not be greater than its end")


def _check_count(what: str, count: int, maximum: int) -> None:
    if not 0 < count <= maximum:
        raise Invalid(f"the {what} is {count}; it must be 1 to {maximum}")


def check_seq(seq: int) -> None:
    if not 0 <= seq < 1 << 63:
        raise Invalid("a sequence number must be 0 to 2^63 - 1")


def _check_revision(revision: int) -> None:
    if not 0 <= revision < 1 << 63:
        raise Invalid("a revision must be 0 to 2^63 - 1")


def _check_delta(delta: int) -> None:
    if delta not in COUNTER_RANGE:
        raise Invalid("an increment must fit in a signed 64-bit integer")


def check_ttl(ttl_ms: int, *, least: int) -> None:
    if not least <= ttl_ms <= TTL_MS_MAX:
        raise Invalid("a TTL must be between 1 millisecond and 10 years")


def check_position(pieces: list[Piece], end: bytes) -> None:
    """Raises Invalid unless the arguments form a Position. A bound may be the longest key followed by a zero byte."""
    _check_count("number of ranges in the position", len(pieces), POSITION_PIECES_MAX)
    bounds = [start for start, _ in pieces] + ([end] if end else [])
    if max(map(len, bounds)) > LONG_KEY_BYTES_MAX + 1 or any(low >= high for low, high in pairwise(bounds)):
        raise Invalid("the ranges of a position must be in key order and within the key size limit")
    if not all(-1 <= revision < 1 << 63 for _, revision in pieces):
        raise Invalid("the revisions of a position must be -1 to 2^63 - 1")


def check_read(operation: Get | Scan | GetTtl | GetAt | KeyHistory | ReadChanges) -> None:
    match operation:
        case Scan():
            check_range(operation.start, operation.end)
            _check_count("scan limit", operation.limit, SCAN_KEYS_MAX)
            _check_count("scan bytes_max", operation.bytes_max, SCAN_BYTES_MAX)
        case ReadChanges():
            check_range(operation.key[:-1], b"")  # like a bound of the position, it may have one byte more
            check_position(operation.pieces, operation.end)
        case GetAt():
            check_key(operation.key)
            _check_revision(operation.revision)
        case KeyHistory():
            check_key(operation.key)
            _check_revision(operation.before)
            _check_count("history limit", operation.limit, SCAN_KEYS_MAX)
        case _:
            check_key(operation.key)


def _check_cas(operation: Cas, limits: Limits) -> None:
    if (operation.revision is None) == (operation.expected is None):
        raise Invalid("a compare-and-set needs exactly one of revision and expected value")
    if operation.revision is not None:
        _check_revision(operation.revision)
    if operation.value is not None:
        check_value(operation.value, limits)
    if operation.expected is not None:
        check_value(operation.expected, limits)


def check_restore(operation: Restore, limits: Limits) -> None:
    """Raises Invalid, TooLarge."""
    if len(operation.key) > LONG_KEY_BYTES_MAX:
        raise TooLarge(f"the key has {len(operation.key)} bytes; at most {LONG_KEY_BYTES_MAX} are allowed")
    if not 0 <= operation.revision <= REVISION_RESTORED_MAX:
        raise Invalid(f"a restored revision must be 0 to {REVISION_RESTORED_MAX}")
    if len(operation.records) > RESTORE_RECORDS_MAX:
        raise Invalid(f"a restore may contain at most {RESTORE_RECORDS_MAX} records, not {len(operation.records)}")
    if isinstance(operation, TimedRestore):
        if len(operation.ttls_ms) != len(operation.records):
            raise Invalid("a restore needs one TTL per record")
        for ttl_ms in operation.ttls_ms:
            check_ttl(ttl_ms, least=0)
    for item in operation.records:
        check_key(item.key)
        check_value(item.value, limits)
        if not 0 < item.create_revision <= item.mod_revision <= operation.revision:
            raise Invalid(
                f"the revisions of the record {item.key!r} must satisfy 1 <= create <= mod <= {operation.revision}"
            )
        # Later writes increment the key version, which must still fit in 8 bytes on disk.
        if not 0 < item.version <= REVISION_RESTORED_MAX:
            raise Invalid(f"the version of the record {item.key!r} must be 1 to {REVISION_RESTORED_MAX}")


def check_mutation(
    operation: BatchOperation | Batch | Txn | DeleteRange | Restore | Incr | Add | SetTtl, limits: Limits
) -> None:
    check_seq(operation.seq)
    # The usual steps of a transaction come first, because an isinstance check that fails is slow for a Struct.
    if type(operation) is Put or type(operation) is Get or type(operation) is Delete:
        check_key(operation.key)
        if type(operation) is Put:
            check_value(operation.value, limits)
        return
    if isinstance(operation, TimedPut | TimedCas):
        check_ttl(operation.ttl_ms, least=1)
        if operation.value is None:
            raise Invalid("a delete cannot have a TTL")
    match operation:
        case Batch(operations=inner):
            if not 0 < len(inner) <= BATCH_OPERATIONS_MAX:
                raise Invalid(f"a batch must contain 1 to {BATCH_OPERATIONS_MAX} operations, not {len(inner)}")
            for one in inner:
                check_mutation(one, limits)
        case Txn():
            check_txn(operation, limits)
        case Restore():
            check_restore(operation, limits)
        case DeleteRange():
            check_range(operation.start, operation.end)
            _check_count("delete-range limit", operation.limit, DELETE_RANGE_KEYS_MAX)
        case Incr() | SetTtl():
            check_key(operation.key)
            check_ttl(operation.ttl_ms, least=0)
            if isinstance(operation, Incr):
                _check_delta(operation.delta)
        case Cas():
            check_key(operation.key)
            _check_cas(operation, limits)
        case Put():
            check_key(operation.key)
            check_value(operation.value, limits)
        case Add():
            check_key(operation.key)
            _check_delta(operation.delta)
        case _:
            check_key(operation.key)


def check_txn(txn: Txn, limits: Limits) -> None:
    """Raises Invalid, TooLarge."""
    if not 0 <= txn.age < 1 << 63:
        raise Invalid("a transaction's age must be 0 to 2^63 - 1")
    keys = sum(max(1, len(one.keys)) if isinstance(one, RangeIs) else 1 for one in txn.conditions)
    if keys > TXN_READ_KEYS_MAX:
        raise TooLarge(f"the transaction reads or compares {keys} keys; at most {TXN_READ_KEYS_MAX} are allowed")
    for condition in txn.conditions:
        _check_condition(condition, limits)
    for branch in (txn.then, txn.otherwise):
        if len(branch) > TXN_OPERATIONS_MAX:
            raise TooLarge(f"the transaction has {len(branch)} operations; at most {TXN_OPERATIONS_MAX} are allowed")
        for operation in branch:
            if isinstance(operation, Scan):
                check_read(operation)
            else:
                check_mutation(operation, limits)
            if isinstance(operation, LeasedPut):
                check_lease_id(operation.lease)


def _check_condition(condition: Condition, limits: Limits) -> None:
    if isinstance(condition, RangeIs):
        start, end = condition.start, condition.end
        check_range(start.removesuffix(b"\0"), b"")  # a bound may follow the longest key
        check_range(b"", end.removesuffix(b"\0"))
        if end and start > end:
            raise Invalid("the range start must not be greater than its end")
        for key, revision in condition.keys:
            check_key(key)
            _check_revision(revision)
            if key < start or (end and key >= end):
                raise Invalid("the keys of a range condition must be ascending and inside the range")
            start = key + b"\0"
        return
    check_key(condition.key)
    if isinstance(condition.operand, bytes) != (condition.target == "value"):
        raise Invalid("a value must be compared with bytes, and every other target with an integer")
    if isinstance(condition.operand, bytes):
        check_value(condition.operand, limits)
    elif condition.target == "lease" and condition.operand:
        check_lease_id(condition.operand)
    elif not 0 <= condition.operand < 1 << 63:
        raise Invalid("a compared number must be 0 to 2^63 - 1")


def check_two_phase(operation: TwoPhaseOperation, limits: Limits) -> None:
    check_seq(operation.seq)
    if isinstance(operation, Prepare | Resolve) and operation.end and operation.key >= operation.end:
        raise Invalid("the range of a transaction's part is empty")
    if isinstance(operation, Decide | Abort) and operation.key != operation.attempt.anchor:
        raise Invalid("a transaction is decided at its anchor")
    if isinstance(operation, Prepare) and operation.txn is not None:
        check_txn(operation.txn, limits)
