"""One watch, and the group of watches that receive the same frames."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from kvstore.base.errors import KVError
from kvstore.base.position import UNLISTED, Position
from kvstore.server.resources.pool import Pool
from kvstore.server.service.authenticator import Caller
from kvstore.wire.stream import Watch

FEW_WATCHES = 100  # of one stream
WATCH_BYTES = 2_048  # of memory, besides its bounds and token
WEIGHT_BYTES = 4_096  # a watch counts once more towards the limits for this much of bounds and token


class RevisionWatch(Watch, gc=False):
    """A watch of an etcd keyspace, whose position is one revision. No frame divides a revision.

    It is not part of the wire protocol. Its caller has just read the keyspace, so opening it reads nothing.
    """

    after: int = 0  # the last revision that is not wanted
    current: int = 0  # a recent revision of the keyspace, at least `after`


class DividedRevision(KVError):
    """Ends a RevisionWatch that has been sent everything before a revision that does not fit in a frame.

    Its owner reads that revision from history, and opens another watch after it.
    """

    def __init__(self, revision: int) -> None:
        super().__init__(f"revision {revision} does not fit in a frame")
        self.revision = revision


class Sink(Protocol):
    """Receives the output of watches. Its methods must not call back into a watcher, except for `hold`."""

    def watch_count(self) -> int:
        """How many watches its stream has open."""

    def has_room(self) -> bool:
        """After returning False, the sink calls `Watcher.grant` when it has room again."""

    def on_open(self, watch: int, token: str) -> None: ...
    def on_changes(self, watch: int, deltas: msgspec.Raw, progress: bool) -> None: ...
    def on_end(self, watch: int, error: KVError) -> None: ...


class Watcher:
    __slots__ = (
        "_buffers", "caller", "closed", "credit", "cursor", "expect", "frontier", "held", "latest", "on_close",
        "on_ready", "position", "request", "sink", "size", "wakes_task", "weight",
    )  # fmt: skip

    def __init__(
        self, request: Watch, caller: Caller, sink: Sink, on_close: Callable[[Watcher], None], buffers: Pool
    ) -> None:
        self._buffers = buffers
        self.held = 0  # bytes that its sink buffers for it
        self.wakes_task = False  # each frame causes work in a later step, which the sender's slice cannot measure
        self.request = request
        self.caller = caller
        self.sink = sink
        self.credit = request.credit
        text_bytes = len(request.start) + len(request.end) + len(request.resume or "")
        self.weight, self.size = 1 + text_bytes // WEIGHT_BYTES, WATCH_BYTES + text_bytes * 5 // 4
        self.position = Position([(request.start, UNLISTED)], request.end)  # not updated while the watcher is live
        self.frontier: Position | None = None  # what its feed has sent, while it is live
        self.expect: Callable[[int], None] | None = None  # `Pollers.expect`, once a RevisionWatch is open
        self.latest: Position | None = None  # its feed's frontier, likewise
        self.cursor = b""  # where catching up continues, so that shards take turns
        self.closed = False
        self.on_close = on_close
        self.on_ready: Callable[[Watcher], None] | None = None  # set while it is behind and waits for its reader

    @property
    def is_one_of_many(self) -> bool:
        return self.sink.watch_count() >= FEW_WATCHES

    def is_ready(self) -> bool:
        """Once the keyspace has used its share of buffers, only readers that keep up get more."""
        if self.held and not self._buffers.allows(self.request.keyspace):
            return False
        return self.credit > 0 and not self.closed and self.sink.has_room()

    def hold(self, size: int) -> None:
        """Count bytes that the sink buffers. It must call `release` later, even if the watch has ended."""
        self.held += size
        self._buffers.add(self.request.keyspace, size)

    def release(self) -> None:
        """The sink has passed on everything that it held."""
        if self.held:
            self.hold(-self.held)
            self.grant(0)

    def send(self, deltas: msgspec.Raw, progress: bool = False) -> None:
        self.credit -= len(deltas)
        self.sink.on_changes(self.request.id, deltas, progress)

    def grant(self, credit: int) -> None:
        self.credit += credit
        if self.on_ready is not None and self.is_ready():
            on_ready, self.on_ready = self.on_ready, None
            on_ready(self)

    def close(self, error: KVError | None = None) -> None:
        """End the watch, and pass the error, if any, to its sink."""
        if not self.closed:
            self.closed, self.frontier = True, None
            self.on_close(self)
            if error is not None:
                self.sink.on_end(self.request.id, error)


@dataclass(slots=True, eq=False)
class Group:
    """The watchers with the same range and options."""

    start: bytes
    end: bytes
    previous: bool
    progress: bool
    number: int  # spreads progress reports over time
    watchers: dict[Watcher, bool] = field(default_factory=dict)  # whether each is live
    reported: tuple[tuple[bytes, bytes, int], ...] = ()  # the pieces at the last progress report
