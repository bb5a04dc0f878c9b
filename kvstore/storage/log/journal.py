"""The append-only files in which log writes become durable before they are in LMDB.

A commit of LMDB writes pages in several places of its file and syncs twice; one small write at the end of a file that
has its length already syncs in a third of the time. So a batch is durable once it is here, as one *record*; LMDB gets
many of them later in one transaction (log_store), which also says up to which record it has got them.

Segments are files of blocks of 4 KiB, written from front to back and used again once LMDB has all that is in them. The
first block of each tells what the journal's files are; then come records, each beginning at a block of its own, so that
no write touches a block that holds something durable:

    first block b"KVJS" | crc | bytes of the file (8) | segments (4) | stamp of the directory (32)
    record      b"KVJR" | crc | epoch (8) | number (8) | bytes of heads (4) | bytes of entries (4) | heads | entries
                heads: MessagePack of [WriteHead]. crc: of the stamp and all up to the entries, which have their own
    mark        b"KVJM" | crc | epoch (8) | number (8): all up to that record was durable once

Invariant: a record is written only after the one before it is durable, and its number is the next one; so whatever is
           not whole behind the last durable record was never told to anybody (a write that was cut off).
Invariant: what is not whole at or before a record that was durable - a later one is there, or a mark - is damage.
           Damaged entries are handed on as they are (their own checksums tell), anything else raises DirectoryLost:
           votes may be among it. (A crash is told from a corruption by what was persisted behind it: A. Alagappan et
           al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018, 3.3.2.)
Invariant: a segment is used again only after LMDB holds all its records, so whatever is newer than what LMDB has is of
           this lap; and an epoch ends with each start, so a record that was cut off is never met again.
Called by: log_store (the thread appends, the loop releases).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol
from zlib import crc32

import msgspec

from kvstore.base.limits import KIB, MIB
from kvstore.storage import records
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.keys import LogKind, log_key
from kvstore.storage.log.writes import GroupWrite, WriteHead

BLOCK_BYTES = 4 * KIB
SEGMENT_BYTES = 16 * MIB
STAMP_BYTES = 32
FORMATTED_BYTES_MIN = 256 * KIB
_GROWTH_BYTES_MAX = 1 * MIB  # zeros that one record may have to wait for

_TAG = struct.Struct("<4sI")
_SEGMENT = struct.Struct("<4sIQI32s")
_RECORD = struct.Struct("<4sIQQII")
_MARK = struct.Struct("<4sIQQ")
_SEGMENT_TAG, _RECORD_TAG, _MARK_TAG = b"KVJS", b"KVJR", b"KVJM"

_encode_heads = msgspec.msgpack.Encoder().encode
_decode_heads = msgspec.msgpack.Decoder(list[WriteHead]).decode


class JournalFiles(Protocol):
    """The segments as files. Errors of the disk are OSError."""

    def sizes(self) -> list[int]:
        """Bytes of each segment, by its number."""

    def add(self) -> None:
        """One more segment, empty; its name is durable."""

    def read(self, segment: int) -> bytes: ...
    def fill(self, segment: int, offset: int, size: int) -> None:
        """Write zeros."""

    def write(self, segment: int, offset: int, data: bytes) -> None: ...
    def truncate(self, segment: int, size: int) -> None: ...
    def sync(self, segment: int) -> None: ...
    def close(self) -> None: ...


@dataclass(slots=True)
class Found:
    """A record that is in no LMDB transaction yet."""

    number: int
    writes: list[GroupWrite]
    whole: bool


class Journal:
    """An empty journal of `epoch`. What was in its files is in LMDB before anything is appended."""

    def __init__(self, files: JournalFiles, *, stamp: bytes, epoch: int, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Raises OSError."""
        assert segment_bytes % BLOCK_BYTES == 0 and len(stamp) == STAMP_BYTES
        self._files = files
        self._stamp = stamp
        self._seed = crc32(stamp)
        self._epoch = epoch
        self._segment_bytes = segment_bytes
        self._sizes = files.sizes()
        self._last = [0] * len(self._sizes)  # the number of the last record in each segment
        self._number = 0
        self._released = 0  # written by the loop
        self._segment = 0
        self._offset = BLOCK_BYTES
        for segment in reversed(range(len(self._sizes))):  # the first one last: it tells how many there are
            self._format(segment)
        if not self._sizes:
            self._add()

    @property
    def number(self) -> int:
        """Of the last record."""
        return self._number

    @property
    def file_bytes(self) -> int:
        return sum(self._sizes)

    def release(self, number: int) -> None:
        """LMDB has all records up to this one."""
        self._released = number

    def append(self, writes: Sequence[GroupWrite]) -> int:
        """Make one more record durable; the bytes of file that it takes. Raises OSError: no other append follows."""
        for write in writes:
            write.make_records()
        heads = _encode_heads([write.head for write in writes])
        entries = b"".join([record for write in writes for record in write.records])
        number = self._number + 1
        body = _RECORD.pack(_RECORD_TAG, 0, self._epoch, number, len(heads), len(entries))[_TAG.size :]
        tag = _TAG.pack(_RECORD_TAG, crc32(heads, crc32(body, self._seed)))
        size = _RECORD.size + len(heads) + len(entries)
        padding = -size % BLOCK_BYTES
        self._make_room(size + padding)
        self._files.write(self._segment, self._offset, b"".join((tag, body, heads, entries, bytes(padding))))
        self._files.sync(self._segment)
        self._number = self._last[self._segment] = number
        self._offset += size + padding
        self._mark()
        return size + padding

    def _mark(self) -> None:
        """Where the next record will begin, which takes its place: it costs no block of its own, and needs no sync."""
        body = _MARK.pack(_MARK_TAG, 0, self._epoch, self._number)[_TAG.size :]
        mark = _TAG.pack(_MARK_TAG, crc32(body, self._seed)) + body
        # A whole block: what was there need not be read first.
        self._files.write(self._segment, self._offset, mark.ljust(BLOCK_BYTES, b"\0"))

    def _make_room(self, size: int) -> None:
        """For a record and the mark behind it."""
        needed = self._offset + size + BLOCK_BYTES
        if needed > self._sizes[self._segment] and self._offset > BLOCK_BYTES and needed > self._segment_bytes:
            self._turn()
            needed = self._offset + size + BLOCK_BYTES
        if needed > self._sizes[self._segment]:
            self._grow(needed)

    def _turn(self) -> None:
        """On to a segment whose records are all in LMDB."""
        for segment, last in enumerate(self._last):
            if segment != self._segment and last <= self._released:
                self._segment, self._offset = segment, BLOCK_BYTES
                if self._sizes[segment] > self._segment_bytes:
                    self._shrink(segment)
                return
        self._add()

    def _add(self) -> None:
        self._files.add()
        self._sizes.append(0)
        self._last.append(0)
        self._segment, self._offset = len(self._sizes) - 1, BLOCK_BYTES
        self._format(self._segment)
        if self._segment:  # so that a loss of the file is seen from now on
            self._files.write(0, 0, self._first_block(0))
            self._files.sync(0)

    def _format(self, segment: int) -> None:
        """A file that is not counted yet may be of any length."""
        least = min(FORMATTED_BYTES_MIN, self._segment_bytes)
        if self._sizes[segment] < least:
            self._sizes[segment] = least
            self._files.write(segment, 0, self._first_block(segment))
            self._files.fill(segment, BLOCK_BYTES, least - BLOCK_BYTES)
        else:
            self._files.write(segment, 0, self._first_block(segment))
        self._files.sync(segment)

    def _grow(self, needed: int) -> None:
        """Give the file its length by zeros: after a write that changes a file's length, or the first into a hole, what
        the file system knows of the file has to be synced as well."""
        size = self._sizes[self._segment]
        growth = min(size, _GROWTH_BYTES_MAX, max(self._segment_bytes - size, BLOCK_BYTES))
        bytes_now = max(needed, size + growth)
        self._files.fill(self._segment, size, bytes_now - size)
        self._files.sync(self._segment)
        self._sizes[self._segment] = bytes_now
        self._files.write(self._segment, 0, self._first_block(self._segment))

    def _shrink(self, segment: int) -> None:
        """After a record that was larger than a segment."""
        self._sizes[segment] = self._segment_bytes
        self._files.write(segment, 0, self._first_block(segment))
        self._files.sync(segment)
        self._files.truncate(segment, self._segment_bytes)

    def _first_block(self, segment: int) -> bytes:
        body = _SEGMENT.pack(_SEGMENT_TAG, 0, self._sizes[segment], len(self._sizes), self._stamp)[_TAG.size :]
        block = _TAG.pack(_SEGMENT_TAG, crc32(body, self._seed)) + body
        return block + bytes(BLOCK_BYTES - len(block))


