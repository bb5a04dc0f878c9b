"""Sends a keyspace's changes to its live watchers.

The *frontier* is the position up to which changes have been sent. Live watchers share it, so a change costs nothing for
those that it does not concern. It is UNLISTED where no shard is followed.

Invariant: a live watcher has been sent every change of its range up to the frontier. It may be ahead of the frontier,
           in which case its Tracker drops what it already has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import count

import msgspec

from kvstore.base.metrics import Metrics
from kvstore.base.position import UNLISTED, Position, overlap
from kvstore.operations import Delta
from kvstore.service.watch.deltas import FRAME_BYTES_MAX, for_stream, lowest, size_of, take, without_previous
from kvstore.service.watch.index import RangeIndex
from kvstore.service.watch.watcher import Group, Watcher

PAUSE_FRAMES_MIN = 50  # after sending this many frames at once, the feed pauses so that changes share the next ones
PAUSE_SECONDS_PER_FRAME = 50e-6  # about twice what a frame costs the node and the client together
PAUSE_SECONDS_MAX = 0.05

_GroupKey = tuple[bytes, bytes, bool, bool]


class Feed:
    def __init__(self, metrics: Metrics, on_behind: Callable[[Watcher], None]) -> None:
        self.frontier = Position([(b"", UNLISTED)], b"")
        self.groups: dict[_GroupKey, Group] = {}
        self._metrics = metrics
        self._on_behind = on_behind
        self._index = RangeIndex()
        self._numbers = count()
        self._pending: list[Delta] = []
        self._pause: asyncio.TimerHandle | None = None

    # -- watchers

    def add(self, watcher: Watcher) -> None:
        key = _key_of(watcher)
        if key not in self.groups:
            self.groups[key] = Group(*key, next(self._numbers))
            self._index.add(self.groups[key])
        self.groups[key].watchers[watcher] = False

    def remove(self, watcher: Watcher) -> None:
        key = _key_of(watcher)
        del self.groups[key].watchers[watcher]
        if not self.groups[key].watchers:
            self._index.remove(self.groups.pop(key))

    def overlapping(self, start: bytes, end: bytes) -> Iterator[Group]:
        return (group for group in self.groups.values() if overlap(start, end, group.start, group.end))

    def missing(self, position: Position) -> list[tuple[bytes, bytes]]:
        """The listed ranges in which the position is behind the frontier."""
        return [
            (low, high)
            for start, end, reached in position.within(b"", b"")
            for low, high, revision in self.frontier.within(start, end)
            if UNLISTED < reached < revision
        ]

    def join(self, watcher: Watcher) -> bool:
        """Make the watcher live if it is ready and has reached the frontier."""
        pieces = list(watcher.position.within(b"", b""))
        if not watcher.is_ready() or any(one[2] == UNLISTED for one in pieces) or self.missing(watcher.position):
            return False
        self.groups[_key_of(watcher)].watchers[watcher] = True
        watcher.frontier = self.frontier
        watcher.send(_progress(pieces), True)
        return True

    def report_progress(self, group: Group) -> None:
        known, group.reported = set(group.reported), tuple(self.frontier.within(group.start, group.end))
        data = _progress(one for one in group.reported if one not in known)
        self._send(group, data, self.frontier, progress=True)

    # -- the frontier

    def begin(self, start: bytes, end: bytes, revision: int) -> None:
        """Start at this revision wherever the range is not followed yet."""
        for low, high, current in list(self.frontier.within(start, end)):
            if current == UNLISTED:
                self.frontier.advance(low, high, revision)

    def skip(self, start: bytes, end: bytes, revision: int) -> None:
        """Pass over changes that are no longer available. Watchers that need them fail when they try to catch up."""
        for group in self.overlapping(start, end):
            self._send(group, None, self.frontier)
        self.frontier.advance(start, end, revision)

    def publish(self, deltas: list[Delta]) -> None:
        self._pending += deltas
        if self._pause is None:
            self.flush()

    def flush(self) -> None:
        """Advance the frontier over the published deltas, and send each affected group one frame."""
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
        before = self.frontier.copy()
        frames = 0
        for group, deltas in self._advance().items():
            fits = sum([size_of(one.changes) for one in deltas]) <= FRAME_BYTES_MAX
            sent = self._send(group, for_stream(deltas) if fits else None, before)
            self._metrics.watch_events += sent * sum([len(one.changes) for one in deltas])
            frames += sent
        if frames >= PAUSE_FRAMES_MIN:
            seconds = min(frames * PAUSE_SECONDS_PER_FRAME, PAUSE_SECONDS_MAX)
            self._pause = asyncio.get_running_loop().call_later(seconds, self.flush)

    def _advance(self) -> dict[Group, list[Delta]]:
        pending, self._pending = self._pending, []
        found: dict[Group, list[Delta]] = {}
        for delta in pending:
            reached = lowest(self.frontier, delta.start, delta.end)
            if reached is None or reached < delta.after:
                continue  # the follower fills the gap first; taking only some keys would divide a revision
            for part in take(self.frontier, delta):
                for group, matched in self._index.match(part.changes):
                    start, end = max(part.start, group.start), min(part.end or group.end, group.end or part.end)
                    changes = matched if group.previous else without_previous(matched)
                    deltas = found.setdefault(group, [])
                    if deltas and (deltas[-1].start, deltas[-1].end) == (start, end):
                        deltas[-1].changes.extend(changes)
                        changes = deltas.pop().changes
                    deltas.append(Delta(start, end, 0, part.upto, changes))
        return found

    def _send(self, group: Group, data: msgspec.Raw | None, reached: Position, *, progress: bool = False) -> int:
        """Return how many live watchers were sent the data. The rest, or all without data, fall behind at `reached`."""
        sent = 0
        for watcher, live in group.watchers.items():
            if not live:
                continue
            if data is not None and watcher.is_ready():
                watcher.send(data, progress)
                sent += 1
            else:
                group.watchers[watcher], watcher.frontier = False, None
                for start, end, revision in reached.within(group.start, group.end):
                    watcher.position.advance(start, end, revision)
                self._on_behind(watcher)
        return sent


def _key_of(watcher: Watcher) -> _GroupKey:
    request = watcher.request
    return request.start, request.end, request.previous, request.progress


def _progress(pieces: Iterable[tuple[bytes, bytes, int]]) -> msgspec.Raw:
    return for_stream([Delta(start, end, 0, revision, []) for start, end, revision in pieces])
