"""The stored form of a record or history block whose large values are kept separately (`state.shared_values`).

    reduced record   MARK | size of the whole record (4) | MessagePack [pieces, names] | crc
    name             the value's revision (8) | its CRC-32 (4)

The whole record is the first piece, the first value, the second piece, and so on. Its own checksum ends the last piece.

Invariant: these layouts are stored on disk; changing one requires a new FORMAT_VERSION.
Invariant: no whole record begins with MARK, which would be its revision.
Invariant: a reduced record's checksum covers the LMDB key that holds it, also where that is part of a long key.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

import msgspec

from kvstore.storage import records
from kvstore.storage.keys import DATA, LONG

MARK = b"\xff" * 8

_HEAD = struct.Struct(">8sI")
_NAME = struct.Struct(">QI")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[list[bytes], list[bytes]]).decode


class Gap(NamedTuple):
    """Where a value lies in a whole record."""

    start: int
    end: int
    name: bytes


class Reduced(NamedTuple):
    size: int
    pieces: list[bytes]
    names: list[bytes]


def name_of(revision: int, value: bytes) -> bytes:
    """Different values can have the same name, so compare them before sharing one."""
    return _NAME.pack(revision, crc32(value))


def is_reduced(place: bytes, raw: bytes) -> bool:
    return raw.startswith(MARK) and place.startswith((DATA, LONG))


def reduce(place: bytes, whole: bytes, gaps: Sequence[Gap]) -> bytes:
    """The gaps must ascend."""
    starts, ends = [0, *[gap.end for gap in gaps]], [*[gap.start for gap in gaps], len(whole)]
    pieces = [whole[start:end] for start, end in zip(starts, ends, strict=True)]
    return records.seal(place, _HEAD.pack(MARK, len(whole)) + _encode((pieces, [gap.name for gap in gaps])))


def parse(place: bytes, raw: bytes) -> Reduced | None:
    """None unless it is an intact reduced record."""
    if not (is_reduced(place, raw) and records.is_sound(place, raw)):
        return None
    try:
        pieces, names = _decode(raw[_HEAD.size : -records.CRC_BYTES])
    except msgspec.DecodeError:
        return None
    return Reduced(_HEAD.unpack_from(raw)[1], pieces, names) if len(pieces) == len(names) + 1 else None


def whole_size(place: bytes, raw: bytes) -> int:
    parsed = parse(place, raw) if raw.startswith(MARK) else None
    return len(raw) if parsed is None else parsed.size
