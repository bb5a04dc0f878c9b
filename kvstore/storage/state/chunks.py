"""Encodes and validates snapshot chunks.

A chunk is MessagePack `[group, number, last, [key, record, key, record, ...]]` followed by its crc32. Keys and records
keep their stored form, so each record's checksum stays valid on the receiver.

Invariant: an install can finish only after every chunk, from 0 to the last, was accepted.
Invariant: a chunk holds only keys of its shard's range, planes, history and sessions.
"""

from collections.abc import Iterable
from zlib import crc32

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import SNAPSHOT_CHUNK_BYTES
from kvstore.storage.keys import DATA, session_end, session_prefix
from kvstore.storage.planes import BlockRange, block_ranges, in_ranges, plane_ranges

CRC_BYTES = 4
RECORDS_MAX = 1_024
SLICE_RECORDS_MAX = 256  # in a chunk that is read within one slice (server/resources/long_work.py)
Pair = tuple[bytes, bytes]


class Chunk(msgspec.Struct, array_like=True):
    group: int
    number: int
    last: bool
    flat: list[bytes]

    def pairs(self) -> list[Pair]:
        return list(zip(self.flat[::2], self.flat[1::2], strict=True))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Chunk).decode


def encode_chunk(group: int, number: int, pairs: Iterable[Pair], *, last: bool) -> bytes:
    flat = [part for pair in pairs for part in pair]
    body = _encode(Chunk(group, number, last, flat))
    return body + crc32(body).to_bytes(CRC_BYTES, "little")


def decode_chunk(data: bytes) -> Chunk:
    """Raises DamagedRecord. Does not verify the checksums of individual records."""
    body = data[:-CRC_BYTES]
    if len(data) < CRC_BYTES or crc32(body).to_bytes(CRC_BYTES, "little") != data[-CRC_BYTES:]:
        raise DamagedRecord("a snapshot chunk does not match its checksum")
    try:
        chunk = _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DamagedRecord(f"a snapshot chunk is malformed: {error}") from error
    if len(chunk.flat) % 2:
        raise DamagedRecord(f"a snapshot chunk of shard {chunk.group} has a key without a record")
    return chunk


def stored_ranges(group: int, start: bytes, end: bytes, history: Iterable[BlockRange] = ()) -> list[Pair]:
    """The stored keys of a shard, in order: [low, high) of its data, planes, history blocks and sessions."""
    ranges = [(DATA + low, DATA + high) for low, high in plane_ranges(start, end) + block_ranges(history)]
    return [*ranges, (session_prefix(group), session_end(group))]


class Cut:
    """Collects pairs for one chunk. The count is limited as well as the size, since reading blocks the loop."""

    __slots__ = ("_records_max", "_room", "pairs")

    def __init__(self, scale: int = 1, *, sliced: bool = False) -> None:
        self._records_max = SLICE_RECORDS_MAX if sliced else RECORDS_MAX
        self.pairs: list[Pair] = []
        self._room = scale * SNAPSHOT_CHUNK_BYTES

    def add(self, key: bytes, record: bytes) -> bool:
        """Add the pair, or return False if the chunk is full."""
        if self._room <= 0 or len(self.pairs) >= self._records_max:
            return False
        self.pairs.append((key, record))
        self._room -= len(key) + len(record)
        return True


class InstallProgress:
    """Tracks an incoming snapshot and validates each chunk before it is written."""

    def __init__(self, group: int, start: bytes, end: bytes, history: Iterable[BlockRange]) -> None:
        self._group = group
        self._ranges = stored_ranges(group, start, end, history)
        self._next = 0
        self._last_seen = False

    def accept(self, data: bytes) -> list[Pair]:
        """Return the chunk's pairs. Accepts retransmitted chunks. Raises DamagedRecord."""
        chunk = decode_chunk(data)
        if chunk.group != self._group:
            raise DamagedRecord(
                f"received a snapshot chunk of shard {chunk.group} while installing shard {self._group}"
            )
        if chunk.number > self._next:
            raise DamagedRecord(
                f"received snapshot chunk {chunk.number} of shard {self._group}, expected chunk {self._next}"
            )
        pairs = chunk.pairs()
        self._check_keys(chunk.flat[::2])
        if chunk.number == self._next:
            self._next += 1
            self._last_seen = chunk.last
        return pairs

    def _check_keys(self, keys: list[bytes]) -> None:
        data_low, data_high = self._ranges[0]
        for key in keys:
            if not (data_low <= key < data_high or in_ranges(key, self._ranges)):
                raise DamagedRecord(f"a snapshot chunk of shard {self._group} contains the out-of-range key {key!r}")

    def assert_complete(self) -> None:
        assert self._last_seen, f"shard {self._group}: install finished at chunk {self._next - 1}, before the last one"
