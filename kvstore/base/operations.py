"""Key operations and their results: MessagePack arrays, identical on the wire and in the log.

docs/protocol.md specifies them. The leader validates a frame's operations and copies the original bytes into the entry.

Invariant: for any input, `decode_mutations` and `decode_reads` return operations within the hard limits or raise
           Invalid or TooLarge.
Invariant: `seq` is 0 inside a batch and when no session is used.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Literal

import msgspec

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import (
    BATCH_OPERATIONS_MAX,
    DELETE_RANGE_KEYS_MAX,
    FRAME_OPERATIONS_MAX,
    KEY_BYTES_MAX,
    LONG_KEY_BYTES_MAX,
    POSITION_PIECES_MAX,
    RESTORE_RECORDS_MAX,
    REVISION_RESTORED_MAX,
    SCAN_BYTES_MAX,
    SCAN_KEYS_MAX,
    TTL_MS_MAX,
    Limits,
)
from kvstore.base.position import Piece


class Put(msgspec.Struct, array_like=True, tag=1, gc=False):
    """Sets a key unconditionally."""

    seq: int
    key: bytes
    value: bytes


class Delete(msgspec.Struct, array_like=True, tag=2, gc=False):
    """Deletes a key. Deleting a missing key succeeds with result 0."""

    seq: int
    key: bytes


class Cas(msgspec.Struct, array_like=True, tag=3, gc=False):
    """Compare and set. Exactly one of `revision` (0 = the key must be absent) and `expected` is given."""

    seq: int
    key: bytes
    value: bytes | None  # None = delete
    revision: int | None
    expected: bytes | None = None


class Get(msgspec.Struct, array_like=True, tag=4, gc=False):
    """Reads a key. Inside a batch, it sees the state before the batch."""

    seq: int
    key: bytes


class TimedPut(Put, tag=9, gc=False):
    """A Put whose key expires. It has its own tag because older nodes would ignore an extra field.

    A Put or Cas without a TTL removes the key's TTL.
    """

    ttl_ms: int


class TimedCas(Cas, tag=10, gc=False):
    """A Cas whose key expires. `value` and `ttl_ms` are required."""

    ttl_ms: int = 0


BatchOperation = Put | Delete | Cas | Get | TimedPut | TimedCas


class Batch(msgspec.Struct, array_like=True, tag=5, gc=False):
    """Applies operations atomically at one revision. If any Cas fails, nothing is applied."""

    seq: int
    operations: list[BatchOperation]


class DeleteRange(msgspec.Struct, array_like=True, tag=6, gc=False):
    """Deletes up to `limit` keys of [start, end) in order; end b"" = to the end of the shard."""

    seq: int
    start: bytes
    end: bytes
    limit: int = DELETE_RANGE_KEYS_MAX


class Scan(msgspec.Struct, array_like=True, tag=7, gc=False):
    """A page of [start, end) inside one shard, in key order or in reverse; end b"" = to the end of the shard."""

    seq: int
    start: bytes
    end: bytes
    limit: int = SCAN_KEYS_MAX
    bytes_max: int = SCAN_BYTES_MAX
    reverse: bool = False


class Found(msgspec.Struct, array_like=True, tag=1, gc=False, frozen=True):
    """A key's value, with the revisions of its last write and its creation. `version` counts its writes."""

    value: bytes
    mod_revision: int
    create_revision: int
    version: int


