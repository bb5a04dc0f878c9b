"""The input of one stream that has not been dispatched yet.

Invariant: frames leave in the order of their arrival, except that renewals and the nodes' own operations may go first.
Invariant: it holds one decoded message, and further ones up to MESSAGES_MAX, or BYTES_MAX plus one message. While
           the pool is full, it holds UNMETERED_BYTES plus one message.
"""

from collections import deque
from collections.abc import Iterable

import msgspec

from kvstore.base.limits import KIB, MIB
from kvstore.operations.codec import first_traits
from kvstore.operations.leases import RenewLease
from kvstore.operations.snapshots import RenewSnapshot
from kvstore.operations.traits import Priority
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.resources.pool import Hold, Pool
from kvstore.wire.stream import Gets, Mutate, Poll, Read, Request, Writes

MESSAGES_MAX = 4_096  # reading ahead finds renewals behind bulk work, and shows how long input has waited
BYTES_MAX = 2 * MIB
PEER_BYTES_MAX = 16 * MIB  # a peer's stream carries the requests of all its clients
WAIT_MS_MAX = 1_000  # then a frame is refused, so that overload has a definite outcome before the caller's deadline
WAIT_MS_MIN = 10
RENEWAL_FRAMES_MAX = 16  # that go first, of one message
RENEWAL_BYTES_MAX = 64 * KIB  # more than the largest frame of lease renewals

_decode_renewals = msgspec.msgpack.Decoder(list[RenewLease | RenewSnapshot]).decode  # those that clients send


class WaitingInput:
    __slots__ = ("_messages", "arrived", "frames", "held")

    def __init__(self, pool: Pool) -> None:
        self.frames: deque[Request] = deque()  # the rest of the oldest message
        self.arrived = 0.0  # when that did
        self._messages: deque[tuple[bytes, float]] = deque()
        self.held = Hold(pool, 0)  # the bytes of `_messages`

    def __bool__(self) -> bool:
        return bool(self.frames or self._messages)

    @property
    def oldest(self) -> float:
        """When the next frame arrived. There must be one."""
        return self.arrived if self.frames else self._messages[0][1]

    def is_full(self, *, peer: bool) -> bool:
        held = self.held
        if held.amount > UNMETERED_BYTES and not peer and not held.pool.allows(held.keyspace):
            return True
        return len(self._messages) >= MESSAGES_MAX or held.amount >= (PEER_BYTES_MAX if peer else BYTES_MAX)

    def add_message(self, message: bytes, now: float) -> None:
        self._messages.append((message, now))
        self.held.resize(self.held.amount + len(message))

    def pop_message(self) -> bytes:
        message, self.arrived = self._messages.popleft()
        self.held.resize(self.held.amount - len(message))
        return message

    def clear(self) -> None:
        self.frames.clear()
        self._messages.clear()
        self.held.release()


def separate_urgent(frames: Iterable[Request], *, peer: bool) -> tuple[list[Request], list[Request]]:
    """The frames that may go first, and the others."""
    urgent: list[Request] = []
    others: list[Request] = []
    for frame in frames:
        if not isinstance(frame, Mutate | Read):
            passes = False
        elif peer:
            row = first_traits(frame.operations)
            passes = row.priority > Priority.ORDINARY or row.access is None or isinstance(frame, Poll)
        else:
            passes = len(urgent) < RENEWAL_FRAMES_MAX and _renews(frame.operations)
        (urgent if passes else others).append(frame)
    return urgent, others


def is_late(frame: Mutate | Read | Writes | Gets, waited_ms: int) -> bool:
    """Whether to refuse a frame that has waited this long. Renewals and finishing steps are never late."""
    limit_ms = WAIT_MS_MAX if isinstance(frame, Gets) else max(WAIT_MS_MIN, min(WAIT_MS_MAX, frame.timeout_ms // 4))
    if waited_ms < limit_ms:
        return False
    return not isinstance(frame, Mutate | Read) or first_traits(frame.operations).priority is Priority.ORDINARY


def _renews(operations: msgspec.Raw) -> bool:
    if first_traits(operations).priority is not Priority.RENEWAL or len(operations) > RENEWAL_BYTES_MAX:
        return False
    try:
        _decode_renewals(operations)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False
    return True
