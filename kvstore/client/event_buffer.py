"""The events of one watch that have arrived but were not read yet.

The client's event loop writes, and any thread may read. There is no lock, which a fork or Ctrl-C could leave locked:
the two sides share only atomic deque and dict operations.

Invariant: `token` resumes after the last event that `pop` returned, and before every event that it has not returned.
Invariant: frames without events do not make the buffer grow.
"""

import asyncio
import copy
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from kvstore.client import forks
from kvstore.wire.events import Event

NOT_ENTERED = "the watch is not open: use it in a `with` or `async with` block"


class WatchClosed(RuntimeError):
    """`next()` was called on a closed watch, or the watch was closed during the call."""


@dataclass(slots=True)
class _Mark:
    """A place between two events. Its position advances for as long as no event follows it."""

    position: Event
    on_read: Callable[[], None] | None


class EventBuffer:
    def __init__(self) -> None:
        self.waiters: dict[Callable[[], None], bool] = {}  # of waiting threads; each is called once
        self.futures: list[asyncio.Future[bool]] = []  # of waiting tasks; each is set to False
        self._queue: deque[Event | _Mark] = deque()
        self._tail: _Mark | None = None  # the newest item, read or not, if it is a mark
        self._last: Event | _Mark | None = None  # the newest item that was read
        self._reported = False  # the newest event is a progress event
        self._error: Exception | None = None  # raised after the remaining events
        self._aborted: Exception | None = None  # raised at once
        forks.register(self)

    # -- writing
    def add(self, events: list[Event]) -> None:
        self._tail = None
        self._reported = False
        self._queue.extend(events)
        self._wake()

    def report(self, progress: Event) -> None:
        """Add a progress event, unless it would directly follow an unread one."""
        if self._reported and self._queue:
            self.mark(progress)
        else:
            self.add([progress])
            self._reported = True

    def mark(self, position: Event, on_read: Callable[[], None] | None = None) -> None:
        """Record the position after all events so far. The reader calls `on_read` there, at least once."""
        if self._tail is not None and on_read is None:
            self._tail.position = position
            return
        self._tail = _Mark(position, on_read)
        if self._last is None:
            self._last = self._tail
        else:
            self._queue.append(self._tail)
        if on_read is not None:
            self._wake()

    def end(self, error: Exception) -> None:
        self._error = error
        self._wake()

    def _wake(self) -> None:
        while self.futures:
            if not (future := self.futures.pop()).done():
                future.set_result(False)
        while self.waiters:
            try:
                wake, _ = self.waiters.popitem()
            except KeyError:  # the reader's thread has just withdrawn it
                return
            wake()

    # -- reading
    @property
    def ready(self) -> bool:
        """Whether `pop` has something to do."""
        return bool(self._queue or self._error or self._aborted)

    @property
    def token(self) -> str:
        try:
            head = self._queue[0]
        except IndexError:
            head = None
        place = head if isinstance(head, _Mark) else self._last
        if place is None:
            raise RuntimeError(NOT_ENTERED)
        return (place.position if isinstance(place, _Mark) else place).token

    def pop(self) -> Event | None:
        """The next event, or None if there is none yet. Raises the error that ended the watch."""
        if self._aborted is not None:
            raise copy.copy(self._aborted)
        error, queue = self._error, self._queue  # read first: no event is added after the error
        while queue:
            try:
                item = self._last = queue.popleft()
            except IndexError:  # another thread took it
                break
            if isinstance(item, Event):
                return item
            if item.on_read is not None:
                try:
                    item.on_read()
                except BaseException:  # after Ctrl-C, a lost call would stall the watch
                    queue.appendleft(item)
                    raise
        if error is not None:
            raise copy.copy(error)  # a stored traceback would keep the caller's objects alive
        if self._last is None:
            raise RuntimeError(NOT_ENTERED)
        return None

    def close(self) -> None:
        """Return no more events. The writer wakes waiting readers, with `end`."""
        self._aborted = WatchClosed("the watch is closed")

    def on_fork(self) -> None:
        self._aborted = RuntimeError("the watch was created before the fork: create a new one in this process")
