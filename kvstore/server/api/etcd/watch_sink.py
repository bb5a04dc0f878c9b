"""One etcd watch: what it asked for, and how far it has got. It outlives the watchers that it opens in service/watch.

Invariant: every event up to `reached` has been sent, and none above it. Reopening there loses and repeats nothing.
Invariant: a watch buffers no events. While its stream is full it falls behind, and later reads history.
"""

import asyncio
from typing import Protocol

import msgspec

from kvstore.base.errors import KVError
from kvstore.base.key_ranges import key_after
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.base.position import Position
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.convert import key_range
from kvstore.server.api.etcd.rpc import Call, Message
from kvstore.server.api.etcd.watch_divided import Selection
from kvstore.server.api.etcd.watch_events import Frames, Options
from kvstore.server.service.watch.watcher import RevisionWatch, Watcher

QUIET_SECONDS = 4.0  # `progress_notify` passes on the hub's periodic report if nothing was sent for this long
UNLIMITED_CREDIT = 1 << 62  # the stream's flow control applies instead
NOPUT, NODELETE = 0, 1  # WatchCreateRequest.FilterType


class Owner(Protocol):
    """The stream of a watch."""

    frames: Frames

    def send(self, response: Message, revision: int, events: bytes = b"") -> None: ...
    def watch_count(self) -> int: ...
    def has_room(self, watch: EtcdWatch) -> bool:
        """After returning False, it calls `resume` when there is room."""

    def on_end(self, watch: EtcdWatch, error: KVError) -> None: ...


class EtcdWatch:
    """Implements `watcher.Sink`."""

    __slots__ = (
        "_created", "_current", "_latest", "_notify", "_options", "_owner", "_reached", "_sent_at", "_watcher", "end",
        "first", "id", "start",
    )  # fmt: skip

    def __init__(self, owner: Owner, request: Message) -> None:
        start, end = key_range(request.key or b"\0", request.range_end)
        self.start = start[: LONG_KEY_BYTES_MAX + 1]  # enough to refuse it
        self.end = end if len(end) <= LONG_KEY_BYTES_MAX else key_after(end[:LONG_KEY_BYTES_MAX])  # the same keys
        self.id: int = request.watch_id
        self.first: int = request.start_revision
        filters = request.filters
        self._options = Options(NOPUT not in filters, NODELETE not in filters, request.prev_kv, request.fragment)
        self._notify: bool = request.progress_notify
        self._owner = owner
        self._watcher: Watcher | None = None
        self._latest: Position | None = None
        self._created = self._current = self._reached = 0
        self._sent_at = asyncio.get_running_loop().time()

    @property
    def reached(self) -> int:
        """A live watcher gets no frame for revisions that change none of its keys, so its feed's frontier counts."""
        if self._watcher is not None and self._watcher.frontier is not None:
            self._reached = max(self._reached, self._watcher.frontier.at(self.start))
        return self._reached

    @property
    def current(self) -> int:
        """The keyspace's revision as far as this node knows. As in etcd, the headers of a replay report it."""
        if self._latest is not None:  # a feed forgets its position when its last watcher leaves
            self._current = max(self._current, self._latest.at(self.start))
        return max(self._current, self._created)

    def begin(self, revision: int, compacted: int = 0) -> None:
        """Set the position, given the keyspace's current revision and that of its last compaction."""
        self.first = self.first or revision + 1
        if self.first == compacted:
            self._options = self._options._replace(compacted=compacted)
        self._created, self._reached = revision, min(self.first - 1, revision)

    def open(self, call: Call) -> None:
        """Raises KVError."""
        request = RevisionWatch(0, call.keyspace, self.start, self.end, credit=UNLIMITED_CREDIT)
        request.previous = True  # a deletion's order is stored there
        request.after, request.current = self._reached, max(self._reached, self._created)
        self._watcher = call.service.open_watch(request, self)

    def selection(self, revision: int) -> Selection:
        return Selection(revision, self.start, self.end, self._options)

    def advance(self, revision: int) -> None:
        """Every event up to this revision has been sent."""
        self._reached = max(self._reached, revision)

    def expect(self, revision: int) -> None:
        """Have the feed fetch the changes up to a revision that is known to exist."""
        if self._watcher is not None and self._watcher.expect is not None:
            self._watcher.expect(revision)

    def resume(self) -> None:
        if self._watcher is not None:
            self._watcher.grant(0)

    def close(self) -> None:
        if self._watcher is not None:
            self._watcher.close()
            self._watcher = None

    def watch_count(self) -> int:
        return self._owner.watch_count()

    def has_room(self) -> bool:
        return self._owner.has_room(self)

    def on_open(self, watch: int, token: str) -> None:
        """The `created` response does not wait for this, because `begin` fixed the position."""
        if self._watcher is not None:
            self._latest = self._watcher.latest

    def on_changes(self, watch: int, deltas: msgspec.Raw, progress: bool) -> None:
        frame = self._owner.frames.decode(deltas)
        current = self.current if self._watcher is None or self._watcher.frontier is None else 0
        for revision, shared, events in frame.responses(max(self.first, self._reached + 1), self._options):
            response = pb.WatchResponse()
            response.CopyFrom(shared)
            self._send(response, max(revision, current), events)
        self._reached = max(self._reached, frame.revision)
        if 0 < self._options.compacted <= self._reached:
            self._options = self._options._replace(compacted=0)  # watches with equal options share responses
        if (
            progress
            and self._notify
            and self.reached >= max(self._created, self.first - 1)  # clients resume after the reported revision
            and asyncio.get_running_loop().time() - self._sent_at >= QUIET_SECONDS
        ):
            self._send(pb.WatchResponse(), self._reached)

    def on_end(self, watch: int, error: KVError) -> None:
        self._watcher = None
        self._owner.on_end(self, error)

    def _send(self, response: Message, revision: int, events: bytes = b"") -> None:
        response.watch_id = self.id
        self._owner.send(response, revision, events)
        if self._notify:
            self._sent_at = asyncio.get_running_loop().time()
