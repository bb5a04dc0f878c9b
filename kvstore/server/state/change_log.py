"""Collects the changes of the entry being applied, and encodes them as history blocks.

A revision that is too large for one block is *divided* by key into parts, which are encoded like blocks. Its own block
is then an index with the first key of each part, listed as changes of revision 0. divided.py reads both.

While a shard has the pin of a cut, what changes no record also takes a revision and is stored, as a *note*. The note of
a TTL change has the unchanged record as `previous`. That of a grant or end of a lease has its home key and no
`previous`. Notes are not events: only backups and overlays read them. Under the rules of 0.7, a shard that retains
history always notes TTL changes, so that a read of the past has the TTLs of its time.

Invariant: changes are ordered by revision and key, with at most one per key and revision.
Invariant: a block holds whole revisions. A block or part fits in a response and in a snapshot chunk.
Invariant: changes that exceed a bound are never dropped silently: `complete` turns false, which compacts the history.
           Under the rules of 0.4, apply refuses such changes instead (change_limits.py).
"""

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterable
from itertools import accumulate, groupby
from operator import attrgetter, lt

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KIB, MIB
from kvstore.operations.keys import Change, EtcdFound, Found
from kvstore.operations.snapshots import Lifetime
from kvstore.storage.planes import block_key, part_key
from kvstore.storage.protocol import Record

BLOCK_BYTES = 512 * KIB  # an entry with more is divided
BLOCK_OVERHEAD_BYTES = 64  # a stored block's key and headers
REVISION_BYTES_MAX = 12 * MIB  # the old and new values of a revision that is not divided
PREVIOUS_BYTES_MAX = 128 * MIB  # the old values of one entry; 1,024 deletes could otherwise hold a gigabyte
CHANGE_BYTES = 104  # an encoded change without its key and values
INDEX, PART = 1, 2  # the `version` of these records; that of an ordinary block is 0

assert BLOCK_BYTES <= REVISION_BYTES_MAX  # only a single revision is ever divided

_KEY, _REVISION = attrgetter("key"), attrgetter("revision")


class PinnedChange(Change, gc=False, frozen=True):
    """A change as stored if a replaced key has a TTL or lease. Decoding it as a Change ignores the extra field."""

    lifetime: Lifetime = (0, 0)  # of the previous record


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Change]).decode
_decode_pinned = msgspec.msgpack.Decoder(list[PinnedChange]).decode


class ChangeLog(msgspec.Struct, eq=False, gc=False):
    after: int  # the shard's revision before the first change
    lifetimes: dict[tuple[bytes, int], Lifetime] | None
    """By user key and revision: the key's lifetime before that change. Before the rules of 0.4, None without pins."""
    divides: bool = False  # the shard follows the rules of 0.4
    stamp: int = 0  # of the entry, under those rules; its blocks store it as their create revision
    full_bytes: int = sys.maxsize
    """Apply refuses further writes once `previous_bytes` exceeds this."""
    pin_room: int = sys.maxsize  # likewise for large writes only; see `History.pin_room`
    takes_notes: bool = False  # the shard has the pin of a cut
    has_notes: bool = False
    changes: list[Change] = []
    complete: bool = True
    previous_bytes: int = 0

    def add(self, change: Change) -> None:
        if change.previous is not None:
            self.previous_bytes += len(change.previous.value)
            if self.previous_bytes > PREVIOUS_BYTES_MAX and not (self.divides and self.full_bytes < sys.maxsize):
                self.complete = False
                return
        self.changes.append(change)

    def add_all(self, changes: list[Change], previous_bytes: int) -> None:
        """`add` for changes of keys that had no lease, given the size of their previous values."""
        if self.previous_bytes + previous_bytes > PREVIOUS_BYTES_MAX:
            for change in changes:
                self.add(change)
        else:
            self.changes += changes
            self.previous_bytes += previous_bytes

    def add_note(self, note: Change) -> None:
        self.has_notes = True
        self.add(note)

    def events(self) -> list[Change]:
        return [one for one in self.changes if not is_note(one)] if self.has_notes else self.changes

    def combine(self, revision: int, *, leased: bool) -> None:
        """Reduce the writes of the latest revision to their net effect, in key order.

        Call this once its keys are attached to their leases. `leased`: any of them may have one.
        """
        changes = self.changes
        if len(changes) < 2 or changes[-2].revision != revision:
            return
        first = bisect_left(changes, revision, key=_REVISION)
        latest = sorted(changes[first:], key=_KEY)  # which keeps the order of each key's writes
        if len(set(map(_KEY, latest))) < len(latest):
            writes = [list(group) for _, group in groupby(latest, _KEY)]
            net = [Change(one[0].key, revision, one[-1].record, one[0].previous) for one in writes]
            latest = [one for one in net if one.record or one.previous]
        changes[first:] = latest

    def blocks(self, origin: int) -> list[tuple[bytes, Record]]:
        """The records to store. Check `complete` afterwards."""
        changes = self.changes
        if not changes or not self.complete:
            return []
        size = self.previous_bytes
        if size > BLOCK_BYTES // 4:  # the new values may well be too large for one block, so count them before copying
            size += sum([len(one.record.value) for one in changes if one.record is not None])
        if size <= BLOCK_BYTES:
            data = self._encode(changes) if self.lifetimes else _encode(changes)
            if len(data) <= BLOCK_BYTES:
                last = changes[-1].revision
                return [(block_key(origin, last), Record(data, last, self.stamp, 0))]
        return self._several_blocks(origin)

    def _several_blocks(self, origin: int) -> list[tuple[bytes, Record]]:
        revisions = [list(group) for _, group in groupby(self.changes, _REVISION)]
        records: list[tuple[bytes, Record]] = []
        for size, changes in _packed(revisions):
            last = changes[-1].revision
            if size <= REVISION_BYTES_MAX:
                records.append((block_key(origin, last), Record(self._encode(changes), last, self.stamp, 0)))
            elif self.divides:
                parts = [part for _, part in _packed([one] for one in changes)]
                index = _encode([Change(part[0].key, 0, None, None) for part in parts])
                records.append((block_key(origin, last), Record(index, last, self.stamp, INDEX)))
                for number, part in enumerate(parts):
                    records.append((part_key(origin, last, number), Record(self._encode(part), last, self.stamp, PART)))
            else:
                self.complete = False
                return []
        return records

    def _encode(self, changes: list[Change]) -> bytes:
        if (lifetimes := self.lifetimes) and any(map(any, lifetimes.values())):
            changes = [
                PinnedChange(
                    one.key, one.revision, one.record, one.previous, lifetimes.get((one.key, one.revision), (0, 0))
                )
                for one in changes
            ]
        return _encode(changes)


