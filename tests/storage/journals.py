"""Small journals, and writes for them."""

from jepsen.memory.journal import MemoryFiles
from kvstore.storage import records
from kvstore.storage.keys import LogKind, log_key
from kvstore.storage.log.journal import BLOCK_BYTES, STAMP_BYTES, Found, Journal
from kvstore.storage.log.writes import GroupWrite, WriteHead
from raft.types import Entry, EntryKind

STAMP = b"s" * STAMP_BYTES


def write(number: int, *, size: int = 50, count: int = 1) -> GroupWrite:
    """Return a write for group 1 or 2, alternating. Its hard state's term is `number`, which identifies it."""
    new = tuple(Entry(number, number * 100 + at, EntryKind.NORMAL, b"%d" % number + bytes(size)) for at in range(count))
    group = 1 + number % 2
    encoded = tuple(records.encode_entry(group, entry) for entry in new)
    head = WriteHead(group, hard_state=(number, 1, 0), first=number * 100, sizes=tuple(map(len, encoded)))
    return GroupWrite(head, encoded)


def sound(found: Found) -> bool:
    return all(
        records.is_sound(log_key(one.head.group, LogKind.ENTRY, index), record)
        for one in found.writes
        for index, record in enumerate(one.records, one.head.first)
    )


def new_journal(files: MemoryFiles, epoch: int = 1, blocks: int = 8) -> Journal:
    return Journal(files, stamp=STAMP, epoch=epoch, segment_bytes=blocks * BLOCK_BYTES)
