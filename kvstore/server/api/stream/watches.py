"""The watches of one client stream.

Invariant: watches add no changes to a connection with OUT_BYTES_MAX of unsent replies, whatever credit they have.
"""

import asyncio
from collections.abc import Callable

import msgspec

from kvstore.base.errors import KVError, Overloaded
from kvstore.base.limits import MIB
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.service.protocol import DataService
from kvstore.server.service.watch.watcher import Watcher
from kvstore.wire.stream import Cancel, Changes, Credit, Refused, Watch, Watching, encode

WATCHES_MAX = 20_000
CLOSED_PER_STEP = 256  # about a millisecond
OUT_BYTES_MAX = 4 * MIB


class StreamWatches:
    """Implements `watcher.Sink`."""

    def __init__(self, service: DataService, push: Callable[[bytes], None], out_bytes: Callable[[], int]) -> None:
        self._service = service
        self._push = push
        self._out_bytes = out_bytes
        self._open: dict[int, Watcher] = {}
        self._holding: list[Watcher] = []
        self._was_full = False

    def __contains__(self, watch: int) -> bool:
        return watch in self._open

    def receive(self, frame: Watch | Credit | Cancel) -> None:
        if isinstance(frame, Watch):
            try:
                if len(self._open) >= WATCHES_MAX:
                    raise Overloaded(f"a connection may have at most {WATCHES_MAX:,} watches", retry_after_ms=1_000)
                self._open[frame.id] = self._service.open_watch(frame, self)
            except KVError as error:
                self.on_end(frame.id, error)
        elif frame.id in self._open:  # it may have ended while the frame was on its way
            if isinstance(frame, Credit):
                self._open[frame.id].grant(frame.amount)
            else:
                self._open.pop(frame.id).close()

    def on_sent(self) -> None:
        """Continue the watches that were waiting for room."""
        if self._was_full and self.has_room():
            self._was_full = False
            for watcher in self._open.values():
                watcher.grant(0)

    def on_drained(self) -> None:
        """The connection has accepted every reply, and could take more."""
        holding, self._holding = self._holding, []
        for watcher in holding:
            watcher.release()

    def lost(self) -> None:
        """End the watches of a closed connection, a few in each iteration."""
        for _ in range(min(len(self._open), CLOSED_PER_STEP)):
            self._open.popitem()[1].close()
        self.on_drained()
        if self._open:
            asyncio.get_running_loop().call_soon(self.lost)

    def close(self, error: KVError) -> None:
        watchers, self._open = self._open, {}
        for watcher in watchers.values():
            watcher.close(error)
        self.on_drained()

    def watch_count(self) -> int:
        return len(self._open)

    def has_room(self) -> bool:
        if self._out_bytes() < OUT_BYTES_MAX:
            return True
        self._was_full = True
        return False

    def on_open(self, watch: int, token: str) -> None:
        self._push(encode(Watching(watch, token)))

    def on_changes(self, watch: int, deltas: msgspec.Raw, progress: bool) -> None:
        self._push(encode(Changes(watch, deltas, progress)))
        if self._out_bytes() > UNMETERED_BYTES:
            watcher = self._open[watch]
            if not watcher.held:
                self._holding.append(watcher)
            watcher.hold(len(deltas))

    def on_end(self, watch: int, error: KVError) -> None:
        self._open.pop(watch, None)
        self._push(encode(Refused(watch, 0, error.code, error.message, True, error.retry_after_ms, (), error.reason)))
