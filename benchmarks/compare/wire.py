"""Callers in a closed loop over a few pipelined connections, for the stores that no native generator can drive so.

A caller is a number here, not a task: an answer's arrival draws the next operation, encodes it into the bytes that the
connection sends at the end of this arrival, and that is all. It costs less than this store's own client does.

Invariant: a caller has one operation under way; a read-modify-write is one operation of two requests.
Invariant: an operation is counted in the interval in which it ended, and only if the store did what was asked.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Protocol, cast

from kvstore.cli.benchmark.load import Tally
from kvstore.cli.benchmark.workloads import Kind, Operation

PER_CONNECTION_MAX = 50  # callers; their requests must fit the least send window that a server grants, 64 KiB
OPEN_SECONDS_MAX = 10.0
LAST_ANSWERS_SECONDS = 15.0
BULK = len(Kind)  # beside the kinds: write `number` keys of a bulk load; the operation's key is the first place


class WireError(Exception):
    """The peer closed the connection, or said what the protocol does not allow."""


class Wire(Protocol):
    """What one connection says and understands. The ticket of a request names it until `feed` gives it back."""

    ready: bool  # requests may be made
    refused: set[int]  # tickets among those given back that failed; whoever handles one discards it

    def opening(self) -> bytes: ...

    def request(self, ticket: int, kind: int, key: bytes, number: int) -> bytes: ...

    def feed(self, data: bytes, done: list[int]) -> bytes:
        """Append the tickets that are answered; what the protocol wants sent back. Raises WireError."""
        ...


def connections_for(callers: int) -> int:
    """The fewest that share the callers evenly."""
    return next(
        count for count in range(1, callers + 1) if callers % count == 0 and callers // count <= PER_CONNECTION_MAX
    )


class Lane(asyncio.Protocol):
    """One connection and its callers."""

    def __init__(self, fleet: Fleet, wire: Wire, callers: int) -> None:
        self._fleet = fleet
        self._wire = wire
        self._transport: asyncio.WriteTransport | None = None
        self._operations: list[Operation | None] = [None] * callers  # under way, by caller
        self._begun = [0] * callers
        self._second = [False] * callers  # of a read-modify-write: the write is under way
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.WriteTransport", transport)  # uvloop's is none by name
        self._transport.write(self._wire.opening())

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(error or WireError("the connection was closed"))

    def _fail(self, error: Exception) -> None:
        if not self.opened.done():
            self.opened.set_exception(error)
        else:
            self._fleet.failed(error)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def begin(self) -> None:
        """Every caller asks."""
        self._send([self._next(caller) for caller in range(len(self._operations))])

    def data_received(self, data: bytes) -> None:
        wire, done = self._wire, list[int]()
        try:
            out = [wire.feed(data, done)]
        except WireError as error:
            self._fail(error)
            self.close()
            return
        if not self.opened.done():
            if wire.ready:
                self.opened.set_result(None)
        elif done:
            now = time.perf_counter_ns()
            out += [self._answered(caller, now) for caller in done]
        self._send(out)

    def _answered(self, caller: int, now: int) -> bytes:
        operation = self._operations[caller]
        assert operation is not None
        kind = operation[0]
        if caller in self._wire.refused:
            self._wire.refused.discard(caller)
            self._fleet.tally.errors["REFUSED"] += 1
        elif kind is Kind.READ_MODIFY_WRITE and not self._second[caller]:
            self._second[caller] = True
            return self._wire.request(caller, Kind.UPDATE, operation[1], 0)
        else:
            self._fleet.count(kind, now - self._begun[caller])
        return self._next(caller)

    def _next(self, caller: int) -> bytes:
        operation = self._operations[caller] = self._fleet.draw()
        if operation is None:
            return b""
        kind, key, number = operation
        self._second[caller] = False
        self._begun[caller] = time.perf_counter_ns()
        return self._wire.request(caller, Kind.READ if kind is Kind.READ_MODIFY_WRITE else kind, key, number)

    def _send(self, parts: list[bytes]) -> None:
        if (out := b"".join(parts)) and self._transport is not None:
            self._transport.write(out)


class Fleet:
    """All connections of one load. `operations` may end: then `drained` is set once the last answer is there."""

    def __init__(self, operations: Iterator[Operation]) -> None:
        self._operations = operations
        self._running = True
        self._idle = 0
        self._callers = 0
        self._lanes: list[Lane] = []
        self._error: Exception | None = None
        self.drained = asyncio.Event()
        self.tally = Tally()
        self.keys_written = 0  # by bulk operations

    async def open(self, addresses: list[tuple[str, int]], wire: Callable[[], Wire], *, callers: int) -> None:
        """Connect, in turn to each address, and shake hands. Raises OSError, WireError, TimeoutError."""
        loop = asyncio.get_running_loop()
        count = connections_for(callers)
        self._callers = callers
        async with asyncio.timeout(OPEN_SECONDS_MAX):
            for number in range(count):
                lane = Lane(self, wire(), callers // count)
                self._lanes.append(lane)
                await loop.create_connection(lambda lane=lane: lane, *addresses[number % len(addresses)])  # type: ignore[misc]
                await lane.opened

    def begin(self) -> None:
        self.tally = Tally(begun=time.perf_counter())
        for lane in self._lanes:
            lane.begin()

    def begin_interval(self) -> Tally:
        """Count anew from here; what was counted until now. Raises what ended the load, if it has."""
        if self._error is not None:
            raise self._error
        old, now = self.tally, time.perf_counter()
        old.ended = now
        self.tally = Tally(begun=now)
        return old

    async def end(self) -> None:
        """No more operations; the last answers come, and the connections are closed."""
        self._running = False
        try:
            if self._error is None:
                async with asyncio.timeout(LAST_ANSWERS_SECONDS):
                    await self.drained.wait()
        finally:
            self.close()

    def close(self) -> None:
        lanes, self._lanes = self._lanes, []
        for lane in lanes:
            lane.close()

    # -- of the lanes

    def draw(self) -> Operation | None:
        operation = next(self._operations, None) if self._running else None
        if operation is None:
            self._idle += 1
            if self._idle == self._callers:
                self.drained.set()
        return operation

    def count(self, kind: int, nanoseconds: int) -> None:
        self.tally.latencies[Kind.UPDATE if kind == BULK else Kind(kind)].record(nanoseconds)

    def failed(self, error: Exception) -> None:
        """A lost connection; not one that this side has closed."""
        if self._lanes and self._error is None:
            self._error = error
            self.drained.set()
