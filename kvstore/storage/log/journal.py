"""The write-ahead journal that makes log writes durable before they reach LMDB.

An LMDB commit writes scattered pages and syncs twice; appending to a preallocated file is much faster. Each batch is
one journal *record*. `journaled_env` later writes many records to LMDB in one transaction, with the last one's number.

Segments are files of 4 KiB blocks, written sequentially. Each record starts a new block, so no write touches a block
that holds a durable record:

    first block b"KVJS" | crc | file size (8) | segment count (4) | directory id (32) | segment number + 1 (4)
                crc covers all but the last field, which is 0 in files of releases before 0.5
                a recent mark follows at byte 64, from 0.5 on
    record      b"KVJR" | crc | epoch (8) | number (8) | size of heads (4) | size of entries (4) | heads | entries
                heads: MessagePack [WriteHead]. crc covers the directory id and all but the entries (own CRCs)
    mark        b"KVJM" | crc | epoch (8) | number (8): all records up to this number were durable
                a new segment has one of epoch 0, with the segment's number, in place of its first record

Invariant: records are numbered consecutively, and each is written only after its predecessor is durable. An incomplete
           record after the last durable one is therefore a torn write that was never acknowledged.
Invariant: an invalid record is corruption if a later record or a mark proves that it was durable. Corrupt entries are
           passed on, to be caught by their own checksums. Other corruption raises DirectoryLost, since it may affect
           votes. See Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018, 3.3.2.
Invariant: damage that wipes out the last records together with their mark hides fewer than FAR_MARK_RECORDS of them,
           if the first block has reached the disk. Writing that block with every record would slow each sync.
Invariant: recovery trusts no block's position. A misdirected block may repeat a record or hide one, but never hides
           the blocks after it. A damaged first block loses nothing if the second shows that the file is the right one.
Invariant: a segment is reused only after LMDB holds all its records, so leftovers are never newer than LMDB. Each start
           begins a new journal epoch, so a torn record is never read again.

Called by: journaled_env (the thread appends, the loop releases).
"""

import logging
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol
from zlib import crc32

import msgspec

from kvstore.base.damage import JOURNAL_FILE, LOG_FILE
from kvstore.base.limits import JOURNAL_BYTES_MAX, KIB, MIB
from kvstore.storage import records
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.keys import LogKind, log_key
from kvstore.storage.log.writes import GroupWrite, WriteHead

logger = logging.getLogger(__name__)

BLOCK_BYTES = 4 * KIB
SEGMENT_BYTES = 16 * MIB
STAMP_BYTES = 32
FORMATTED_BYTES_MIN = 256 * KIB
FAR_MARK_RECORDS = 4  # between two marks in a segment's first block
_FAR_MARK_AT = 64
_GROWTH_BYTES_MAX = 1 * MIB  # limits the preallocation that one append waits for

_TAG = struct.Struct("<4sI")
_SEGMENT = struct.Struct("<4sIQI32s")
_SEGMENT_NUMBER = struct.Struct("<I")
_RECORD = struct.Struct("<4sIQQII")
_MARK = struct.Struct("<4sIQQ")
_RECORD_BODY = struct.Struct("<QQII")  # what follows the tag and the crc
_MARK_BODY = struct.Struct("<QQ")
_MARK_PADDING = bytes(BLOCK_BYTES - _MARK.size)  # the kernel need not read a block that is written whole
_SEGMENT_TAG, _RECORD_TAG, _MARK_TAG = b"KVJS", b"KVJR", b"KVJM"

_encode_heads = msgspec.msgpack.Encoder().encode
_decode_heads = msgspec.msgpack.Decoder(list[WriteHead]).decode


class JournalFiles(Protocol):
    """Access to the segment files. Disk errors raise OSError."""

    def sizes(self) -> list[int]:
        """Bytes of each segment, by its number."""

    def add(self) -> None:
        """Create an empty segment and sync its directory entry."""

    def read(self, segment: int, bytes_max: int | None = None) -> bytes: ...
    def fill(self, segment: int, offset: int, size: int) -> None:
        """Write zeros."""

    def write(self, segment: int, offset: int, data: bytes) -> None: ...
    def truncate(self, segment: int, size: int) -> None: ...
    def sync(self, segment: int) -> None: ...
    def close(self) -> None: ...


