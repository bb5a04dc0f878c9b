"""Turns the frames of service/watch into etcd's events.

Invariant: a revision's events are in one response, or in consecutive fragments, in the order of their writes.
Invariant: a response's revision is at least that of its last event. For a live watch, it is below the next event's.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import msgspec

from kvstore.base.limits import KIB, MIB
from kvstore.operations import Change
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.convert import fill_key_value
from kvstore.server.api.etcd.rpc import Message
from kvstore.wire.stream import decode_deltas

RESPONSE_BYTES = 2 * MIB  # only a single revision or, with fragments, a single event is larger
COPIED_BYTES_MAX = 16 * KIB  # for each watch
RECORD_BYTES = 64  # an upper bound on an encoded KeyValue, apart from its key and value
DELETE = 1  # Event.EventType

_REVISION = attrgetter("revision")
_ORDER = attrgetter("revision", "order")


class Options(NamedTuple):
    puts: bool = True
    deletes: bool = True
    previous: bool = False
    fragment: bool = False
    compacted: int = 0  # the values that this revision replaced are compacted, even if they are still stored

    def has_previous(self, change: Change) -> bool:
        return self.previous and change.revision > self.compacted


class Frame:
    """The changes of one range up to `revision`, which is 0 if the frame has no deltas."""

    def __init__(self, data: msgspec.Raw) -> None:
        deltas = decode_deltas(data)
        self.data = data
        self.revision = deltas[-1].upto if deltas else 0
        self._changes = sorted([change for delta in deltas for change in delta.changes], key=_ORDER)
        self._selection: tuple[int, Options] | None = None
        self._responses: list[tuple[int, Message, bytes]] = []

    def responses(self, first: int, options: Options) -> list[tuple[int, Message, bytes]]:
        """(revision, response, events) from revision `first` on. Watches share them, and must send copies.

        The events of a large response are serialized apart, so that they need no copy. Otherwise they are empty.
        """
        skipped = bisect_left(self._changes, first, key=_REVISION)
        if self._selection != (skipped, options):
            self._selection = skipped, options
            wanted = [one for one in self._changes[skipped:] if (options.puts if one.record else options.deletes)]
            self._responses = [_shared(*one) for one in _responses(wanted, options, self.revision)]
        return self._responses


class Frames:
    """Decodes a frame once for all watches of a range, which receive it one after another."""

    def __init__(self) -> None:
        self._last: Frame | None = None

    def decode(self, data: msgspec.Raw) -> Frame:
        if self._last is None:
            asyncio.get_running_loop().call_soon(self._forget)
        elif self._last.data is data:
            return self._last
        self._last = Frame(data)
        return self._last

    def _forget(self) -> None:
        self._last = None


def encode_events(changes: list[Change], options: Options) -> bytes:
    """A serialized response that holds only the wanted events."""
    response = pb.WatchResponse()
    for change in changes:
        if options.puts if change.record else options.deletes:
            _fill_event(response.events.add(), change, options)
    data: bytes = response.SerializeToString()
    return data


def _shared(revision: int, response: Message, size: int) -> tuple[int, Message, bytes]:
    if size <= COPIED_BYTES_MAX:
        return revision, response, b""
    head, response.fragment = pb.WatchResponse(fragment=response.fragment), False
    return revision, head, response.SerializeToString()


def _responses(changes: list[Change], options: Options, upto: int) -> Iterator[tuple[int, Message, int]]:
    response, used = pb.WatchResponse(), 0
    for revision, group in groupby(changes, _REVISION):
        sized = [(change, _event_bytes(change, options)) for change in group]
        if used and (used > RESPONSE_BYTES - sum([size for _, size in sized])):
            yield revision - 1, response, used
            response, used = pb.WatchResponse(), 0
        for change, size in sized:
            if options.fragment and used and used + size > RESPONSE_BYTES:
                response.fragment = True
                yield revision, response, used
                response, used = pb.WatchResponse(), 0
            _fill_event(response.events.add(), change, options)
            used += size
    if used:
        yield upto, response, used


def _event_bytes(change: Change, options: Options) -> int:
    size = RECORD_BYTES + len(change.key) + (len(change.record.value) if change.record else 0)
    if change.previous and options.has_previous(change):
        size += RECORD_BYTES + len(change.key) + len(change.previous.value)
    return size


def _fill_event(event: Message, change: Change, options: Options) -> None:
    if change.record is None:
        event.type, event.kv.key, event.kv.mod_revision = DELETE, change.key, change.revision
    else:
        fill_key_value(event.kv, change.key, change.record, change.lease)
    if change.previous and options.has_previous(change):
        fill_key_value(event.prev_kv, change.key, change.previous, change.previous_lease)