def recover(files: JournalFiles, *, stamp: bytes, epoch: int, stored: int) -> list[Found]:
    """The records of the epoch behind `stored`, in order, after the process has ended somehow.

    Raises DirectoryLost where something that was durable is missing.
    """
    found: dict[int, Found] = {}
    durable_to = stored
    seed = crc32(stamp)
    for segment, content in enumerate(_segments(files, stamp)):
        for tag, number, record in _scan(content, seed, epoch, stored):
            if tag == _MARK_TAG:
                durable_to = max(durable_to, number)
            elif record is not None:
                assert number not in found, f"record {number} is in segment {segment} and in another one"
                found[number] = record
                durable_to = max(durable_to, number - 1)
    chain: list[Found] = []
    for number in range(stored + 1, stored + 1 + len(found)):
        record = found.get(number)
        if record is None or not (record.whole or number <= durable_to):
            break
        chain.append(record)
    if stored + len(chain) < durable_to:
        raise DirectoryLost(
            f"the journal has lost record {stored + len(chain) + 1} of {durable_to} durable records, which may "
            "have held a vote; the node must join as a new node"
        )
    return chain


def _segments(files: JournalFiles, stamp: bytes) -> Iterator[bytes]:
    """The content of each segment. Raises DirectoryLost when a file is missing, cut off or of another directory."""
    sizes = files.sizes()
    count = 1
    number = 0
    while number < count:
        if number >= len(sizes):
            raise DirectoryLost(f"segment {number} of the journal is missing; acknowledged writes may be lost")
        content = files.read(number)
        head = content[: _SEGMENT.size]
        if len(head) < _SEGMENT.size or not _is_sound(head, crc32(stamp)):
            raise DirectoryLost(f"segment {number} of the journal is damaged, or belongs to another directory")
        _, _, size, segments, _ = _SEGMENT.unpack(head)
        if len(content) < size:
            raise DirectoryLost(
                f"segment {number} of the journal is truncated: it has {len(content)} bytes, expected {size}; "
                "its data is lost"
            )
        if number == 0:
            count = segments
        yield content
        number += 1


