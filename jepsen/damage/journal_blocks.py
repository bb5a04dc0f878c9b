"""Maps the blocks of a journal segment that the next start would read. kvstore/storage/log/journal.py has the layout.

Invariant: a record or mark is live if it belongs to the current epoch, and the log's LMDB file does not hold it yet.
"""

import struct
from collections.abc import Mapping

import msgspec

from jepsen.damage.blocks import Block, Kind, Part

BLOCK_BYTES = 4_096
_SEGMENT_HEADER_BYTES = 52
_MARK_BYTES = 24
_RECORD = struct.Struct("<4s4xQQII")  # a mark has the first three fields
_POSITION_KEY = struct.pack(">QBQ", 0, 7, 0)
_CRC_BYTES = 4


def stored_position(log_records: Mapping[bytes, bytes]) -> tuple[int, int] | None:
    """The epoch and number of the last record that the log's LMDB file holds, or None if they are unreadable."""
    try:
        return msgspec.msgpack.decode(log_records.get(_POSITION_KEY, b"")[:-_CRC_BYTES], type=tuple[int, int])
    except msgspec.DecodeError:
        return None


def map_blocks(segment: bytes, position: tuple[int, int] | None) -> list[Block]:
    blocks = [Block(Kind.SEGMENT_HEADER, 0, BLOCK_BYTES, {Part.HEADER: [(0, _SEGMENT_HEADER_BYTES)]})]
    number, count = 1, len(segment) // BLOCK_BYTES
    while position is not None and number < count:
        tag, epoch, record, head_bytes, entry_bytes = _RECORD.unpack_from(segment, number * BLOCK_BYTES)
        is_live = epoch == position[0] and record > position[1]
        taken = 1
        if is_live and tag == b"KVJM":
            blocks.append(Block(Kind.MARK, number, BLOCK_BYTES, {Part.HEADER: [(0, _MARK_BYTES)]}))
        elif is_live and tag == b"KVJR":
            entries_at = _RECORD.size + head_bytes
            taken = min(-(-(entries_at + entry_bytes) // BLOCK_BYTES), count - number)
            for index in range(taken):
                blocks.append(block := Block(Kind.RECORD, number + index, BLOCK_BYTES))
                before = index * BLOCK_BYTES
                block.use(Part.HEADER, -before, entries_at - before)
                block.use(Part.VALUE, entries_at - before, entries_at + entry_bytes - before)
        number += taken
    return blocks
