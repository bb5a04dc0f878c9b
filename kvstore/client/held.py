"""Operations that wait at a link until the frame of their shard has come back, so that the next frame is a full one.

A frame, the answer to it, an entry and a round of messages cost nearly the same whether they carry one operation or a
hundred. So each shard (and mode) has one frame under way, and what comes meanwhile shares the next one. Whoever is
alone waits for nobody. Where callers are very many, two frames take turns: the node does the one while the callers of
the other go on. Where shards are many, the frames of different shards do that.

Invariant: operations wait for a key only while frames of that key are under way. The end of the last one lets all of
           them go, the end of another one does if they fill a frame, and so does the end of `patience`: the answer may
           never come, and the node may lead the shard no more.
Invariant: only frames of operations that would wait, too, are waited for: others (atomic batches, scans, retries) are
           sent whatever is under way, so there might be no end of them.
Invariant: they leave in the order in which they came, before what comes after them.
Called by: link.py (on_sent, on_back), batcher.py (makes_two), dispatcher.py (the others). Pure.
"""

from __future__ import annotations

from kvstore.base.shards import Route
from kvstore.client.pending import MUTATION, Pending

FULL_FRAME = 200
FULL_READ_FRAME = 32
"""Operations that are worth a frame of their own while another one is under way. One of reads costs less: no disk."""

FEW_KEYS = 3
"""Up to so many that have frames under way at a node, each may have two."""

PATIENCE_SECONDS = 0.1
"""Longer than a commit takes that nothing is wrong with, and that nothing else has to be done before."""
PATIENCE_SECONDS_MAX = 1.0
PATIENCE_FRAMES = 4
"""So many times as long as frames take now: of a node that is busy, more and emptier frames would ask still more."""

Key = tuple[int, int, int]
"""Shard, its version, and mode: what waits for one key has one range to go to."""


def key_of(route: Route, mode: int) -> Key:
    return route.id, route.version, mode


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
        """Whether so many new operations are to be added here."""
        in_flight = self._in_flight.get(key, 0)
        if in_flight != 1:
            return in_flight > 1
        return count < _full(key) or key in self.waiting or len(self._in_flight) > FEW_KEYS

    def makes_two(self, key: Key, count: int) -> bool:
        """Whether so many operations should leave in two frames, which take turns from then on."""
        return count >= 2 * _full(key) and key not in self._in_flight and len(self._in_flight) < FEW_KEYS

    def add(self, key: Key, pendings: list[Pending]) -> bool:
        """Whether they are the first to wait for it."""
        assert key in self._in_flight
        waiting = self.waiting.setdefault(key, pendings)
        if waiting is pendings:
            return True
        waiting += pendings
        return False

    def on_sent(self, key: Key) -> None:
        """A frame that is waited for goes out."""
        self._in_flight[key] = self._in_flight.get(key, 0) + 1

    def on_back(self, key: Key, seconds: float) -> list[Pending] | None:
        """After so many seconds a frame has been answered, or is not waited for any more. What may go now."""
        self._frame_seconds += (seconds - self._frame_seconds) * 0.25
        left = self._in_flight[key] - 1
        if left:
            self._in_flight[key] = left
            if left > 1 or len(self.waiting.get(key, ())) < _full(key):
                return None
        else:
            del self._in_flight[key]
        return self.waiting.pop(key, None)

    def take(self) -> list[Pending]:
        """All that waits."""
        taken = [pending for pendings in self.waiting.values() for pending in pendings]
        self.waiting.clear()
        return taken

    def reset(self) -> list[Pending]:
        """No frame is under way any more. All that waits."""
        self._in_flight.clear()
        return self.take()


def _full(key: Key) -> int:
    return FULL_FRAME if key[2] == MUTATION else FULL_READ_FRAME
