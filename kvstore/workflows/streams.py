"""`RunStream`: iterates over a run's stream with either client. The waits last through any outage."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Self

from kvstore.client import Client
from kvstore.recipes.bridge import Resource
from kvstore.runs.records import Failure
from kvstore.runs.streams import Numbered, StreamTail
from kvstore.runs.views import StreamEvent, event_of
from kvstore.workflows.errors import STOPPED_BY, StreamReplaced
from kvstore.workflows.source import ClientSource


class RunStream[T](Resource[Any]):
    """From `Workflows.stream`. Read it with `async for` on a Client, and with `for` on a SyncClient, in one task.

    Its watch ends with the run, at the end of a `with` block, or when the object is dropped.

    Invariant: `position` is that of the last event taken, so a timeout or a cancellation loses none.
    Invariant: plain iteration never passes a mark that replaces a value that it has yielded.
    """

    def __init__(
        self,
        kv: Any,
        run_id: str,
        name: str,
        after: int,
        timeout: float | None,
        decode: Callable[[bytes], T],
        show: Callable[[Failure], Failure] = lambda failure: failure,
        created_at: int | None = None,
    ) -> None:
        super().__init__(kv)
        self.position = after  # `after=` resumes here
        self._tail = StreamTail(run_id, name, after, created_at)
        self._subject = f"stream {name!r} of run {run_id!r}"
        self._timeout = timeout
        self._decode = decode
        self._show = show
        self._unread: deque[Numbered] = deque()
        self._closed = False

    def events(self) -> StreamEvents:
        """Iterate over all values, even replaced ones, with their positions and steps, and over the retry events."""
        return StreamEvents(self)

    def __iter__(self) -> Self:
        self._blocking()
        return self

    def __next__(self) -> T:
        self._blocking()
        while not self._skip_replaced() and not self._ended():
            self._run(self._fetch)
        return self._take(StopIteration).value  # type: ignore[no-any-return]

    def __aiter__(self) -> Self:
        self._asynchronous()
        return self

    async def __anext__(self) -> T:
        while not self._skip_replaced() and not self._ended():
            await self._fetch(self._asynchronous())
        return self._take(StopAsyncIteration).value  # type: ignore[no-any-return]

    def _skip_replaced(self) -> bool:
        """Returns whether the next unread event is a valid value. Raises StreamReplaced."""
        while self._unread:
            position, event = self._unread[0]
            if self._tail.sieve.passes(position, event):
                if event.value is not None:
                    return True
                raise StreamReplaced(
                    f"{self._subject} has replaced values that were already read, because an attempt of step "
                    f"{event.step} did not complete: discard what was read, and read the stream from its beginning"
                )
            self._unread.popleft()
            if event.value is None:  # a reader that resumed after a skipped value would count it as read
                self.position = position
        return False

    def _ended(self) -> bool:
        return self._closed or self._tail.stopped is not None

    def _next(self) -> StreamEvent:
        self._blocking()
        if not self._unread:
            self._run(self._fetch)
        return self._take(StopIteration)

    async def _anext(self) -> StreamEvent:
        if not self._unread:
            await self._fetch(self._asynchronous())
        return self._take(StopAsyncIteration)

    def _take(self, end: type[Exception]) -> StreamEvent:
        """The position passes a value that cannot be decoded, so that the caller may go on after the error."""
        if self._unread:
            self.position, event = self._unread.popleft()
            self._tail.sieve.admit(self.position, event)
            return event_of(self.position, event, self._decode)
        if (run := self._tail.stopped) is not None and run.status != "completed" and not self._closed:
            raise STOPPED_BY[run.status](run.id, run.error and self._show(run.error))
        raise end

    async def _fetch(self, kv: Client) -> None:
        if self._closed:
            return
        try:
            async with asyncio.timeout(self._timeout):
                self._unread.extend(await self._tail.next(ClientSource(kv)))
        except TimeoutError:
            raise TimeoutError(f"{self._subject} had nothing new within {self._timeout:g} s") from None
        if self._tail.stopped is not None:
            await self._tail.close()

    async def _open(self, kv: Client) -> None:
        """The first read opens the watch."""

    async def _close(self, kv: Client) -> None:
        self._closed = True
        self._unread.clear()
        await self._tail.close()


class StreamEvents:
    """From `RunStream.events`. It shares the stream's position."""

    def __init__(self, stream: RunStream[Any]) -> None:
        self._stream = stream

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> StreamEvent:
        return self._stream._next()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StreamEvent:
        return await self._stream._anext()
