"""The stored form of a record or history block whose large values are kept separately (`state.shared_values`).

    reduced record   MARK | MessagePack [size of the whole record, pieces, names] | crc
    name             the value's revision (8) | a CRC-32 of its key and its last bytes (4)

The whole record is the first piece, the first value, the second piece, and so on. Its own checksum ends the last piece.

Invariant: these layouts are stored on disk; changing one requires a new FORMAT_VERSION.
Invariant: no whole record begins with MARK, which would be its revision.
Invariant: a reduced record's checksum covers the LMDB key that holds it, also where that is part of a long key.
"""

import struct
from zlib import crc32

import msgspec

from kvstore.storage import records
from kvstore.storage.keys import DATA, LONG

MARK = b"\xff" * 8
_NAMING_BYTES = 64  # they tell the values of different keyspaces apart


class Reduced(msgspec.Struct, array_like=True, gc=False):
    size: int
    pieces: list[bytes]
    names: list[bytes]


_pack_name = struct.Struct(">QI").pack
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Reduced).decode


def name_of(user_key: bytes, revision: int, value: bytes) -> bytes:
    """Different values can have the same name, so compare them before sharing one."""
    return _pack_name(revision, crc32(user_key + value[-_NAMING_BYTES:]))


def encode(place: bytes, record: Reduced) -> bytes:
    return records.seal(place, MARK + _encode(record))


def decode(raw: bytes) -> Reduced | None:
    """For a record that begins with MARK, without verifying its checksum. None if it is malformed."""
    try:
        record = _decode(raw[len(MARK) : -records.CRC_BYTES])
    except msgspec.DecodeError:
        return None
    return record if len(record.pieces) == len(record.names) + 1 else None


def parse(place: bytes, raw: bytes) -> Reduced | None:
    """None unless it is an intact reduced record. A shared value itself may begin with any bytes."""
    is_intact = raw.startswith(MARK) and place.startswith((DATA, LONG)) and records.is_sound(place, raw)
    return decode(raw) if is_intact else None


def whole_size(place: bytes, raw: bytes) -> int:
    """The size of a record as readers get it. A damaged one counts as it is stored."""
    record = parse(place, raw)
    return len(raw) if record is None else record.size