@dataclass(slots=True)
class Found:
    """A recovered record that is not yet in LMDB."""

    number: int
    writes: list[GroupWrite]
    whole: bool


class Journal:
    """An empty journal for `epoch`. The files' previous records must be in LMDB before the first append."""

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
        for segment in reversed(range(len(self._sizes))):  # segment 0 last: it holds the segment count
            self._format(segment)
        if not self._sizes:
            self._add()

    @property
    def number(self) -> int:
        """The number of the last record."""
        return self._number

    @property
    def file_bytes(self) -> int:
        return sum(self._sizes)

    @property
    def released(self) -> int:
        """The number of the last record that LMDB has."""
        return self._released

    def release(self, number: int) -> None:
        """LMDB has all records up to this one."""
        self._released = number

    def append(self, writes: Sequence[GroupWrite]) -> int:
        """Durably append a record and return its size on disk. After an OSError, do not append again."""
        head_list: list[WriteHead] = []
        entry_list: list[bytes] = []
        for write in writes:
            head_list.append(write.head)
            entry_list += write.records
        heads, entries = _encode_heads(head_list), b"".join(entry_list)
        number = self._number + 1
        body = _RECORD_BODY.pack(self._epoch, number, len(heads), len(entries)) + heads
        tag = _TAG.pack(_RECORD_TAG, crc32(body, self._seed))
        padding = -(len(tag) + len(body) + len(entries)) % BLOCK_BYTES
        record = b"".join((tag, body, entries, bytes(padding)))
        mark = self._mark(self._epoch, number)
        self._make_room(len(record))
        self._files.write(self._segment, self._offset, record)
        self._files.sync(self._segment)
        self._number = self._last[self._segment] = number
        self._offset += len(record)
        self._files.write(self._segment, self._offset, mark)  # not synced; the next record overwrites it
        if not number % FAR_MARK_RECORDS:
            self._files.write(self._segment, 0, self._first_block(self._segment))
        return len(record)

    def truncated(self) -> list[int]:
        """The segments that are shorter than they should be. On another thread, it may include one that is new."""
        return [
            at for at, (found, size) in enumerate(zip(self._files.sizes(), self._sizes, strict=False)) if found < size
        ]

    def extend_truncated(self) -> list[int]:
        """Return the segments. Until LMDB has all records, recovery still finds that some are lost. Raises OSError."""
        segments = self.truncated()
        for segment in segments:
            found = self._files.sizes()[segment]
            self._files.fill(segment, found, self._sizes[segment] - found)
            self._files.write(segment, 0, self._first_block(segment))
            self._files.sync(segment)
        return segments

    def _mark(self, epoch: int, number: int) -> bytes:
        body = _MARK_BODY.pack(epoch, number)
        return _TAG.pack(_MARK_TAG, crc32(body, self._seed)) + body + _MARK_PADDING

    def _make_room(self, size: int) -> None:
        """Ensure space for a record and its mark."""
        needed = self._offset + size + BLOCK_BYTES
        if needed > self._sizes[self._segment] and self._offset > BLOCK_BYTES and needed > self._segment_bytes:
            self._rotate()
            needed = self._offset + size + BLOCK_BYTES
        if needed > self._sizes[self._segment]:
            self._grow(needed)

    def _rotate(self) -> None:
        """Switch to a segment whose records are all in LMDB, or add one."""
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
        if self._segment:  # update the segment count so that a missing file is detected
            self._files.write(0, 0, self._first_block(0))
            self._files.sync(0)

    def _format(self, segment: int) -> None:
        """Write the header and preallocate. A segment that is not yet counted may have any length."""
        least = min(FORMATTED_BYTES_MIN, self._segment_bytes)
        if self._sizes[segment] < least:
            self._sizes[segment] = least
            self._files.write(segment, 0, self._first_block(segment))
            self._files.fill(segment, BLOCK_BYTES, least - BLOCK_BYTES)
            self._files.write(segment, BLOCK_BYTES, self._mark(0, segment))
        else:
            self._files.write(segment, 0, self._first_block(segment))
        self._files.sync(segment)

    def _grow(self, needed: int) -> None:
        """Extend the file with zeros, so that later appends need not sync file system metadata."""
        size = self._sizes[self._segment]
        growth = min(size, _GROWTH_BYTES_MAX, max(self._segment_bytes - size, BLOCK_BYTES))
        bytes_now = max(needed, size + growth)
        self._files.fill(self._segment, size, bytes_now - size)
        self._files.sync(self._segment)
        self._sizes[self._segment] = bytes_now
        self._files.write(self._segment, 0, self._first_block(self._segment))

    def _shrink(self, segment: int) -> None:
        """Restore the normal segment size after an oversized record."""
        self._sizes[segment] = self._segment_bytes
        self._files.write(segment, 0, self._first_block(segment))
        self._files.sync(segment)
        self._files.truncate(segment, self._segment_bytes)

    def _first_block(self, segment: int) -> bytes:
        body = _SEGMENT.pack(_SEGMENT_TAG, 0, self._sizes[segment], len(self._sizes), self._stamp)[_TAG.size :]
        block = _TAG.pack(_SEGMENT_TAG, crc32(body, self._seed)) + body + _SEGMENT_NUMBER.pack(segment + 1)
        mark = self._mark(self._epoch, self._number) if self._number else bytes(BLOCK_BYTES)
        return (block.ljust(_FAR_MARK_AT, b"\0") + mark)[:BLOCK_BYTES]


