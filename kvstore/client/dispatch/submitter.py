"""Turns operations into futures of their raw results. Every feature of the client sends its operations through here.

Invariant: nothing is queued unless the caller is in the process and on the event loop that opened the client.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from typing import Any

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import MIB
from kvstore.client.answers import StaleRead, outcome_of, unexpected
from kvstore.client.dispatch.dispatcher import StaleAnswer
from kvstore.client.dispatch.pending import MUTATION, Pending, Shape
from kvstore.client.dispatch.runtime import Runtime
from kvstore.client.features.transact_starts import Starts
from kvstore.operations import Found, Get, Mutation, Put, ReadOperation, Txn
from kvstore.operations.claims import extends_claim
from kvstore.operations.traits import RENEWALS
from kvstore.operations.turns import Turns
from kvstore.wire.stream import LINEARIZABLE

MANY_WINDOW = 8_192  # operations in flight per get_many or put_many
MANY_BYTES = 32 * MIB
STALENESS_MS_MAX = 1 << 62  # fits in a frame, and is effectively unlimited


class Submitter:
    def __init__(self, runtime: Runtime, *, timeout: float, read_mode_ms: int) -> None:
        self.runtime = runtime
        self.dispatcher = runtime.dispatcher
        self.loop = runtime.loop
        self.turns = Turns(runtime.loop)
        self.starts = Starts(runtime.loop, runtime.dispatcher.shares, runtime.rng)
        self.contended: set[bytes] = set()  # keys whose last shared turn had to wait
        self.turns_waiting = 0  # calls that wait for a shared turn
        self.timeout = timeout
        self._resume = asyncio.Event()  # set unless bulk calls are pausing
        self._resume.set()
        self._read_mode_ms = read_mode_ms

    def seconds(self, timeout: float | None) -> float:
        """The time that a call may take."""
        return self.timeout if timeout is None else _time_left(timeout)

    def deadline(self, timeout: float | None) -> float:
        return self.loop.time() + self.seconds(timeout)

    def change(self, operation: Mutation, key: bytes, timeout: float | None) -> asyncio.Future[Any]:
        """The fast path of a validated mutation, of one of the types in KEY_WRITES. Any other needs `submit`."""
        dispatcher = self.runtime.checked()
        now = self.loop.time()
        deadline = now + (self.timeout if timeout is None else _time_left(timeout))
        dispatcher.admit()
        future: asyncio.Future[Any] = self.loop.create_future()
        pending = Pending(future, operation, key, deadline, MUTATION)
        batcher = dispatcher.batcher
        if batcher.scheduled:
            batcher.mutations.append(pending)
        elif not (batcher.lone and dispatcher.waiting == 1 and batcher.send_alone(pending, now)):
            batcher.mutations.append(pending)
            batcher.schedule()
        return future

    def get(self, key: bytes, timeout: float | None) -> asyncio.Future[Any]:
        """The fast path of a linearizable read of one validated key."""
        dispatcher = self.runtime.checked()
        now = self.loop.time()
        deadline = now + (self.timeout if timeout is None else _time_left(timeout))
        dispatcher.admit()
        future: asyncio.Future[Any] = self.loop.create_future()
        pending = Pending(future, Get(0, key), key, deadline, LINEARIZABLE)
        batcher = dispatcher.batcher
        if batcher.scheduled:
            batcher.gets.append(pending)
        elif not (batcher.lone and dispatcher.waiting == 1 and batcher.send_alone(pending, now)):
            batcher.gets.append(pending)
            batcher.schedule()
        return future

    def submit(
        self, operation: Mutation | ReadOperation, key: bytes, mode: int, shape: Shape | None, timeout: float | None
    ) -> asyncio.Future[Any]:
        """The general path, for any operation."""
        dispatcher = self.runtime.checked()
        deadline = self.deadline(timeout)
        if type(operation) in RENEWALS or (type(operation) is Txn and extends_claim(operation)):
            dispatcher.admit_renewal()
        else:
            dispatcher.admit()
        future: asyncio.Future[Any] = self.loop.create_future()
        dispatcher.batcher.others.append(Pending(future, operation, key, deadline, mode, shape))
        dispatcher.batcher.schedule()
        return future

    def step(self, operation: Put | ReadOperation, key: bytes, mode: int, seconds: float) -> asyncio.Future[Any]:
        """One operation of a bulk call (see many.py). It fails at once if a rate limit refuses it."""
        dispatcher = self.runtime.checked()
        deadline = self.loop.time() + _time_left(seconds)
        dispatcher.admit()
        future: asyncio.Future[Any] = self.loop.create_future()
        pending = Pending(future, operation, key, deadline, mode, step_seconds=seconds)
        batcher = dispatcher.batcher
        if mode == MUTATION:
            batcher.mutations.append(pending)
        elif mode == LINEARIZABLE and type(operation) is Get:
            batcher.gets.append(pending)
        else:
            batcher.others.append(pending)
        if not batcher.scheduled:
            batcher.schedule()
        return future

    async def pause(self, seconds: float) -> None:
        """Wait for a rate limit. All bulk calls resume together, so that their operations share frames."""
        if self._resume.is_set():
            self._resume = asyncio.Event()
            self.loop.call_later(seconds, self._resume.set)
        await self._resume.wait()

    async def many(self, submitting: Iterator[tuple[asyncio.Future[Any], int]]) -> list[Any]:
        """Collect the results and errors of reads that share one deadline, with a bounded number in flight."""
        in_flight: deque[tuple[asyncio.Future[Any], int]] = deque()
        results: list[Any] = []
        size = 0
        window = max(1, min(MANY_WINDOW, self.dispatcher.waiting_max // 2))
        try:
            for future, size_one in submitting:
                in_flight.append((future, size_one))
                size += size_one
                while len(in_flight) >= window or size > MANY_BYTES:
                    size -= in_flight[0][1]
                    results.append(await outcome_of(in_flight[0][0]))
                    in_flight.popleft()
            while in_flight:
                results.append(await outcome_of(in_flight[0][0]))
                in_flight.popleft()
        finally:
            for future, _ in in_flight:
                future.cancel()
        return results

    async def read_stale(self, key: bytes, max_staleness: float | None, timeout: float | None) -> StaleRead:
        answer = await self.submit(Get(0, key), key, self.mode(max_staleness), None, timeout)
        if type(answer) is not StaleAnswer or not (answer.result is None or type(answer.result) is Found):
            raise unexpected(answer)
        return StaleRead(record=answer.result, applied_index=answer.applied, age_seconds=answer.age_ms / 1000)

    def mode(self, max_staleness: float | None) -> int:
        if max_staleness is None:
            return self._read_mode_ms
        if not max_staleness >= 0:
            raise Invalid("max_staleness must not be negative")
        return staleness_ms(max_staleness)


def _time_left(timeout: float) -> float:
    """Raise Unavailable if the timeout has expired: nothing may be sent after the caller's deadline."""
    if timeout > 0:
        return timeout
    raise Unavailable(f"not sent: the timeout has already expired (timeout={timeout})", definite=True)


def staleness_ms(seconds: float) -> int:
    return int(min(seconds * 1000, STALENESS_MS_MAX))
