"""Holds operations back while their shard has a frame in flight, so that the next frame is fuller.

A frame and its Raft round cost about the same for one operation as for a hundred. Each shard and mode therefore has one
frame in flight, and a lone caller never waits. Under heavy load on few shards, two frames alternate so that client and
node work in parallel. All shards that share a node's frames (see leaders.py) count as one.

Invariant: operations are held only while their `Key` has frames in flight. They are released when the last frame
           completes, when another completes and they fill a frame, or after `patience`, since the response may never
           come.
Invariant: only fast path frames are waited for. Batches, scans and retries are never held, so waiting for them could
           starve the others.
Invariant: operations are released in arrival order, ahead of newer ones.
"""

from kvstore.base.shards import Route
from kvstore.client.dispatch.pending import MUTATION, Pending

FULL_FRAME = 200
FULL_READ_FRAME = 32
"""Operation counts that justify a second frame in flight. Read frames are cheaper because they need no fsync. Gets
uses FULL_FRAME: its keys cost so little that a second confirmation round outweighs the overlap."""

FEW_KEYS = 3
"""A second frame is allowed only while at most this many keys have frames in flight to the node."""

PATIENCE_SECONDS = 0.1
"""Longer than a normal commit without queueing."""
PATIENCE_SECONDS_MAX = 1.0
PATIENCE_FRAMES = 4
"""Patience as a multiple of frame latency: more and smaller frames would add load to a busy node."""

Key = tuple[int, int, int]
"""Shard id, shard version and mode. The version fixes the key range."""


def key_of(route: Route | None, mode: int) -> Key:
    """Without a route, the key of the node's shared frames."""
    return (0, 0, mode) if route is None else (route.id, route.version, mode)


class Held:
    __slots__ = ("_frame_seconds", "_in_flight", "waiting")

    def __init__(self) -> None:
        self.waiting: dict[Key, list[Pending]] = {}
        self._frame_seconds = 0.0  # from being sent to being answered, a moving average
        self._in_flight: dict[Key, int] = {}  # frames that are waited for

    @property
    def patience(self) -> float:
        """Seconds."""
        return min(max(PATIENCE_SECONDS, PATIENCE_FRAMES * self._frame_seconds), PATIENCE_SECONDS_MAX)

    def must_wait(self, key: Key, count: int) -> bool:
        """Whether `count` new operations must be held."""
        in_flight = self._in_flight.get(key, 0)
        if in_flight != 1:
            return in_flight > 1
        return count < _full(key) or key in self.waiting or len(self._in_flight) > FEW_KEYS

    def makes_two(self, key: Key, count: int) -> bool:
        """Whether `count` operations should be split into two alternating frames."""
        return count >= 2 * _full(key) and key not in self._in_flight and len(self._in_flight) < FEW_KEYS

    def add(self, key: Key, pendings: list[Pending]) -> bool:
        """Hold the operations. Returns True if they are the first for this key."""
        assert key in self._in_flight
        waiting = self.waiting.setdefault(key, pendings)
        if waiting is pendings:
            return True
        waiting += pendings
        return False

    def on_sent(self, key: Key) -> None:
        """Count a fast path frame as in flight."""
        self._in_flight[key] = self._in_flight.get(key, 0) + 1

    def on_back(self, key: Key, seconds: float) -> list[Pending] | None:
        """Record that a frame was answered or discarded after `seconds`. Returns the operations to release."""
        self._frame_seconds += (seconds - self._frame_seconds) * 0.25
        left = self._in_flight[key] - 1
        if left:
            self._in_flight[key] = left
            if left > 1 or len(self.waiting.get(key, ())) < _full(key):
                return None
        else:
            del self._in_flight[key]
        return self.waiting.pop(key, None)

    def release(self, key: Key) -> list[Pending]:
        """Remove and return the key's operations, regardless of frames in flight."""
        return self.waiting.pop(key, [])

    def take(self) -> list[Pending]:
        """Remove and return all held operations."""
        taken = [pending for pendings in self.waiting.values() for pending in pendings]
        self.waiting.clear()
        return taken

    def reset(self) -> list[Pending]:
        """Forget the frames in flight, and return all held operations."""
        self._in_flight.clear()
        return self.take()


def _full(key: Key) -> int:
    shard, _, mode = key
    return FULL_READ_FRAME if shard and mode != MUTATION else FULL_FRAME
