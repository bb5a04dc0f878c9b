"""Requests waiting at a replica, and the timing wheel that enforces their deadlines.

Invariant: every request is answered exactly once: with its result, with a refusal, or at its deadline.
Invariant: a proposed write with an unknown outcome gets TIMEOUT with `definite` false. Only an applied entry can decide
           the outcome (proposals.py).
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from kvstore.base.errors import CODES, Code
from kvstore.base.shards import Route
from kvstore.operations import ReadOperation
from kvstore.server.resources.pool import BULK
from kvstore.server.state.command import AdminCommand, Command, DecodedWrite, Write
from kvstore.wire.stream import Refused, Results

EXPIRED_PER_SWEEP = 2_000
"""Bounds the duration of a sweep: expiring a request takes a few microseconds."""

Answer = Results | Refused
ReplyTo = Callable[[Answer], None]


async def answered(ask: Callable[[ReplyTo], None]) -> Answer:
    """Await the reply to a callback-style request. Cancelling the caller does not cancel the request."""
    future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

    def reply(answer: Answer) -> None:
        if not future.done():
            future.set_result(answer)

    ask(reply)
    return await future


def refusal(
    frame_id: int,
    code: Code,
    message: str = "",
    *,
    stamp: int = 0,
    definite: bool | None = None,
    routes: tuple[Route, ...] = (),
    retry_after_ms: int | None = None,
) -> Refused:
    """Refuse a whole frame, with defaults from CODES."""
    info = CODES[code]
    return Refused(
        id=frame_id,
        stamp=stamp,
        code=code,
        message=message or info.meaning,
        definite=info.definite if definite is None else definite,
        retry_after_ms=info.retry_after_ms if retry_after_ms is None else retry_after_ms,
        routes=routes,
    )


class Request(msgspec.Struct, gc=False, eq=False, kw_only=True):
    """A reply callback and a deadline. Hidden from the garbage collector, because the timing wheel keeps thousands of
    answered requests for seconds."""

    frame_id: int
    reply: ReplyTo | None  # None once answered
    deadline_ms: int  # boot clock
    arrived_ms: int = 0  # boot clock; 0 = not known
    cost: int = 0  # see operations/traits.py

    def answer(self, answer: Answer) -> None:
        """Reply, unless the request was already answered or has expired."""
        reply = self.reply
        if reply is not None:
            self.reply = None
            reply(answer)

    def expire(self) -> None:
        self.answer(refusal(self.frame_id, Code.UNAVAILABLE, "the deadline expired; nothing was changed"))


RELEASED = DecodedWrite(Write(version=0, session=b"", low=0, issued_at=0, operations=msgspec.Raw(b"\x90")), [])
"""Placeholder for a write whose operations have been freed."""


class WriteRequest(Request, gc=False, eq=False, kw_only=True):
    """A frame of mutations."""

    write: DecodedWrite
    operations: int  # count
    bytes: int
    lane: int = BULK
    is_heavy: bool = False  # see replica/backlog
    proposed: bool = False  # appended to the leader's log
    resumed: bool = False  # repeats the operations of another request that waited for a lock

    @property
    def command(self) -> Command:
        """The command to encode in the log entry."""
        return self.write.write

    def release(self) -> None:
        """Free the operations without waiting for the timing wheel to drop the request."""
        self.write = RELEASED

    def expire(self) -> None:
        if self.proposed:
            self.answer(refusal(self.frame_id, Code.TIMEOUT, definite=False))
        else:
            super().expire()


class AdminRequest(WriteRequest, gc=False, eq=False, kw_only=True):
    """A split or merge step. Its result is the child's shard id for a split, and otherwise the entry's index."""

    write: DecodedWrite = RELEASED
    operations: int = 0
    bytes: int = 64
    admin: AdminCommand

    @property
    def command(self) -> Command:
        return self.admin


class ReadRequest(Request, gc=False, eq=False, kw_only=True):
    """A frame of reads."""

    version: int
    max_staleness_ms: int
    operations: Sequence[ReadOperation]

    def answer(self, answer: Answer) -> None:
        super().answer(answer)
        self.operations = ()


@dataclass(slots=True)
class Deadlines:
    """A timing wheel: adding is one append, and a sweep visits only elapsed slots."""

    slot_ms: int
    slots: dict[int, list[Request]]
    next_slot: int  # everything before it has been swept

    @classmethod
    def starting(cls, now_ms: int, *, slot_ms: int = 50) -> Deadlines:
        return cls(slot_ms=slot_ms, slots={}, next_slot=now_ms // slot_ms)

    def add(self, request: Request) -> None:
        slot = max(request.deadline_ms // self.slot_ms + 1, self.next_slot)
        waiting = self.slots.get(slot)
        if waiting is None:
            self.slots[slot] = [request]
        else:
            waiting.append(request)

    def sweep(self, now_ms: int) -> int:
        """Expire overdue requests and return the number of writes with an unknown outcome. Expiry is at most one slot
        and one tick late, except that requests beyond EXPIRED_PER_SWEEP wait for later sweeps."""
        current = now_ms // self.slot_ms
        if current - self.next_slot > 4 * len(self.slots) + 64:  # after a long pause, skip the empty slots
            over = sorted(slot for slot in self.slots if slot <= current)
        else:
            over = [slot for slot in range(self.next_slot, current + 1) if slot in self.slots]
        unknown = expired = 0
        for slot in over:
            requests = self.slots[slot]
            while requests:
                request = requests.pop()
                if request.reply is None:
                    continue
                if expired == EXPIRED_PER_SWEEP:
                    requests.append(request)
                    self.next_slot = slot
                    return unknown
                expired += 1
                unknown += isinstance(request, WriteRequest) and request.proposed
                request.expire()
            del self.slots[slot]
        self.next_slot = max(self.next_slot, current + 1)
        return unknown
