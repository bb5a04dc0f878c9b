"""Keeps a watch ahead of the writes that followed its request on the same gRPC connection.

An etcd client may send a watch request and then a put, without waiting in between, and expect the put's event. A watch
starts after the revision that a linearizable read returns, but the put can overtake that read. Holding the put back
would slow every write. Instead, its result tells which revision it was applied to, and the watch starts after that one
if it is earlier.

Three counts order what happens on one connection:

    `end`     An offset in a watch stream's input. A request is known by where it ends.
    `calls`   The unary calls that have arrived. Only those after a request must be seen by its watch.
    `writes`  The writes that those calls have begun. One that begins after another's result is applied later.

For example, the keyspace is at revision 7.

1. A watch request of 40 bytes arrives. The stream notes _Mark(end=40, calls=0), and its handler begins the read.
2. A put arrives as call 1, and begins write 1.
3. The put gets revision 8, and the read, which was slower, returns 8. A watch from there would miss the put.
4. So `start` waits for write 1, which is `racing`. Its result shows that it was applied to revision 7, and the mark
   gets revision=7 and writes=1. The watch starts after 7, and delivers the put.
5. A put that begins now is write 2. It cannot be applied before write 1, so nothing waits for it.

Invariant: a mark's revision was current after its request had arrived, so a watch never starts in the past.
Invariant: calls are observed only while their connection has an unanswered watch request.
"""

import asyncio
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvstore.operations import Mutation, Put
from kvstore.operations.etcd import Changed, NestedDone, PutAll
from kvstore.operations.leases import LeaseRevoked

MARK_BYTES = 192
MARKS_MAX = 20_000  # of a stream; further requests share the last mark, and so count as having arrived later
_UNKNOWN = sys.maxsize

_Finish = Callable[[Any, Any], Any]  # see batcher.Finish
OnWrite = Callable[[Mutation, _Finish | None, asyncio.Future[Any]], _Finish]
"""Called for each write of a call, with its future. Returns the conversion of the result to use instead."""


@dataclass(slots=True)
class _Mark:
    """Input of a watch stream that arrived between two calls of its connection."""

    end: int  # an offset in the stream
    calls: int  # how many had been observed before it
    revision: int = _UNKNOWN  # the lowest that the write of a later call was applied to
    writes: int = _UNKNOWN  # how many had begun when that was first known; the others cannot lower it


class WriteOrder:
    """Of one connection."""

    __slots__ = ("_begun", "_writes", "calls", "waiting")

    def __init__(self) -> None:
        self.waiting: dict[WatchArrivals, None] = {}  # the streams that have unanswered requests
        self._writes: dict[asyncio.Future[Any], tuple[int, int]] = {}  # in flight: their call's number, and their own
        self.calls = self._begun = 0

    def observe_call(self) -> OnWrite:
        self.calls += 1
        return partial(self._on_write, self.calls)

    def _on_write(
        self, call_number: int, operation: Mutation, finish: _Finish | None, outcome: asyncio.Future[Any]
    ) -> _Finish:
        self._begun += 1
        self._writes[outcome] = call_number, self._begun
        outcome.add_done_callback(self._writes.pop)

        def learn(call: Any, result: Any) -> Any:
            revision = _applied_to(operation, result)
            for arrivals in self.waiting:
                arrivals.lower(call_number, revision, self._begun)
            return result if finish is None else finish(call, result)

        return learn

    def racing(self, mark: _Mark) -> list[asyncio.Future[Any]]:
        """The writes in flight that can still lower the mark's revision."""
        return [one for one, (call, number) in self._writes.items() if call > mark.calls and number <= mark.writes]


class WatchArrivals:
    """When the unanswered requests of one watch stream arrived. A request is identified by the offset of its end."""

    def __init__(self, order: WriteOrder, hold: Callable[[int], None]) -> None:
        """`hold` charges memory to the stream."""
        self.taken = 0  # the end of the request that the handler received last
        self._order = order
        self._hold = hold
        self._received = 0
        self._marks: deque[_Mark] = deque()

    def receive(self, size: int) -> None:
        marks, calls = self._marks, self._order.calls
        self._received += size
        if marks and marks[-1].calls == calls:
            marks[-1].end = self._received
        elif len(marks) == MARKS_MAX:
            marks[-1] = _Mark(self._received, calls)
        else:
            marks.append(_Mark(self._received, calls))
            self._hold(MARK_BYTES)
        self._order.waiting[self] = None

    def lower(self, call_number: int, revision: int, begun: int) -> None:
        for mark in reversed(self._marks):
            if mark.calls < call_number:
                if mark.revision <= revision:
                    return  # and so are those of all earlier marks
                mark.revision, mark.writes = revision, min(mark.writes, begun)

    async def start(self, end: int, revision: int, seconds_max: float) -> int:
        """Where a request's watch starts, given a revision that was read after the request had arrived."""
        self._forget(end - 1)
        mark = self._marks[0]
        if racing := self._order.racing(mark):
            await asyncio.wait(racing, timeout=seconds_max)
        return min(revision, mark.revision)

    def answered(self, end: int) -> None:
        self._forget(end)
        if not self._marks:
            self.close()

    def _forget(self, end: int) -> None:
        while self._marks and self._marks[0].end <= end:
            self._marks.popleft()
            self._hold(-MARK_BYTES)

    def close(self) -> None:
        self._order.waiting.pop(self, None)


def _applied_to(operation: Mutation, result: Any) -> int:
    """The revision that was current just before the write."""
    if isinstance(operation, Put | PutAll):
        return int(result) - 1
    if isinstance(result, NestedDone):
        return result.revision - _has_changed(result)
    if isinstance(result, LeaseRevoked) and result.revision:
        return result.revision - 1
    return _UNKNOWN


def _has_changed(result: object) -> bool:
    if isinstance(result, NestedDone):
        return any(map(_has_changed, result.results))
    return isinstance(result, Changed) and result.count > 0
