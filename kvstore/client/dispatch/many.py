"""Runs the independent operations of one bulk call, such as `put_many`, at the pace that the store allows.

The timeout applies to each step. An operation that a rate limit refuses is submitted again for as long as that takes,
and one that overload refuses for as long as others are answered.

Invariant: no two writes of one key are in flight or waiting for another attempt, because a retry could reorder them.
Invariant: only an operation that certainly had no effect is submitted again.
Invariant: once all operations in flight have run out of time, the rest fail unsent. So an outage takes one timeout.
Invariant: after a refusal, operations go in groups that a node counts as bulk work, and that leave little debt.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from itertools import chain
from typing import Any

from kvstore.base.errors import KVError, Locked, Overloaded, RateLimited, ReplicaStopped, Timeout, Unavailable
from kvstore.base.limits import SMALL_FRAME_OPERATIONS
from kvstore.client.batch import check_size
from kvstore.client.dispatch.pending import MUTATION
from kvstore.client.dispatch.submitter import MANY_BYTES, MANY_WINDOW, Submitter
from kvstore.client.retry import BACKOFF_SECONDS_MAX, backoff_seconds
from kvstore.operations import Get, Put, check_key
from kvstore.operations.keys import GetTtl
from kvstore.operations.leases import LeaseTtl

PACED_PER_NODE = 4 * SMALL_FRAME_OPERATIONS  # operations in flight after a refusal
PAUSE_MS_MAX = int(BACKOFF_SECONDS_MAX * 1_000)  # whatever the node asks for: the store may go down, or the limit rise

_Step = tuple[int, Any]  # the position of the result, and the operation


async def run_many(
    submitter: Submitter, operations: Iterable[Put | Get | GetTtl | LeaseTtl], mode: int, timeout: float | None
) -> list[Any]:
    """A raw result or a KVError for each operation, in order. The iterable is consumed lazily."""
    return await _Call(submitter, operations, mode, submitter.timeout if timeout is None else timeout).run()


class _Call:
    def __init__(self, submitter: Submitter, operations: Iterable[Any], mode: int, seconds: float) -> None:
        self._submitter = submitter
        self._source = iter(operations)
        self._mode = mode
        self._seconds = seconds
        self._results: list[Any] = []
        self._window = self._window_max = max(1, min(MANY_WINDOW, submitter.dispatcher.waiting_max // 2))
        self._ready: deque[_Step] = deque()  # to be sent before new ones
        self._flight: deque[tuple[_Step, asyncio.Future[Any]]] = deque()
        self._refused: list[_Step] = []
        self._behind: dict[bytes, deque[_Step] | None] = {}  # by key with an unfinished write: the later ones
        self._unfinished = self._bytes = 0
        self._limited: RateLimited | None = None  # since the last pause
        self._stuck: KVError | None = None  # why an operation ran out of time, unless one was answered after that
        self._progressed = False  # since the last refused ones were submitted again

    async def run(self) -> list[Any]:
        flight = self._flight
        try:
            while True:
                if not (self._refused or self._stuck):
                    self._fill()
                if flight:
                    step, future = flight[0]
                    try:
                        result = await future
                    except KVError as error:
                        self._on_error(step, error)
                    else:
                        self._stuck, self._progressed = None, True
                        self._window = min(self._window + 1, self._window_max)
                        self._finish(step, result)
                    flight.popleft()
                elif self._limited or (self._refused and self._progressed):
                    await self._slow_down()
                else:
                    return self._end()
        finally:
            for _, future in flight:
                if not future.cancel() and not future.cancelled():
                    future.exception()  # nobody will retrieve it

    def _fill(self) -> None:
        while len(self._flight) < self._window:
            if self._ready:
                self._send(self._ready.popleft())
            elif self._unfinished >= self._window_max or self._bytes > MANY_BYTES:
                return
            elif (operation := next(self._source, None)) is not None:
                self._begin(operation)
            else:
                return

    def _begin(self, operation: Any) -> None:
        step = len(self._results), operation
        self._results.append(None)
        self._unfinished += 1
        if self._mode == MUTATION:
            self._bytes += len(operation.value)
            if operation.key in self._behind:
                later = self._behind[operation.key] = self._behind[operation.key] or deque()
                later.append(step)
                return
            self._behind[operation.key] = None
        self._send(step)

    def _send(self, step: _Step) -> None:
        submitter, operation = self._submitter, step[1]
        try:
            check_key(operation.key)
            if self._mode == MUTATION:
                check_size(operation.value, submitter.dispatcher.value_bytes_max)
            future = submitter.step(operation, operation.key, self._mode, self._seconds)
        except KVError as error:
            future = submitter.loop.create_future()
            future.set_exception(error)
        self._flight.append((step, future))

    def _on_error(self, step: _Step, error: KVError) -> None:
        error.__traceback__ = None  # it would keep this call's frames alive
        if isinstance(error, Overloaded) and not isinstance(error, Locked):
            self._results[step[0]] = error
            self._refused.append(step)
            if isinstance(error, RateLimited):
                self._limited = error
            else:
                self._stuck = error
            return
        if isinstance(error, Unavailable | Timeout) and not isinstance(error, ReplicaStopped):
            self._stuck = error
        self._finish(step, error)

    def _finish(self, step: _Step, result: Any) -> None:
        position, operation = step
        self._results[position] = result
        self._unfinished -= 1
        if self._mode == MUTATION:
            self._bytes -= len(operation.value)
            if later := self._behind[operation.key]:
                self._ready.append(later.popleft())
            else:
                del self._behind[operation.key]

    async def _slow_down(self) -> None:
        submitter, limited = self._submitter, self._limited
        self._ready.extendleft(reversed(self._refused))
        self._refused, self._limited, self._stuck, self._progressed = [], None, None, False
        leaders = {route.leader for route in submitter.dispatcher.routes}
        self._window = min(self._window_max, PACED_PER_NODE * max(2, len(leaders)))
        if limited is not None:
            await submitter.pause(backoff_seconds(1, min(limited.retry_after_ms, PAUSE_MS_MAX), submitter.runtime.rng))
        if submitter.dispatcher.closed:
            self._stuck = Unavailable("the client was closed")

    def _end(self) -> list[Any]:
        """Refused operations keep their errors."""
        if (cause := self._stuck) is not None:
            kind = Overloaded if isinstance(cause, Overloaded) else Unavailable
            unsent = kind(f"not sent, because earlier operations of the call failed: {cause.message}", definite=True)
            for position, _ in chain(self._ready, *filter(None, self._behind.values())):
                self._results[position] = unsent
            self._results += [unsent for _ in self._source]
        return self._results