def recover(files: JournalFiles, *, stamp: bytes, epoch: int, stored: int) -> list[Found]:
    """Return the epoch's records after `stored`, in order. Raises DirectoryLost if a durable one is missing."""
    found: dict[int, Found] = {}
    durable_to = stored
    seed = crc32(stamp)
    for content in _segments(files, seed):
        for number, record in _scan(content, seed, epoch, stored):
            durable_to = max(durable_to, number if record is None else number - 1)
            if record is not None and (number not in found or record.whole):
                found[number] = record
    chain: list[Found] = []
    for number in range(stored + 1, stored + 1 + len(found)):
        record = found.get(number)
        if record is None or not (record.whole or number <= durable_to):
            break
        chain.append(record)
    if stored + len(chain) < durable_to:
        raise DirectoryLost(
            f"the journal has lost record {stored + len(chain) + 1} of {durable_to} durable records, which may "
            "have held a vote",
            file=JOURNAL_FILE,
        )
    return chain


def check_unused(files: JournalFiles, *, stamp: bytes) -> None:
    """For a log that records no journal position. Raises DirectoryLost if the journal has been written to."""
    for segment in range(len(files.sizes())):
        for _ in _scan(_read(files, segment, crc32(stamp)), crc32(stamp), 0, 0):
            pass


def _segments(files: JournalFiles, seed: int) -> Iterator[bytes]:
    """Yield each segment's content. Raises DirectoryLost if one is missing, truncated or from another directory.

    A segment beyond the count is usually one whose creation was interrupted, so it may be incomplete. It is still read,
    because the write of the count may have been lost.
    """
    existing = len(files.sizes())
    count = 1
    second_blocks: list[bytes] = []
    headless = []
    for number in range(existing):
        content = _read(files, number, seed)
        second_blocks.append(content[BLOCK_BYTES : 2 * BLOCK_BYTES])
        header = _header(content, seed, number)
        if number == 0:
            count = existing if header is None else header[1]
        if number < count and header is None:
            if len(content) % BLOCK_BYTES or _block_at(content, BLOCK_BYTES, seed) is None:
                raise _lost_segment(number, "is damaged, or belongs to another directory")
            headless.append(number)
        elif number < count and header is not None:
            if len(content) < header[0]:
                raise _lost_segment(number, f"is truncated: it has {len(content)} bytes, expected {header[0]}")
            count = max(count, header[1]) if 0 in headless else count
        yield content
    if existing < count:
        raise _lost_segment(existing, "is missing")
    for number in headless:
        if second_blocks.count(second_blocks[number]) > 1:
            raise _lost_segment(number, "is a copy of another one")
        logger.warning("the first block of journal segment %d is damaged; no record is affected", number)


