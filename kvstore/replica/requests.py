"""A request on its way through a replica, and the wheel of deadlines that bounds its stay.

Invariant: every request is answered exactly once: by its result, by a refusal, or by its deadline.
Invariant: a write that was proposed and whose fate is not known is answered TIMEOUT with `definite` false, never
           with a definite refusal: only an applied entry decides, its own or one that proves it lost (proposals).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from kvstore.base.errors import CODES, Code
from kvstore.base.operations import ReadOperation
from kvstore.base.shards import Route
from kvstore.base.stream import Refused, Results
from kvstore.state.command import AdminCommand, Command, DecodedWrite, Write

EXPIRED_PER_SWEEP = 2_000
"""Requests without an answer; to tell each of them takes some microseconds."""

Answer = Results | Refused
ReplyTo = Callable[[Answer], None]


async def answered(ask: Callable[[ReplyTo], None]) -> Answer:
    """Ask, and wait for the answer. Who is cancelled meanwhile leaves the request to its end."""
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
    """A refusal of a whole frame, with the table's defaults."""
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
    """What writes and reads share: whom to answer, and until when. The wheel of deadlines holds thousands of them for
    seconds after their answer, which is why the garbage collector does not look at them."""

    frame_id: int
    reply: ReplyTo | None  # None once answered
    deadline_ms: int  # boot clock
    arrived_ms: int = 0  # boot clock; 0 = not known

    def answer(self, answer: Answer) -> None:
        """Answer unless that has been done (a deadline may have come first)."""
        reply = self.reply
        if reply is not None:
            self.reply = None
            reply(answer)

    def expire(self) -> None:
        self.answer(refusal(self.frame_id, Code.UNAVAILABLE, "no answer within the deadline; nothing was changed"))


RELEASED = DecodedWrite(Write(version=0, session=b"", low=0, issued_at=0, operations=msgspec.Raw(b"\x90")), [])
"""Stands for what is not needed any more."""


class WriteRequest(Request, gc=False, eq=False, kw_only=True):
    """A frame of mutations."""

    write: DecodedWrite
    operations: int  # how many it has
    bytes: int
    proposed: bool = False  # it is in an entry

    @property
    def command(self) -> Command:
        """What goes into the entry."""
        return self.write.write

    def release(self) -> None:
        """Let go of the operations: they are not needed any more."""
        self.write = RELEASED

    def expire(self) -> None:
        if self.proposed:
            self.answer(refusal(self.frame_id, Code.TIMEOUT, definite=False))
        else:
            super().expire()


class AdminRequest(WriteRequest, gc=False, eq=False, kw_only=True):
    """A wish to change the shard itself. Answered with one number (a split's child, else the entry's index), or
    refused."""

    write: DecodedWrite = RELEASED
    operations: int = 0
    bytes: int = 64
    admin: AdminCommand
    child_may_inherit: bool  # when it was made, every member of the cluster was known to run this version at least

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
    """A wheel of slots: adding costs one append, and a tick looks only at the slots that are over."""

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
        """Expire what is over, late by at most one slot and one tick; how many writes were told an unknown outcome.
        When thousands are over at once (nobody answered for a while), the rest has its turn at the next sweeps."""
        current = now_ms // self.slot_ms
        if current - self.next_slot > 4 * len(self.slots) + 64:  # a long pause: visit what there is, not every slot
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
