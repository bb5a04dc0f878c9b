"""A watch for a front end that reads events in this process."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

import msgspec

from kvstore.base.errors import KVError, Unavailable
from kvstore.base.limits import KIB
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.service.watch.watcher import Sink, Watcher
from kvstore.wire.events import Event, Tracker
from kvstore.wire.stream import decode_deltas

CREDIT_BYTES = 256 * KIB
FRAMES_MAX = 256


class Subscription:
    """Implements `protocol.EventSource` and `watcher.Sink`."""

    _tracker: Tracker

    def __init__(self, open_watch: Callable[[Sink], Watcher], turn: Callable[[], Awaitable[None]]) -> None:
        """`turn` waits until a step of long work may run."""
        self._turn = turn
        self._frames: deque[tuple[msgspec.Raw, bool]] = deque()
        self._changed = asyncio.Event()
        self._error: KVError | None = None
        self._watcher = open_watch(self)
        self._watcher.wakes_task = True

    async def wait_open(self) -> None:
        try:
            await self._changed.wait()
        except asyncio.CancelledError:
            self.close()
            raise
        if self._error is not None:
            raise self._error

    @property
    def token(self) -> str:
        return self._tracker.token

    async def next(self) -> list[Event]:
        """The caller has passed on the previous events."""
        self._watcher.release()
        self._watcher.hold(self._queued_bytes())
        events: list[Event] = []
        await self._wait_to_decode()
        while self._frames or not events:
            if self._frames:
                data, progress = self._frames.popleft()
                events += self._tracker.take(decode_deltas(data))
                if progress:
                    events.append(self._tracker.progress())
                self._watcher.grant(len(data))
            elif self._error is not None:
                raise self._error
            else:
                self._watcher.release()
                self._changed.clear()
                await self._changed.wait()
                await self._wait_to_decode()
        return events

    def _queued_bytes(self) -> int:
        return sum([len(data) for data, _ in self._frames])

    async def _wait_to_decode(self) -> None:
        """Watchers share a frame and are woken together, but each decodes a copy of its own."""
        if self._queued_bytes() > UNMETERED_BYTES:
            await self._turn()

    def close(self) -> None:
        self._frames.clear()
        self._watcher.close(Unavailable("the watch was closed"))
        self._watcher.release()

    def watch_count(self) -> int:
        return 0

    def has_room(self) -> bool:
        return len(self._frames) < FRAMES_MAX

    def on_open(self, watch: int, token: str) -> None:
        self._tracker = Tracker(token)
        self._changed.set()

    def on_changes(self, watch: int, deltas: msgspec.Raw, progress: bool) -> None:
        self._frames.append((deltas, progress))
        self._watcher.hold(len(deltas))
        self._changed.set()

    def on_end(self, watch: int, error: KVError) -> None:
        self._error = error
        self._changed.set()
