"""Converts the backup piece of a whole keyspace into an etcd snapshot. A node runs this as a child process, so that
sorting and hashing do not compete for its interpreter:

    python -m kvstore.backup_format.etcd_snapshot.from_backup VERSION FOLDER KEEP_FREE_BYTES

Standard input has the piece, and then any number of `encode_deletes`. Standard output gets SIZE, the database and its
SHA-256.

Invariant: nothing is written until the whole piece has passed its checks.
Invariant: the database is compacted at its current revision, because it has no earlier history.
Invariant: a key that would expire here also expires in etcd.
"""

import gc
import hashlib
import logging
import os
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgspec

from kvstore import __version__
from kvstore.backup_format.changes import Changes, newest
from kvstore.backup_format.etcd_snapshot import pages
from kvstore.backup_format.etcd_snapshot.writer import Bucket, Database, Pair
from kvstore.backup_format.frames import BackupDamaged, FrameReader, Kind, encode_frame
from kvstore.backup_format.piece import PieceCheck
from kvstore.backup_format.scratch import Folder, ScratchFailed
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, KIB, MIB
from kvstore.base.shards import keyspace_range
from kvstore.storage.keys import DATA
from kvstore.storage.records import split_data

logger = logging.getLogger(__name__)

SIZE = struct.Struct(">Q")  # of the database
EXIT_NO_SPACE = 3
BUFFER_BYTES = 256 * KIB
SORT_BYTES = 32 * MIB
SORT_FILES = 512  # merging runs needs their size again on disk, so it is put off until 16 GiB
NICENESS = 3  # half the share of the node; more would stall a snapshot on a busy machine
TTL_LEASES = 0x7474 << 48  # plus the seconds: the id of the lease that replaces a native TTL

_EMPTY_BUCKETS = (b"alarm", b"auth", b"authRoles", b"authUsers", b"cluster", b"members", b"members_removed")
_KEY_START = len(DATA) + KEYSPACE_PREFIX_BYTES
# Varints, 14 bits at a time: the last bits of a number, and those that others follow.
_LAST = [bytes((n,) if n < 0x80 else (n & 0x7F | 0x80, n >> 7)) for n in range(1 << 14)]
_CONTINUED = [bytes((n & 0x7F | 0x80, n >> 7 | 0x80)) for n in range(1 << 14)]


def _varint(number: int) -> bytes:
    return _LAST[number] if number < 0x4000 else _CONTINUED[number & 0x3FFF] + _varint(number >> 14)


def _signed(number: int) -> bytes:
    return _varint(number % (1 << 64))


def encode_deletes(keys: list[bytes]) -> bytes:
    """Keys that the piece's revision deleted. etcd lets a watch start at its compaction revision, so it needs them."""
    return encode_frame(Kind.BLOCK, msgspec.msgpack.encode(keys))


def sorted_bucket(entries: Changes) -> Bucket:
    """Reads the entries twice, because the writer needs all their sizes first."""
    sizes = (len(row[0]) + len(row[1]) for row in newest(entries.sources()))
    return Bucket(sizes, (row[:2] for row in newest(entries.sources())))