def _is_sound(head: bytes, seed: int) -> bool:
    return crc32(head[_TAG.size :], seed) == int(_TAG.unpack_from(head)[1])


def _scan(content: bytes, seed: int, epoch: int, stored: int) -> Iterator[tuple[bytes, int, Found | None]]:
    """(tag, number, record) of what is sound, of the epoch and behind `stored`, wherever a block begins."""
    offset = BLOCK_BYTES
    while offset < len(content):
        tag = content[offset : offset + 4]
        taken = 0
        if tag == _RECORD_TAG:
            _, crc, of, number, head_bytes, entry_bytes = _RECORD.unpack_from(content, offset)
            heads_at = offset + _RECORD.size
            heads = content[heads_at : heads_at + head_bytes]
            if (
                of == epoch
                and number > stored
                and crc32(heads, crc32(content[offset + _TAG.size : heads_at], seed)) == crc
            ):
                entries_at = heads_at + head_bytes
                entries = content[entries_at : entries_at + entry_bytes]
                yield tag, number, _decode(number, heads, entries)
                taken = _RECORD.size + head_bytes + entry_bytes
        elif tag == _MARK_TAG:
            mark = content[offset : offset + _MARK.size]
            if len(mark) == _MARK.size and _is_sound(mark, seed):
                _, _, of, number = _MARK.unpack(mark)
                if of == epoch and number > stored:
                    yield tag, number, None
        offset += max(-(-taken // BLOCK_BYTES), 1) * BLOCK_BYTES


def _decode(number: int, heads: bytes, entries: bytes) -> Found:
    """The heads are sound; the entries may not be, or may be written in part."""
    writes = [GroupWrite(head) for head in _decode_heads(heads)]
    at = 0
    whole = True
    for write in writes:
        found: list[bytes] = []
        for index, size in enumerate(write.head.sizes, write.head.first):
            record = entries[at : at + size]
            at += size
            whole = whole and records.is_sound(log_key(write.head.group, LogKind.ENTRY, index), record)
            found.append(record)
        write.records = tuple(found)
    return Found(number, writes, whole)
