"""Finds and reads the parts of a revision that history stores divided (change_log.py).

Parts normally follow their index. Those of a large delete that ran beside other writes were stored before their
revision was known. They lie elsewhere and name a provisional revision, which is replaced whenever they are read.

Invariant: no caller sees a provisional revision.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator

import msgspec
from msgspec.structs import replace

from kvstore.base.errors import DamagedRecord
from kvstore.operations import Found
from kvstore.operations.etcd import KeyValue
from kvstore.server.state.change_log import INDEX, PinnedChange, decode_block, decode_pinned_block
from kvstore.server.state.history import History, Renumbered
from kvstore.storage.planes import EARLY, BlockRange, block_bounds, part_key
from kvstore.storage.protocol import Record

Records = Callable[[bytes, bytes], Iterable[tuple[bytes, Record | None]]]


def with_revision[Revisions: (Found, KeyValue)](record: Revisions, renumbered: Renumbered) -> Revisions:
    """The record with the final revision, if the delete's transaction wrote it."""
    if record.mod_revision != renumbered.provisional:
        return record
    created = renumbered.revision if record.create_revision == renumbered.provisional else record.create_revision
    return replace(record, mod_revision=renumbered.revision, create_revision=created)


class Divided:
    """The index of a divided revision. The methods raise DamagedRecord."""

    def __init__(self, origin: int, index: Record, history: History) -> None:
        self.origin, self.revision = origin, index.mod_revision
        self.starts = [b"", *[one.key for one in decode_block(index.value)[1:]]]  # each part ends where the next starts
        self._renumbered = next((one for one in history.renumbered if one.revision == self.revision), None)

    def part_of(self, key: bytes) -> int:
        return bisect_right(self.starts, key) - 1

    def reaches(self, number: int, end: bytes) -> bool:
        """Whether there is such a part, and it starts before `end`."""
        return number < len(self.starts) and (not end or self.starts[number] < end)

    def read(self, number: int, get: Callable[[bytes], Record | None]) -> bytes:
        """The part, encoded like a block."""
        renumbered = self._renumbered
        part = get(part_key(self.origin, EARLY + renumbered.provisional if renumbered else self.revision, number))
        if part is None:
            raise DamagedRecord(f"part {number} of revision {self.revision} is missing from the history")
        if renumbered is None or renumbered.provisional == self.revision:
            return part.value
        changes = [
            PinnedChange(
                one.key, self.revision, one.record and with_revision(one.record, renumbered), one.previous, one.lifetime
            )
            for one in decode_pinned_block(part.value)
        ]
        return msgspec.msgpack.encode(changes)


def stored_blocks(
    records: Records, history: History, blocks: BlockRange, wanted: Callable[[], tuple[bytes, bytes]]
) -> Iterator[tuple[int, bytes] | None]:
    """(last revision, data) of each block, and of each part that may have keys of the `wanted` range, which can narrow
    meanwhile. None stands for a record without changes, which counts as work. Raises DamagedRecord."""
    origin, after, upto = blocks

    def get(key: bytes) -> Record | None:
        return next((record for _, record in records(key, key + b"\0")), None)

    while after < upto:
        for _, block in records(*block_bounds(origin, after, upto)):
            yield None if block is None or block.version == INDEX else (block.mod_revision, block.value)
            if block is not None and block.version == INDEX:
                divided = Divided(origin, block, history)
                break
        else:
            return
        after, number = divided.revision, divided.part_of(wanted()[0])
        while divided.reaches(number, wanted()[1]):
            yield after, divided.read(number, get)
            number += 1