class Converter:
    """Call `close` after the database has been read. The methods raise BackupDamaged or ScratchFailed."""

    def __init__(self, folder: Folder) -> None:
        self._keys, self._leases = Changes(SORT_BYTES, folder, SORT_FILES), Changes(SORT_BYTES, folder)
        self._lease_ids: set[int] = set()
        self._ttl_leases: dict[int, int] = {}  # by seconds
        self._count = 0  # of entries
        self._newest = 1  # their highest revision, or that of an empty etcd

    def convert(self, piece: Iterable[bytes]) -> Database:
        reader, check = FrameReader(), PieceCheck()
        for data in piece:
            for frame in reader.feed(data):
                if check.header and check.end:
                    self._add_deletes(msgspec.msgpack.decode(frame.body, type=list[bytes]), check.header.revision)
                elif pairs := check.accept(frame):
                    self._add_keys(pairs, check.ttls_ms, check.leases)
                while check.grants:
                    grant = check.grants.pop()
                    self._add_lease(grant.id, -(-grant.ttl_ms // 1_000))
        reader.finish()
        if (header := check.header) is None or check.end is None:
            raise BackupDamaged("it is truncated")
        if header.since is not None or (header.start, header.end) != keyspace_range(header.keyspace):
            raise BackupDamaged("it is not a whole keyspace")
        if self._newest > header.revision:
            raise BackupDamaged(f"it is of revision {header.revision}, but has a key of revision {self._newest}")
        return self._database(header.revision)

    def _add_keys(self, pairs: list[Pair], ttls_ms: list[int], leases: list[int]) -> None:
        rows, revision, count, highest = [], pages.REVISION.pack, self._count, self._newest
        for (stored, record), ttl_ms, lease in zip(pairs, ttls_ms, leases, strict=True):
            key = stored[_KEY_START:]
            mod, create, version, value = split_data(record)
            # etcd's KeyValue message. As there, an empty value and a lease of 0 are omitted.
            fields = [b"\x0a", _varint(len(key)), key, b"\x10", _varint(create), b"\x18", _varint(mod)]
            fields += b"\x20", _varint(version)
            if value:
                fields += b"\x2a", _varint(len(value)), value
            if lease or ttl_ms:
                fields += b"\x30", _signed(self._lease_of(lease, ttl_ms))
            name = revision(mod, b"_", count)  # the sub-revision only has to be distinct
            rows.append((name, b"".join(fields), 0, 0))
            count += 1
            if mod > highest:
                highest = mod
        self._keys.add(rows)
        self._count, self._newest = count, highest

    def _add_deletes(self, keys: list[bytes], revision: int) -> None:
        for key in keys:
            name = pages.REVISION.pack(revision, b"_", self._count) + pages.TOMBSTONE
            self._keys.add([(name, b"\x0a" + _varint(len(key)) + key, 0, 0)])
            self._count += 1
            self._newest = max(self._newest, revision)

    def _lease_of(self, lease: int, ttl_ms: int) -> int:
        if lease:
            if lease not in self._lease_ids:  # it has ended, and its keys are being deleted
                self._add_lease(lease, 1)
            return lease
        if (seconds := -(-ttl_ms // 1_000)) not in self._ttl_leases:
            lease = TTL_LEASES + seconds
            while lease in self._lease_ids:
                lease += 1
            self._add_lease(lease, seconds)
            self._ttl_leases[seconds] = lease
        return self._ttl_leases[seconds]

    def _add_lease(self, lease: int, seconds: int) -> None:
        self._lease_ids.add(lease)
        self._leases.add([(pages.LEASE_ID.pack(lease), b"\x08" + _signed(lease) + b"\x10" + _varint(seconds), 0, 0)])

    def _database(self, revision: int) -> Database:
        current = pages.REVISION.pack(revision, b"_", 0)
        if self._newest < revision:
            # etcdutl takes the revision from the last entry. No watch can match this one, since its key is empty.
            self._keys.add([(current + pages.TOMBSTONE, b"", 0, 0)])
        compactions = (pages.SCHEDULED_COMPACTION, pages.FINISHED_COMPACTION) if revision > 1 else ()
        buckets = {name: Bucket.of({}) for name in _EMPTY_BUCKETS}
        buckets[pages.META_BUCKET] = Bucket.of(dict.fromkeys(compactions, current))
        buckets[pages.KEY_BUCKET], buckets[pages.LEASE_BUCKET] = sorted_bucket(self._keys), sorted_bucket(self._leases)
        return Database(buckets)

    def close(self) -> None:
        self._keys.close()
        self._leases.close()


def with_hash(database: Database) -> Iterator[bytes]:
    digest = hashlib.sha256()
    for piece in database.pieces():
        digest.update(piece)
        yield piece
    yield digest.digest()


def main(version: str, folder: str, keep_free: str) -> int:
    if version != __version__:
        logger.error("the node runs %s, but %s is installed; restart it to take etcd snapshots", version, __version__)
        return 1
    with suppress(OSError):  # a system call filter may forbid it
        os.nice(NICENESS)
    gc.disable()  # there are millions of tuples, and no cycles
    try:
        with (
            closing(Converter(Folder(Path(folder), int(keep_free)))) as converter,
            open(1, "wb", BUFFER_BYTES) as output,
        ):
            database = converter.convert(iter(partial(os.read, 0, BUFFER_BYTES), b""))
            output.write(SIZE.pack(database.size))
            output.writelines(with_hash(database))
    except ConnectionError:  # the node has gone
        return 1
    except ScratchFailed as error:
        if error.is_full:
            return EXIT_NO_SPACE
        logger.error("cannot sort an etcd snapshot in %s: %s", folder, error.cause)  # to the node's standard error
        return 1
    except (BackupDamaged, OSError) as error:
        logger.error("cannot convert a backup to an etcd snapshot: %s", error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
