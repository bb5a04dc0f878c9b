"""The operations on keys that callers send, and their results. kinds.py combines them with the other kinds."""

from typing import Annotated, Literal

import msgspec

from kvstore.base.limits import (
    DELETE_RANGE_KEYS_MAX,
    SCAN_BYTES_MAX,
    SCAN_KEYS_MAX,
)
from kvstore.base.position import Piece
from kvstore.operations.leases import ScopedOwner

COUNTED_FIRST = msgspec.Meta(max_length=16_384)
"""Far above any legal length. It makes the decoder refuse a huge list by its header, before building the items."""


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
    operations: Annotated[list[BatchOperation], COUNTED_FIRST]


class DeleteRange(msgspec.Struct, array_like=True, tag=6, gc=False):
    """Deletes up to `limit` keys of [start, end) in order; end b"" = to the end of the shard."""

    seq: int
    start: bytes
    end: bytes
    limit: int = DELETE_RANGE_KEYS_MAX


class DeletePage(DeleteRange, tag=73, gc=False):
    """A DeleteRange for a session of one request, whose retries cannot know the range that the first attempt had.

    Its cursor is always where it stopped, with b"" for the keyspace's end. If the session's only result has a cursor,
    whatever its sequence number, that is returned and nothing is deleted.
    """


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
    records: Annotated[list[Item], COUNTED_FIRST]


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
    """A Put, only inside a Txn, whose key is deleted when the lease ends. A plain Put or Cas detaches the key."""

    lease: int
    owner: str | ScopedOwner = ""  # set by the service; see operations/leases.py


class KeptPut(Put, tag=85, gc=False):
    """A Put, only inside a Txn, that leaves the key's TTL or lease as it is.

    If the key is missing, and no earlier step has deleted it, the transaction fails: an expired key would come back
    without an expiry.
    """


class Add(msgspec.Struct, array_like=True, tag=86, gc=False):
    """An increment, only inside a Txn. It is like Incr, but returns only its revision, so Adds do not conflict.

    The transaction fails if the value is not an integer, or could overflow together with the prepared Adds.
    """

    seq: int
    key: bytes
    delta: int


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
    keys: Annotated[list[tuple[bytes, int]], COUNTED_FIRST]  # (key, mod revision), ascending


Condition = Compare | RangeIs
TxnOperation = Put | TimedPut | LeasedPut | KeptPut | Add | Delete | Get | Scan | DeleteRange


class Txn(msgspec.Struct, array_like=True, tag=22, gc=False):
    """Applies `then` if all conditions hold, and otherwise `otherwise`, atomically. Returns TxnDone.

    Each operation sees the earlier ones. An empty range end is the end of the keyspace, not of the shard. A DeleteRange
    that would exceed its limit fails the whole transaction with TOO_LARGE.
    """

    seq: int
    conditions: Annotated[list[Condition], COUNTED_FIRST]
    then: Annotated[list[TxnOperation], COUNTED_FIRST]
    otherwise: Annotated[list[TxnOperation], COUNTED_FIRST] = []
    age: int = 0  # the store's time at the caller's first attempt, in ms; the older transaction wins a lock conflict
    results: bool = True  # False: a commit across shards responds once it is decided, without results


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
    reason: str = ""  # see errors.REASONS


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
    leases: list[int] = []  # each item's lease or 0; empty if none has one. The client puts their time in `ttls_ms`.


class Counted(msgspec.Struct, array_like=True, tag=9, gc=False, frozen=True):
    count: int
    cursor: bytes | None  # as in Page
    revision: int


class EtcdFound(Found, tag=2, gc=False, frozen=True):
    """Replaces Found in a Change of an etcd keyspace, unless both fields are 0. Other changes thus need no space for
    them. It is not a result of its own."""

    lease: int
    order: int


class Change(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """What one revision did to one key."""

    key: bytes
    revision: int
    record: Found | EtcdFound | None  # None = deleted
    previous: Found | EtcdFound | None  # None = created, or not requested

    @property
    def lease(self) -> int:
        """The lease of `record`. Like the next two, it is recorded only in etcd keyspaces."""
        return self.record.lease if type(self.record) is EtcdFound else 0

    @property
    def previous_lease(self) -> int:
        return self.previous.lease if type(self.previous) is EtcdFound else 0

    @property
    def order(self) -> int:
        """A stable sort by this puts a revision's changes in the order of its writes. A deletion needs `previous`."""
        found = self.record or self.previous
        return found.order if type(found) is EtcdFound else 0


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
    oldest: int = 0  # the first revision at which an etcd watch can start; 0 in a page from memory