class Item(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """A key in a scan page, with the same fields as `Found`."""

    key: bytes
    value: bytes
    mod_revision: int
    create_revision: int
    version: int


class Restore(msgspec.Struct, array_like=True, tag=8, gc=False):
    """Writes backup records with their revisions, and raises the shard's revision to at least `revision`.

    Only missing or older keys are written, so the operation is idempotent and preserves later writes.
    """

    seq: int
    key: bytes  # selects the shard, which must cover all records; b"" = the keyspace's first
    revision: int  # at least as high as every record's
    records: list[Item]


class TimedRestore(Restore, tag=11, gc=False):
    """A Restore whose records may expire."""

    ttls_ms: list[int]  # one per record; 0 = none


class Incr(msgspec.Struct, array_like=True, tag=12, gc=False):
    """Adds to a decimal 64-bit integer, and keeps the key's TTL. A missing key counts as 0.

    Returns the new Found, or Mismatch if the value is not such an integer or the sum would overflow.
    """

    seq: int
    key: bytes
    delta: int
    ttl_ms: int = 0  # applies only if this creates the key


class SetTtl(msgspec.Struct, array_like=True, tag=13, gc=False):
    """Restarts a key's TTL, or removes it with 0. Returns the key's unchanged mod revision, or 0 if it is missing."""

    seq: int
    key: bytes
    ttl_ms: int


class GetTtl(msgspec.Struct, array_like=True, tag=14, gc=False):
    """Returns the milliseconds left (at least 1), 0 if the key has no TTL, or None if it is missing."""

    seq: int
    key: bytes


class GetAt(msgspec.Struct, array_like=True, tag=15, gc=False):
    """Reads a key as of a past revision.

    Returns Found, None, or a revision at which the key was still the same: the caller repeats the read there.
    """

    seq: int
    key: bytes
    revision: int


class KeyHistory(msgspec.Struct, array_like=True, tag=16, gc=False):
    """Returns a HistoryPage of a key's retained changes, newest first."""

    seq: int
    key: bytes
    before: int = 0  # only changes below this revision; 0 = all
    limit: int = SCAN_KEYS_MAX


class ReadChanges(msgspec.Struct, array_like=True, tag=17, gc=False):
    """Returns a ChangePage of one shard's changes after a position, which may extend beyond the shard."""

    seq: int
    key: bytes  # selects the shard
    pieces: list[Piece]  # with `end`, a Position; pieces with a negative revision are skipped
    end: bytes
    previous: bool = False  # include previous records


class ScanKeys(Scan, tag=18, gc=False):
    """A Scan whose items have empty values."""


class Count(Scan, tag=19, gc=False):
    """Counts the keys of one page, and returns Counted."""


class ScanTtls(Scan, tag=20, gc=False):
    """A Scan that returns a TimedPage."""


class LeasedPut(Put, tag=21, gc=False):
    """A Put, only inside a Txn, whose key is deleted when the lease ends. Any other Put or Cas detaches the key."""

    lease: int


class Compare(msgspec.Struct, array_like=True, tag=1, gc=False, frozen=True):
    """A condition on one key. A missing key has 0 for every number, and fails every comparison of its value."""

    key: bytes
    target: Literal["value", "mod_revision", "create_revision", "version", "lease"]
    operator: Literal["==", "!=", "<", ">"]
    operand: bytes | int


class RangeIs(msgspec.Struct, array_like=True, tag=2, gc=False, frozen=True):
    """The condition that [start, end) holds exactly these keys. Unlike a digest, it can be divided at any key."""

    start: bytes
    end: bytes  # b"" = unbounded
    keys: list[tuple[bytes, int]]  # (key, mod revision), ascending


Condition = Compare | RangeIs
TxnOperation = Put | TimedPut | LeasedPut | Delete | Get | Scan | DeleteRange


class Txn(msgspec.Struct, array_like=True, tag=22, gc=False):
    """Applies `then` if all conditions hold, and otherwise `otherwise`, atomically. Returns TxnDone.

    Each operation sees the earlier ones. An empty range end is the end of the keyspace, not of the shard. A DeleteRange
    that would exceed its limit fails the whole transaction with TOO_LARGE.
    """

    seq: int
    conditions: list[Condition]
    then: list[TxnOperation]
    otherwise: list[TxnOperation] = []
    age: int = 0  # the store's time at the caller's first attempt, in ms; the older transaction wins a lock conflict


Mutation = Txn | Put | Delete | Cas | Batch | DeleteRange | Restore | TimedPut | TimedCas | TimedRestore | Incr | SetTtl
ReadOperation = Get | Scan | GetTtl | GetAt | KeyHistory | ReadChanges | ScanKeys | Count | ScanTtls


class Page(msgspec.Struct, array_like=True, tag=2, gc=False, frozen=True):
    """A scan page. `cursor` is the next start (in reverse, the next exclusive end), or None when finished."""

    items: list[Item]
    cursor: bytes | None
    revision: int  # the shard revision that the page reflects


class Mismatch(msgspec.Struct, array_like=True, tag=3, gc=False, frozen=True):
    """The condition failed. `index` is the operation's position in its batch, 0 outside one."""

    index: int
    current: Found | None


class BatchDone(msgspec.Struct, array_like=True, tag=4, gc=False, frozen=True):
    """A batch's results, in operation order."""

    revision: int  # 0 = nothing changed
    results: list[int | Found | None]


class RangeDeleted(msgspec.Struct, array_like=True, tag=5, gc=False, frozen=True):
    deleted: int
    revision: int  # 0 = nothing changed
    cursor: bytes | None  # the next start; None = the range (in this shard) is done


class Failure(msgspec.Struct, array_like=True, tag=6, gc=False, frozen=True):
    """One operation of a frame was refused. `code` is an `errors.Code`."""

    code: int
    message: str
    definite: bool = True


class Restored(msgspec.Struct, array_like=True, tag=7, gc=False, frozen=True):
    """`end` is the shard's end key, where the caller continues. It is b"" for the last shard."""

    revision: int  # the shard's revision after the restore
    end: bytes


class TxnDone(msgspec.Struct, array_like=True, tag=12, gc=False, frozen=True):
    """The results of the branch that ran. A write's result has the revision of its own shard."""

    failed: int | None  # the index of the first condition that did not hold
    results: list[int | Found | Page | RangeDeleted | None]


class TimedPage(Page, tag=8, gc=False, frozen=True):
    ttls_ms: list[int]  # the time left for each item; 0 = it has no TTL


class Counted(msgspec.Struct, array_like=True, tag=9, gc=False, frozen=True):
    count: int
    cursor: bytes | None  # as in Page
    revision: int


class Change(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """What one revision did to one key."""

    key: bytes
    revision: int
    record: Found | None  # None = deleted
    previous: Found | None  # None = created, or not requested


class HistoryPage(msgspec.Struct, array_like=True, tag=10, gc=False, frozen=True):
    changes: list[Change]  # may be empty although more follow
    cursor: int | None  # the next `before`; None = finished
    compacted: int  # the key's changes up to this revision are no longer retained


class Delta(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """All changes of [start, end) with a revision in (after, upto], ordered by revision and key.

    This stays true whichever replica reported it, and whenever. A reader takes the changes with
    `after <= position.at(key) < revision`, and then calls `position.advance(start, end, upto, after=after)`.
    """

    start: bytes
    end: bytes
    after: int
    upto: int
    changes: list[Change]


class ChangePage(msgspec.Struct, array_like=True, tag=11, gc=False, frozen=True):
    deltas: list[Delta]  # to be taken in order
    more: bool  # False: the position has now reached `revision` throughout the shard
    start: bytes  # of the shard, like the next two
    end: bytes
    revision: int


Result = (
    int
    | None
    | Found
    | Page
    | Mismatch
    | BatchDone
    | RangeDeleted
    | Failure
    | Restored
    | TimedPage
    | Counted
    | HistoryPage
    | ChangePage
    | TxnDone
)
"""int = the revision of the change (0 = nothing to change); None = a Get that found nothing."""


def first_key(operation: Mutation | ReadOperation) -> bytes:
    """The user key to route by. b"" selects the keyspace's first shard."""
    match operation:
        case Batch():
            return operation.operations[0].key if operation.operations else b""
        case DeleteRange() | Scan():
            return operation.start
        case _:
            return operation.key


_mutations = msgspec.msgpack.Decoder(list[Mutation])
_reads = msgspec.msgpack.Decoder(list[ReadOperation])
encode = msgspec.msgpack.Encoder().encode


def decode_mutations(data: bytes | msgspec.Raw, limits: Limits) -> list[Mutation]:
    """Decode and validate a frame's mutations. Raises Invalid or TooLarge."""
    try:
        operations = _mutations.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed operations: {error}") from None
    if not 0 < len(operations) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(operations)}")
    value_bytes_max = limits.value_bytes_max
    for operation in operations:
        if type(operation) is Put:
            if not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
                check_key(operation.key)
            if len(operation.value) > value_bytes_max:
                check_value(operation.value, limits)
        else:
            _check_mutation(operation, limits)
    return operations


def decode_reads(data: bytes | msgspec.Raw, limits: Limits) -> list[ReadOperation]:
    """Decode and validate a frame's reads. Raises Invalid or TooLarge."""
    try:
        operations = _reads.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed operations: {error}") from None
    if not 0 < len(operations) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(operations)}")
    for operation in operations:
        if type(operation) is Get:
            if not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
                check_key(operation.key)
        else:
            _check_read(operation)
    return operations


def array_length(data: bytes | msgspec.Raw) -> int:
    """The length in a MessagePack array header. Returns 0 for other data, which decoding rejects later."""
    head = bytes(memoryview(data)[:5])
    first = head[0] if head else 0
    if 0x90 <= first <= 0x9F:
        return first & 0x0F
    if first == 0xDC:
        return int.from_bytes(head[1:3], "big")
    if first == 0xDD:
        return int.from_bytes(head[1:5], "big")
    return 0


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


def _check_range(start: bytes, end: bytes) -> None:
    if len(start) > LONG_KEY_BYTES_MAX or len(end) > LONG_KEY_BYTES_MAX:
        raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
    if end and start > end:
        raise Invalid("the range start must not be greater than its end")


def _check_count(what: str, count: int, maximum: int) -> None:
    if not 0 < count <= maximum:
        raise Invalid(f"the {what} is {count}; it must be 1 to {maximum}")


def _check_seq(seq: int) -> None:
    if not 0 <= seq < 1 << 63:
        raise Invalid("a sequence number must be 0 to 2^63 - 1")


def _check_revision(revision: int) -> None:
    if not 0 <= revision < 1 << 63:
        raise Invalid("a revision must be 0 to 2^63 - 1")


def _check_ttl(ttl_ms: int, *, least: int) -> None:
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


def _check_read(operation: ReadOperation) -> None:
    match operation:
        case Scan():
            _check_range(operation.start, operation.end)
            _check_count("scan limit", operation.limit, SCAN_KEYS_MAX)
            _check_count("scan bytes_max", operation.bytes_max, SCAN_BYTES_MAX)
        case ReadChanges():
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
            _check_ttl(ttl_ms, least=0)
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


def _check_mutation(operation: Mutation | Get, limits: Limits) -> None:
    _check_seq(operation.seq)
    if isinstance(operation, TimedPut | TimedCas):
        _check_ttl(operation.ttl_ms, least=1)
        if operation.value is None:
            raise Invalid("a delete cannot have a TTL")
    match operation:
        case Batch(operations=inner):
            if not 0 < len(inner) <= BATCH_OPERATIONS_MAX:
                raise Invalid(f"a batch must contain 1 to {BATCH_OPERATIONS_MAX} operations, not {len(inner)}")
            for one in inner:
                _check_mutation(one, limits)
        case Restore():
            check_restore(operation, limits)
        case DeleteRange():
            _check_range(operation.start, operation.end)
            _check_count("delete-range limit", operation.limit, DELETE_RANGE_KEYS_MAX)
        case Incr() | SetTtl():
            check_key(operation.key)
            _check_ttl(operation.ttl_ms, least=0)
            if isinstance(operation, Incr) and not -(1 << 63) <= operation.delta < 1 << 63:
                raise Invalid("an increment must fit in a signed 64-bit integer")
        case Cas():
            check_key(operation.key)
            _check_cas(operation, limits)
        case Put():
            check_key(operation.key)
            check_value(operation.value, limits)
        case _:
            check_key(operation.key)