def _read(files: JournalFiles, number: int, seed: int) -> bytes:
    """A file's length can be damaged too. Raises DirectoryLost if it is implausible, and the header cannot correct it.

    A file outgrows its header only until the next sync, and by no more than the pending writes.
    """
    found, slack = files.sizes()[number], 2 * JOURNAL_BYTES_MAX
    if found > slack:
        if (header := _header(files.read(number, BLOCK_BYTES), seed, number)) is None:
            raise _lost_segment(number, f"is damaged, and has {found} bytes")
        if found > header[0] + slack:
            logger.warning("journal segment %d has %d bytes instead of %d; truncating it", number, found, header[0])
            files.truncate(number, header[0])
    return files.read(number)


def _lost_segment(number: int, what: str) -> DirectoryLost:
    text = f"segment {number} of the journal {what}; acknowledged writes may be lost"
    return DirectoryLost(text, file=f"{JOURNAL_FILE}-{number}")


def stamp_of(content: bytes) -> bytes:
    """The directory id in a segment's first block, or b"" if that is damaged."""
    if len(content) < BLOCK_BYTES:
        return b""
    tag, *_, stamp = _SEGMENT.unpack_from(content)
    return bytes(stamp) if tag == _SEGMENT_TAG and _has_valid_crc(content[: _SEGMENT.size], crc32(stamp)) else b""


def _header(content: bytes, seed: int, number: int) -> tuple[int, int] | None:
    """Return (file size, segment count), or None if the first block is damaged or belongs elsewhere."""
    if not (stamp := stamp_of(content)) or crc32(stamp) != seed:
        return None
    if _SEGMENT_NUMBER.unpack_from(content, _SEGMENT.size)[0] not in (0, number + 1):
        return None
    _, _, size, count, _ = _SEGMENT.unpack_from(content)
    return size, count


def _has_valid_crc(head: bytes, seed: int) -> bool:
    return crc32(head[_TAG.size :], seed) == int(_TAG.unpack_from(head)[1])


def _block_at(content: bytes, offset: int, seed: int) -> tuple[bytes, int, int] | None:
    """Return (tag, epoch, number) if a mark, or a record with valid heads, starts at the offset."""
    tag = content[offset : offset + 4]
    if tag not in (_RECORD_TAG, _MARK_TAG) or offset + _RECORD.size > len(content):
        return None
    _, _, epoch, number, head_bytes, _ = _RECORD.unpack_from(content, offset)
    checked_bytes = _MARK.size if tag == _MARK_TAG else _RECORD.size + head_bytes
    return (tag, epoch, number) if _has_valid_crc(content[offset : offset + checked_bytes], seed) else None


def _scan(content: bytes, seed: int, epoch: int, stored: int) -> Iterator[tuple[int, Found | None]]:
    """Yield (number, record) for each valid record of `epoch` after `stored`, and (number, None) for each such mark.

    Raises DirectoryLost at a later epoch, which is written only after LMDB has recorded it.
    """
    tag, of, number = _block_at(content, _FAR_MARK_AT, seed) or (b"", 0, 0)
    if tag == _MARK_TAG and of == epoch and number > stored:
        yield number, None
    offset = BLOCK_BYTES
    while offset < len(content):
        tag, of, number = _block_at(content, offset, seed) or (b"", 0, 0)
        taken = BLOCK_BYTES
        if of > epoch:
            raise DirectoryLost(
                f"the log is older than its journal (epoch {epoch}, expected {of}); acknowledged writes are lost",
                file=LOG_FILE,
            )
        if of == epoch and number > stored and tag == _MARK_TAG:
            yield number, None
        elif of == epoch and number > stored:
            *_, head_bytes, entry_bytes = _RECORD.unpack_from(content, offset)
            entries_at = offset + _RECORD.size + head_bytes
            heads, entries = content[offset + _RECORD.size : entries_at], content[entries_at : entries_at + entry_bytes]
            record = _decode(number, heads, entries)
            yield number, record
            if record.whole:  # otherwise its first block may be misplaced, and other records may follow it
                taken = _RECORD.size + head_bytes + entry_bytes
        offset += -(-taken // BLOCK_BYTES) * BLOCK_BYTES


def _decode(number: int, heads: bytes, entries: bytes) -> Found:
    """Decode a record whose heads are verified. Its entries may be corrupt or torn."""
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
