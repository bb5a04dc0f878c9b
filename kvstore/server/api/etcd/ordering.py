"""Orders and serializes the keys of a range as its parts arrive.

Invariant: no step handles more than one part or one piece, and keys are freed as they are serialized.
"""

import heapq
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from kvstore.base.limits import KIB
from kvstore.operations.etcd import KeyValue, SortTarget
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.composed import field_tag, varint
from kvstore.server.api.etcd.convert import fill_key_value
from kvstore.server.api.etcd.rpc import Message
from kvstore.server.resources.long_work import Slices

ITEM_OVERHEAD_BYTES = 128  # counted for each key, besides its key and value
PIECE_KEYS = 128
PIECE_BYTES = 256 * KIB

_LOW_BITS = 14  # two bytes of a varint
_TABLE = 1 << _LOW_BITS
_LOW_MASK = _TABLE - 1
_tag_of_kind = cache(field_tag)


def size_of(items: Sequence[KeyValue]) -> int:
    return sum([len(one.key) + len(one.value) for one in items]) + ITEM_OVERHEAD_BYTES * len(items)


@cache
def _varints() -> tuple[list[bytes], list[bytes], list[bytes]]:
    """For each number below _TABLE: its varint, and its bytes as the low and as the high bits of a longer one."""
    short = list(map(varint, range(_TABLE)))
    return short, [varint(_TABLE + number)[:2] for number in range(_TABLE)], [b"", *short[1:]]


def serialize(items: Iterable[KeyValue], kind: Message = pb.RangeResponse, field: str = "kvs") -> bytes:
    """A `kind` with only this field. The usual record is written from tables, without a call for each number."""
    tag, (short, low, high), join = _tag_of_kind(kind, field), _varints(), b"".join
    output: list[bytes] = []
    for item in items:
        key, value, created, modified = item.key, item.value, item.create_revision, item.mod_revision
        size = len(value)
        try:
            # fmt: off
            head = join((
                b"\x0a", short[len(key)], key,
                b"\x10", (short if created < _TABLE else low)[created & _LOW_MASK], high[created >> _LOW_BITS],
                b"\x18", (short if modified < _TABLE else low)[modified & _LOW_MASK], high[modified >> _LOW_BITS],
                b"\x20", short[item.version],
                b"\x2a" if size else b"", high[size],
            ))
            # fmt: on
            if item.lease:
                tail = b"\x30" + varint(item.lease % (1 << 64))
                output += (tag, short[len(head) + size + len(tail)], head, value, tail)
            else:
                output += (tag, short[len(head) + size], head, value)
        except IndexError:  # a number is beyond the tables
            fill_key_value(message := pb.KeyValue(), key, item, item.lease)
            data = message.SerializeToString()
            output += (tag, varint(len(data)), data)
    return join(output)


def add_to(message: Message, field: str, items: Sequence[KeyValue]) -> Message:
    """Set or extend a field of the message, and return the message."""
    if items:
        message.MergeFromString(serialize(items, type(message), field))
    return message


def in_pieces(items: Iterable[KeyValue]) -> Iterator[list[KeyValue]]:
    piece: list[KeyValue] = []
    size = 0
    for item in items:
        piece.append(item)
        size += len(item.key) + len(item.value)
        if len(piece) >= PIECE_KEYS or size >= PIECE_BYTES:
            yield piece
            piece, size = [], 0
    if piece:
        yield piece


class InKeyOrder:
    """Keeps every key that it is given, already serialized."""

    def __init__(self) -> None:
        self.size = 0
        self._pieces: list[bytes] = []

    async def add(self, items: list[KeyValue]) -> None:
        if items:
            self._pieces.append(serialize(items))
            self.size += size_of(items)

    async def finish(self) -> list[bytes]:
        return self._pieces


class Sorted:
    """A merge sort that keeps the first `limit` keys, or all if that is 0. Ties stay in the order of arrival."""

    def __init__(
        self, target: SortTarget, limit: int, slices: Slices, *, descending: bool, keys_only: bool, size_max: int
    ) -> None:
        self.size = 0
        self._key = attrgetter(target)
        self._limit = limit
        self._slices = slices
        self._descending = descending
        self._keys_only = keys_only
        self._size_max = size_max
        self._runs: list[deque[KeyValue]] = []  # each is sorted
        self._count = 0

    async def add(self, items: list[KeyValue]) -> None:
        if not items:
            return
        self._runs.append(deque(sorted(items, key=self._key, reverse=self._descending)))
        self._count += len(items)
        self.size += size_of(items)
        if 0 < self._limit < self._count and (self._count >= 2 * self._limit or self.size > self._size_max):
            kept: deque[KeyValue] = deque()
            self.size = 0
            for piece in self._drain():
                kept += piece
                self.size += size_of(piece)
                await self._slices.pause()
            self._runs, self._count = [kept], len(kept)

    async def finish(self) -> list[bytes]:
        pieces, self.size = [], 0
        for piece in self._drain():
            if piece:
                self.size += size_of(piece)
                pieces.append(serialize([replace(one, value=b"") for one in piece] if self._keys_only else piece))
            await self._slices.pause()
        return pieces

    def _drain(self) -> Iterator[list[KeyValue]]:
        """The keys to keep, in order, and then an empty piece for each step that frees the others."""
        merged = heapq.merge(*map(_consume, self._runs), key=self._key, reverse=self._descending)
        yield from in_pieces(islice(merged, self._limit or None))
        for run in self._runs:
            for _ in in_pieces(_consume(run)):
                yield []


def _consume(run: deque[KeyValue]) -> Iterator[KeyValue]:
    while run:
        yield run.popleft()