class EtcdChangeLog(ChangeLog, kw_only=True, gc=True):
    """Also records leases, and the order of the writes within a revision."""

    lease_of: Callable[[bytes], int]
    previous_lease: int = 0  # of the next change; set before its key is detached

    def add(self, change: Change) -> None:
        if self.previous_lease:
            change = _annotated(change, self.lease_of(change.key), self.previous_lease, 0)
            self.previous_lease = 0
        ChangeLog.add(self, change)

    def combine(self, revision: int, *, leased: bool) -> None:
        changes = self.changes
        first = bisect_left(changes, revision, key=_REVISION)
        orders: dict[bytes, int] = {}
        if len(changes) - first > 1:
            keys = list(map(_KEY, changes[first:]))
            if any(descents := list(map(lt, keys[1:], keys))):  # ascending keys share a number, so most need none
                orders = dict(zip(keys, accumulate(descents, initial=0), strict=True))
            super().combine(revision, leased=leased)
        for at, change in enumerate(changes[first:] if leased or orders else (), first):
            lease, order = self.lease_of(change.key) if leased and change.record else 0, orders.get(change.key, 0)
            if lease or order:
                changes[at] = _annotated(change, lease, change.previous_lease, order)


def _packed(groups: Iterable[list[Change]]) -> list[tuple[int, list[Change]]]:
    """Join consecutive groups up to BLOCK_BYTES, and return each result with its size."""
    sizes: list[int] = []
    packs: list[list[Change]] = []
    for group in groups:
        size = sum(map(change_bytes, group))
        if not packs or sizes[-1] + size > BLOCK_BYTES:
            sizes.append(0)
            packs.append([])
        sizes[-1] += size
        packs[-1] += group
    return list(zip(sizes, packs, strict=True))


def _annotated(change: Change, lease: int, previous_lease: int, order: int) -> Change:
    previous = _found(change.previous, previous_lease, 0 if change.record else order)
    return Change(change.key, change.revision, _found(change.record, lease, order), previous)


def _found(found: Found | None, lease: int, order: int) -> Found | None:
    if found is None or not (lease or order):
        return found
    return EtcdFound(found.value, found.mod_revision, found.create_revision, found.version, lease, order)


def ttl_note(key: bytes, revision: int, record: Found) -> Change:
    return Change(key, revision, Found(b"", 0, 0, 0), record)


def lease_note(home: bytes, revision: int, ended: bytes) -> Change:
    """`ended` is the encoded lease as it was before its end, or empty for a grant."""
    return Change(home, revision, Found(ended, 0, 0, 0), None)


def is_note(change: Change) -> bool:
    return change.record is not None and not change.record.mod_revision


def is_lease_note(change: Change) -> bool:
    return change.previous is None and is_note(change)


def plain(found: Found | None) -> Found | None:
    """A record of a Change, in the form that results have."""
    if type(found) is EtcdFound:
        return Found(found.value, found.mod_revision, found.create_revision, found.version)
    return found


def change_bytes(change: Change) -> int:
    """An upper bound on the encoded size, apart from up to 24 bytes for the fields of EtcdFound."""
    record, previous = change.record, change.previous
    return (
        CHANGE_BYTES + len(change.key) + (len(record.value) if record else 0) + (len(previous.value) if previous else 0)
    )


def decode_block(data: bytes) -> list[Change]:
    """Raises DamagedRecord."""
    return _decoded(_decode, data)


def decode_pinned_block(data: bytes) -> list[PinnedChange]:
    """Raises DamagedRecord."""
    return _decoded(_decode_pinned, data)


def _decoded[T](decode: Callable[[bytes], T], data: bytes) -> T:
    try:
        return decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DamagedRecord(f"a history block cannot be decoded: {error}") from None
