"""Decodes what etcd 3.4 to 3.6 keep in their database: changes in revision order, leases and the revision.

The two Protocol Buffers messages are decoded here, because kvctl must work without the `etcd` extra.

Invariant: values are located, not copied, so a caller can read only those that it keeps.
Invariant: results are provisional until `changes` has ended, because damage may be found in any page.
"""

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator

from kvstore.backup_format.etcd_snapshot import pages
from kvstore.backup_format.etcd_snapshot.pages import LEASE_ID, REVISION
from kvstore.backup_format.etcd_snapshot.reader import BadSnapshot, Database, Leaf

Change = tuple[bytes, int, int, int, int, int, int]
"""Key, create revision, mod revision, version (0 for a delete), lease, and the value's offset in the file and size."""

USERS_BUCKET = b"authUsers"
ROLES_BUCKET = b"authRoles"

_UINT64 = (1 << 64) - 1
_INT64_MAX = (1 << 63) - 1
_BYTES = 2  # the wire type, in a tag; the other fields are varints
_KEY, _CREATE, _MOD, _VERSION, _VALUE, _LEASE = 0x0A, 0x10, 0x18, 0x20, 0x2A, 0x30  # tags in a KeyValue
_LEASE_ID, _TTL, _REMAINING_TTL = 0x08, 0x10, 0x18  # tags in a Lease
_KEY_VALUE_TAGS = frozenset((_KEY, _CREATE, _MOD, _VERSION, _VALUE, _LEASE))
_LEASE_TAGS = frozenset((_LEASE_ID, _TTL, _REMAINING_TTL))


class Leases:
    """Parallel arrays, in the order of the ids as unsigned numbers. A million leases take 24 MB."""

    def __init__(self) -> None:
        self.ids = array("q")
        self.seconds = array("q")
        self.remaining_seconds = array("q")  # at the last checkpoint; 0 = none

    def find(self, lease: int) -> int | None:
        index = bisect_left(self.ids, lease & _UINT64, key=_UINT64.__and__)
        return index if index < len(self.ids) and self.ids[index] == lease else None


class Contents:
    """The attributes are complete once `changes` has ended. Raises BadSnapshot or OSError."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.revision = 1  # that of an empty etcd
        self.leases = Leases()
        self.entries: Counter[bytes] = Counter()  # of USERS_BUCKET and ROLES_BUCKET

    def changes(self) -> Iterator[list[Change]]:
        """Every stored change, oldest first. Compaction removes a key's older changes first, so the last one counts."""
        missing = [pages.KEY_BUCKET, pages.META_BUCKET]
        for name, leaves in self._database.buckets():
            if name in missing:
                missing.remove(name)
            for leaf in leaves:
                if name == pages.KEY_BUCKET:
                    yield self._read_changes(leaf)
                elif name == pages.LEASE_BUCKET:
                    self._read_leases(leaf)
                elif name == pages.META_BUCKET:
                    self._read_compactions(leaf)
                elif name in (USERS_BUCKET, ROLES_BUCKET):
                    self.entries[name] += len(leaf.entries)
        if missing:
            raise BadSnapshot(f"it has no bucket named {missing[0].decode()}, so it is not a database of etcd 3")

    def _read_changes(self, leaf: Leaf) -> list[Change]:
        offset, data, entries = leaf
        changes = []
        revision = 0
        for name, flags, start, end in entries:
            revision = _revision(name, offset + start)
            if start == end and not flags:  # left by etcdutl snapshot restore --bump-revision
                continue
            fields = _fields(data, start, end, _KEY_VALUE_TAGS)
            if fields is None or flags:
                raise _undecodable("key", offset + start)
            get = fields.get
            at = get(-_KEY, 0)
            key = data[at : at + get(_KEY, 0)]
            if len(name) > REVISION.size:
                changes.append((key, 0, revision, 0, 0, 0, 0))
                continue
            create, version, lease = get(_CREATE, 0), get(_VERSION, 0), get(_LEASE, 0)
            if not (key and 0 < create <= revision == get(_MOD) and 0 < version <= _INT64_MAX):
                raise _undecodable("key", offset + start)
            changes.append(
                (key, create, revision, version, lease and _signed(lease), offset + get(-_VALUE, 0), get(_VALUE, 0))
            )
        self.revision = max(self.revision, revision)
        return changes

    def _read_leases(self, leaf: Leaf) -> None:
        for name, flags, start, end in leaf.entries:
            fields = _fields(leaf.data, start, end, _LEASE_TAGS)
            if (
                fields is None
                or flags
                or not (lease := _signed(fields.get(_LEASE_ID, 0)))
                or LEASE_ID.pack(lease) != name
            ):
                raise _undecodable("lease", leaf.offset + start)
            self.leases.ids.append(lease)
            self.leases.seconds.append(_signed(fields.get(_TTL, 0)))
            self.leases.remaining_seconds.append(_signed(fields.get(_REMAINING_TTL, 0)))

    def _read_compactions(self, leaf: Leaf) -> None:
        """A compaction may have removed the newest change, if that was a delete."""
        for name, _, start, end in leaf.entries:
            if name in (pages.SCHEDULED_COMPACTION, pages.FINISHED_COMPACTION):
                self.revision = max(self.revision, _revision(leaf.data[start:end], leaf.offset + start))


def _undecodable(what: str, offset: int) -> BadSnapshot:
    return BadSnapshot(f"the {what} at byte {offset:,} cannot be decoded")


def _signed(number: int) -> int:
    return number if number <= _INT64_MAX else number - (1 << 64)


def _revision(data: bytes, offset: int) -> int:
    if len(data) == REVISION.size or data[REVISION.size :] == pages.TOMBSTONE:
        main, separator, _ = REVISION.unpack_from(data)
        if separator == b"_" and main <= _INT64_MAX:
            return int(main)
    raise _undecodable("revision", offset)


def _fields(data: bytes, at: int, end: int, tags: frozenset[int]) -> dict[int, int] | None:
    """A message's numbers and lengths by tag, and the start of a bytes field by its negated tag. None if malformed.

    etcd writes each field once and in order. Anything else is damage, or data that would be lost.
    """
    fields = {}
    last = 0
    try:
        while at < end:
            tag, number = data[at], data[at + 1]
            at += 2
            if tag <= last or tag not in tags:
                return None
            if number > 0x7F:
                number, shift = number & 0x7F, 7
                while (byte := data[at]) > 0x7F and shift < 63:
                    number |= (byte & 0x7F) << shift
                    at, shift = at + 1, shift + 7
                number |= byte << shift
                at += 1
                if number > _UINT64:
                    return None
            fields[last := tag] = number
            if tag & _BYTES:
                fields[-tag] = at
                at += number
    except IndexError:
        return None
    return fields if at == end else None
