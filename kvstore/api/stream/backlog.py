"""The input of one stream that has not been dispatched yet.

Invariant: frames leave in the order of their arrival, except that frames made only of renewals may go first.
Invariant: it holds one decoded message, and further ones up to MESSAGES_MAX, or BYTES_MAX plus one message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from functools import reduce
from operator import or_
from typing import Any

import msgspec

from kvstore.base.limits import KIB, MIB
from kvstore.operations.traits import TRAITS, Priority
from kvstore.wire.stream import Mutate, Read, Request

MESSAGES_MAX = 64  # reading this far ahead finds a renewal that was sent after bulk work
BYTES_MAX = 2 * MIB
RENEWAL_FRAMES_MAX = 16  # that go first, of one message
RENEWAL_BYTES_MAX = 64 * KIB  # more than the largest frame of lease renewals

_RENEWALS: list[Any] = [kind for kind, traits in TRAITS.items() if traits.priority is Priority.RENEWAL]
_RENEWAL_TAGS = frozenset({bytes([kind.__struct_config__.tag]) for kind in _RENEWALS})
_decode_renewals = msgspec.msgpack.Decoder(list.__class_getitem__(reduce(or_, _RENEWALS))).decode


class Backlog:
    __slots__ = ("_bytes", "_messages", "frames")

    def __init__(self) -> None:
        self.frames: deque[Request] = deque()  # the rest of the oldest message
        self._messages: deque[bytes] = deque()
        self._bytes = 0

    def __bool__(self) -> bool:
        return bool(self.frames or self._messages)

    @property
    def is_full(self) -> bool:
        return len(self._messages) >= MESSAGES_MAX or self._bytes >= BYTES_MAX

    def add_message(self, message: bytes) -> None:
        self._messages.append(message)
        self._bytes += len(message)

    def pop_message(self) -> bytes:
        self._bytes -= len(self._messages[0])
        return self._messages.popleft()

    def clear(self) -> None:
        self.frames.clear()
        self._messages.clear()
        self._bytes = 0


def separate_renewals(frames: Iterable[Request]) -> tuple[list[Request], list[Request]]:
    """The frames that may go first, and the others."""
    renewals: list[Request] = []
    others: list[Request] = []
    for frame in frames:
        urgent = isinstance(frame, Mutate | Read) and len(renewals) < RENEWAL_FRAMES_MAX and _renews(frame.operations)
        (renewals if urgent else others).append(frame)
    return renewals, others


def _renews(operations: msgspec.Raw) -> bool:
    head = bytes(memoryview(operations)[:5])
    tag = head[4:] if head[:1] == b"\xdc" else head[2:3]  # follows the headers of the list and its first operation
    if tag not in _RENEWAL_TAGS or len(operations) > RENEWAL_BYTES_MAX:
        return False
    try:
        _decode_renewals(operations)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return False
    return True
