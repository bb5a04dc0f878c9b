"""Sends a keyspace's changes to its live watchers.

The *frontier* is the position up to which the feed has taken changes. It is UNLISTED where no shard is followed. The
changes are then sent in rounds, which run in slices, and a second position records what has been sent. Live watchers
share that one, so a change costs nothing for those that it does not concern.

Invariant: a live watcher has been sent every change of its range up to the sent position. It may be ahead of that, in
           which case its Tracker drops what it already has.
Invariant: a watcher becomes live only at the frontier, so it needs nothing from a round that has begun.
Invariant: the two positions are equal unless the feed `is_sending`.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import count

import msgspec
from msgspec.structs import replace

from kvstore.base.key_ranges import overlap
from kvstore.base.limits import MIB
from kvstore.base.position import UNLISTED, Position
from kvstore.base.tasks import Tasks
from kvstore.operations import Delta
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import Slices, Steps, finish
from kvstore.server.service.watch.deltas import (
    FRAME_BYTES_MAX,
    OVERHEAD_BYTES,
    between,
    cost_of,
    for_stream,
    lowest,
    size_of,
    take,
    without_previous,
)
from kvstore.server.service.watch.index import Bucket, RangeIndex
from kvstore.server.service.watch.source import Source
from kvstore.server.service.watch.watcher import Group, Watcher

PAUSE_FRAMES_MIN = 50  # after sending this many frames at once, the feed pauses so that changes share the next ones
PAUSE_SECONDS_PER_FRAME = 50e-6  # about twice what a frame costs the node and the client together
PAUSE_SECONDS_MAX = 0.05
WAKEUPS_PER_SLICE = 32  # a woken task takes about 50 us
HURRY_BYTES = 8 * MIB  # with this much waiting for the next round, groups that match many changes fall behind
HURRY_CHANGES_MAX = 64
LATE_SECONDS = 0.5  # then a round that holds up the next one leaves behind the small groups with several changes
LATE_CHANGES_MAX = 4
SMALL_GROUP_WATCHERS = 8  # a larger one shares its frames, which it cannot do while catching up
WAITING_BYTES_MAX = 32 * MIB  # with this much, the round ends without pausing

_GroupKey = tuple[bytes, bytes, bool, bool]


class Feed:
    def __init__(self, source: Source, tasks: Tasks, metrics: Metrics, on_behind: Callable[[Watcher], None]) -> None:
        self.frontier = Position([(b"", UNLISTED)], b"")
        self.groups: dict[_GroupKey, Group] = {}
        self._sent = self.frontier.copy()
        self._source = source
        self._tasks = tasks
        self._metrics = metrics
        self._on_behind = on_behind
        self._index = RangeIndex()
        self._numbers = count()
        self._pending: list[Delta] = []
        self._pause: asyncio.TimerHandle | None = None
        self._waiting: list[Delta] = []  # within the frontier, for the next round
        self._waiting_bytes = 0
        self._round: Steps[None] | None = None
        self._late_at = 0.0  # for that round
        self._wakeups = 0

    @property
    def is_sending(self) -> bool:
        return self._round is not None or bool(self._waiting)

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
        watcher.frontier = self._sent
        watcher.send(_progress(pieces), True)
        return True

    def report_progress(self, groups: Iterable[Group]) -> Steps[None]:
        for group in groups:
            known, group.reported = set(group.reported), tuple(self._sent.within(group.start, group.end))
            yield from self._send(group, _progress(one for one in group.reported if one not in known), progress=True)

    # -- the frontier

    def begin(self, start: bytes, end: bytes, revision: int) -> None:
        """Start at this revision wherever the range is not followed yet."""
        for low, high, current in list(self.frontier.within(start, end)):
            if current == UNLISTED:
                self.frontier.advance(low, high, revision)
                self._sent.advance(low, high, revision)

    def forget(self, start: bytes, end: bytes) -> None:
        """Stop following a range that no watcher overlaps."""
        assert not self.is_sending, "a round could send the range's changes to a watcher that begins before them"
        self.frontier.assign(start, end, UNLISTED)
        self._sent.assign(start, end, UNLISTED)

    def skip(self, start: bytes, end: bytes, revision: int) -> None:
        """Pass over changes that are no longer available. Watchers that need them fail when they try to catch up."""
        for group in self.overlapping(start, end):
            finish(self._send(group, None))
        self.frontier.advance(start, end, revision)
        self._sent.advance(start, end, revision)

    def pass_over(self, start: bytes, end: bytes, revision: int) -> None:
        """Advance an etcd keyspace over its next revision, which changed only keys of this range.

        Watchers of those keys fall behind and read it from history. The others do not wait for them.
        """
        self.drain()
        if self.frontier.pieces() == [(b"", revision - 1)]:
            self.skip(start, end, revision)
            self.frontier.advance(b"", b"", revision)
            self._sent.advance(b"", b"", revision)

    def publish(self, deltas: list[Delta]) -> None:
        self._pending += deltas
        if self._pause is None:
            self.flush()

    def flush(self) -> None:
        """Advance the frontier over the published deltas, and begin to send them."""
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
        pending, self._pending = self._pending, []
        for delta in pending:
            reached = lowest(self.frontier, delta.start, delta.end)
            if reached is None or reached < delta.after:
                continue  # the poller fills the gap first; taking only some keys would divide a revision
            if self._round is not None:
                self._waiting_bytes += OVERHEAD_BYTES + size_of(delta.changes)
            self._waiting += take(self.frontier, delta)
        if self._round is not None and self._waiting_bytes > WAITING_BYTES_MAX:
            finish(self._round)
        elif self._round is None and self._waiting:
            steps = self._round = self._send_round()
            slices = self._source.slices()
            if any(ended or slices.used_up for ended in steps):
                self._tasks.spawn(_continue(steps, slices))

    def drain(self) -> None:
        """Send everything that was published now."""
        self.flush()
        while self.is_sending:
            if self._round is not None:
                finish(self._round)
            self.flush()

    # -- sending

    def _send_round(self) -> Steps[None]:
        """Send each affected group one frame. Between rounds, no live watcher is ahead of another."""
        parts, self._waiting, self._waiting_bytes = self._waiting, [], 0
        frames, self._late_at = 0, asyncio.get_running_loop().time() + LATE_SECONDS
        try:
            for bucket, deltas in (yield from self._match(parts)):
                plain: list[Delta] = []  # without previous records, shared by the bucket's groups
                for group in list(bucket):
                    if not any(group.watchers.values()):  # or thousands that are behind would delay every round
                        yield None
                        continue
                    if not group.previous and not plain:
                        plain = [replace(one, changes=without_previous(one.changes)) for one in deltas]
                    frames += yield from self._send_changes(group, deltas if group.previous else plain)
        finally:
            self._round = None
        for part in parts:
            if not self._sent.step(part.start, part.end, 0, part.upto, part.upto):
                self._sent.advance(part.start, part.end, part.upto)
        if frames >= PAUSE_FRAMES_MIN or self._waiting:
            seconds = min(frames * PAUSE_SECONDS_PER_FRAME, PAUSE_SECONDS_MAX)
            self._pause = asyncio.get_running_loop().call_later(seconds, self.flush)

    def _match(self, parts: list[Delta]) -> Steps[list[tuple[Bucket, list[Delta]]]]:
        """Each affected bucket, with the changes under its prefix."""
        found: dict[int, tuple[Bucket, list[Delta]]] = {}
        for part in parts:
            for hits in self._index.match(part.changes):
                yield None
                for bucket, changes in hits:
                    _, deltas = found.setdefault(id(bucket), (bucket, []))
                    if deltas and (deltas[-1].start, deltas[-1].end) == (part.start, part.end):
                        deltas[-1].changes.extend(changes)
                        changes = deltas.pop().changes
                    deltas.append(Delta(part.start, part.end, 0, part.upto, changes))
        return list(found.values())

    def _send_changes(self, group: Group, candidates: list[Delta]) -> Steps[int]:
        yield None
        if self._waiting_bytes > HURRY_BYTES and sum([len(one.changes) for one in candidates]) > HURRY_CHANGES_MAX:
            return (yield from self._send(group, None))
        deltas = [
            Delta(max(one.start, group.start), min(one.end or group.end, group.end or one.end), 0, one.upto, changes)
            for one in candidates
            if (changes := between(one.changes, group.start, group.end))
        ]
        if not deltas:
            return 0
        count = sum([len(one.changes) for one in deltas])
        if self._is_too_late(group, count) or sum([size_of(one.changes) for one in deltas]) > FRAME_BYTES_MAX:
            return (yield from self._send(group, None))
        data = for_stream(deltas)
        sent = yield from self._send(group, data)
        self._metrics.watch_events += sent * count
        self._metrics.keyspace_cost[self._source.keyspace] += sent + cost_of(count, data)
        return sent

    def _is_too_late(self, group: Group, changes: int) -> bool:
        """Each round has the changes that arrived during the last, so costly rounds would grow longer and longer."""
        is_costly = changes > LATE_CHANGES_MAX and len(group.watchers) <= SMALL_GROUP_WATCHERS
        return is_costly and bool(self._waiting) and asyncio.get_running_loop().time() > self._late_at

    def _send(self, group: Group, data: msgspec.Raw | None, *, progress: bool = False) -> Steps[int]:
        """Return how many live watchers were sent the data. The rest, or all without data, fall behind."""
        sent = 0
        for watcher in list(group.watchers):
            if not group.watchers.get(watcher):
                continue
            if data is not None and watcher.is_ready():
                watcher.send(data, progress)
                sent += 1
                self._wakeups += watcher.wakes_task
            else:
                group.watchers[watcher], watcher.frontier = False, None
                for start, end, revision in self._sent.within(group.start, group.end):
                    watcher.position.advance(start, end, revision)
                self._on_behind(watcher)
            if ended := self._wakeups >= WAKEUPS_PER_SLICE:
                self._wakeups = 0
            yield ended
        return sent


async def _continue(steps: Steps[None], slices: Slices) -> None:
    await slices.next()
    await slices.run(steps)


def _key_of(watcher: Watcher) -> _GroupKey:
    request = watcher.request
    return request.start, request.end, request.previous, request.progress


def _progress(pieces: Iterable[tuple[bytes, bytes, int]]) -> msgspec.Raw:
    return for_stream([Delta(start, end, 0, revision, []) for start, end, revision in pieces])
