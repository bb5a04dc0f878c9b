"""The objects that `watch()` returns. Both read from an EventBuffer, which a Subscription fills.

Invariant: a reader waits without holding an event, so a timeout or cancellation loses none.
Invariant: nothing on the loop refers to these objects, so a watch that is dropped without `close` is finalized.
"""

import asyncio
import math
import sys
import time
from collections.abc import Callable
from typing import Self

from kvstore.base.errors import Invalid, InvalidResumeToken
from kvstore.base.key_ranges import key_after
from kvstore.base.resume_token import decode_token
from kvstore.client.blocking.loop_thread import FORK_CHECK_SECONDS, LoopThread
from kvstore.client.blocking.threads import Signal
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.event_buffer import EventBuffer, WatchClosed
from kvstore.client.features.subscription import Subscription
from kvstore.client.keys import Key, checked_key, range_of
from kvstore.wire import stream
from kvstore.wire.events import Event


def watched_range(key: Key | None, prefix: Key | None, start: Key | None, end: Key | None) -> tuple[bytes, bytes]:
    """Raises Invalid or TooLarge."""
    if key is not None:
        if (prefix, start, end) != (None, None, None):
            raise Invalid("a key cannot be combined with prefix=, start= or end=")
        key = checked_key(key)
        return key, key_after(key)
    first, last = range_of(prefix, start, end)
    if last and first == last:
        raise Invalid("the range is empty: its end is exclusive")
    return first, last


class Watch:
    """The changes of a key range, from `Client.watch`. Enter it with `async with`, and read it with `async for`."""

    def __init__(self, client: object, submitter: Submitter, request: stream.Watch, timeout: float | None) -> None:
        self._opened = self._closed = False
        self._client = client  # a client closes when it is garbage collected
        self._submitter = submitter
        self._resume: object = request.resume
        self._timeout = timeout
        self._buffer = EventBuffer()
        self._subscription = Subscription(submitter.runtime, request, self._buffer)

    @property
    def token(self) -> str:
        """Resumes after the last event that was read. It remains available after the watch ends."""
        return self._buffer.token

    async def open(self) -> Self:
        """Wait until the watch is active, as `async with` does. It reports every write that begins after that."""
        if self._opened or self._closed:
            raise RuntimeError("a watch can be opened only once: continue with watch(..., resume=token)")
        if isinstance(self._resume, str):
            decode_token(self._resume)  # an oversized token would break the shared connection
        elif self._resume is not None:
            raise InvalidResumeToken(f"a resume token is a str, not {type(self._resume).__name__}")
        self._opened = True
        await self._subscription.open(self._submitter.seconds(self._timeout))
        return self

    async def close(self) -> None:
        """End the watch and any iteration over it. Unread events are not returned."""
        self._close()

    async def next(self, timeout: float | None = None) -> Event | None:
        """Return the next event, or None after `timeout` seconds. Raises WatchClosed, or the watch's KVError."""
        loop = self._submitter.loop
        deadline = _deadline(loop.time, timeout)
        expired = False
        while (event := self._buffer.pop()) is None and not expired:
            self._submitter.runtime.checked()
            future = self._waiter()
            timer = None if deadline == math.inf else loop.call_at(deadline, _expire, future)
            try:
                expired = await future  # even with no time left, so that a polling caller lets events arrive
            finally:
                if timer is not None:
                    timer.cancel()
        return event

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        try:
            while (event := self._buffer.pop()) is None:
                await self._waiter()
        except WatchClosed:
            raise StopAsyncIteration from None
        return event

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        self._close()

    def __del__(self) -> None:
        if self._opened and not sys.is_finalizing():
            self._close()

    def _waiter(self) -> asyncio.Future[bool]:
        """Awaiting this on another loop raises RuntimeError."""
        buffer = self._buffer
        if buffer.futures:  # drop those that timed out or were cancelled
            buffer.futures = [future for future in buffer.futures if not future.done()]
        future: asyncio.Future[bool] = self._submitter.loop.create_future()
        buffer.futures.append(future)
        return future

    def _close(self) -> None:
        """Safe on any thread, and in signal handlers and finalizers."""
        if not self._closed:
            self._closed = True
            self._buffer.close()
            self._submitter.runtime.post(self._subscription.close)


class SyncWatch:
    """A blocking `Watch`, from `SyncClient.watch`. Any thread may read or close it."""

    def __init__(self, client: object, watch: Watch, thread: LoopThread) -> None:
        self._client = client  # a client closes when it is garbage collected
        self._watch = watch
        self._buffer = watch._buffer
        self._thread = thread

    @property
    def token(self) -> str:
        return self._buffer.token

    def open(self) -> Self:
        try:
            self._thread.call(self._watch.open())
        except RuntimeError:
            raise  # it may be open already
        except BaseException:
            self.close()  # an interrupt may have come too late to cancel the opening
            raise
        return self

    def close(self) -> None:
        self._watch._close()

    def next(self, timeout: float | None = None) -> Event | None:
        deadline = _deadline(time.monotonic, timeout)
        while (event := self._buffer.pop()) is None and (left := deadline - time.monotonic()) > 0:
            self._wait(min(left, FORK_CHECK_SECONDS))
        return event

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        try:
            while (event := self._buffer.pop()) is None:
                self._wait(FORK_CHECK_SECONDS)
        except WatchClosed:
            raise StopIteration from None
        return event

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wait(self, seconds: float) -> None:
        if reason := self._thread.cannot_wait():
            raise RuntimeError(reason)
        signal = Signal()
        try:
            self._buffer.waiters[signal.set] = True
            if not self._buffer.ready:  # checked after registering, so that no wakeup is missed
                signal.wait(seconds)
        finally:
            self._buffer.waiters.pop(signal.set, None)
            signal.close()


def _deadline(clock: Callable[[], float], timeout: float | None) -> float:
    if timeout is None:
        return math.inf
    if math.isnan(timeout):
        raise Invalid("the timeout must be a number of seconds, or None")
    return clock() + max(timeout, 0)


def _expire(future: asyncio.Future[bool]) -> None:
    if not future.done():
        future.set_result(True)
