"""Brings watchers up to their feed, a page at a time: the initial listing, then the changes that they lack.

Invariant: a keyspace has at most WORKERS_MAX pages in flight, and a watcher at most one.
Invariant: a watcher's position advances only over what it is sent.
Invariant: three queues take turns, so that neither a stream with many watches nor long replays hold up a watcher that
           needs only a page.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial

from kvstore.base.errors import KVError, RateLimited
from kvstore.base.limits import POSITION_PIECES_MAX
from kvstore.base.position import UNLISTED, Position
from kvstore.base.tasks import Tasks
from kvstore.operations import Delta
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import Slices
from kvstore.server.service.watch.deltas import cost_of, for_stream, next_page, small_frames, whole_revisions
from kvstore.server.service.watch.feed import Feed
from kvstore.server.service.watch.retry import retrying
from kvstore.server.service.watch.source import Source
from kvstore.server.service.watch.watcher import DividedRevision, RevisionWatch, Watcher

WORKERS_MAX = 4
LISTING_PIECES_MAX = POSITION_PIECES_MAX // 4  # each page may add a piece, and catching up joins them again


class CatchUp:
    def __init__(
        self, feed: Feed, source: Source, tasks: Tasks, metrics: Metrics, charge: Callable[[], object]
    ) -> None:
        """`charge` counts one page towards the keyspace's rate limit, or raises KVError."""
        self._feed = feed
        self._source = source
        self._tasks = tasks
        self._metrics = metrics
        self._charge = charge
        self._turns: deque[OrderedDict[Watcher, None]] = deque(OrderedDict() for _ in range(3))
        self._first_pages, self._later_pages, self._crowds = self._turns
        self._workers = 0

    def add(self, watcher: Watcher, *, again: bool = False) -> None:
        if not watcher.is_ready():
            watcher.on_ready = partial(self.add, again=again)
            return
        queue = self._crowds if watcher.is_one_of_many else self._later_pages if again else self._first_pages
        queue[watcher] = None
        if self._workers < WORKERS_MAX:
            self._workers += 1
            self._tasks.spawn(self._work())

    def remove(self, watcher: Watcher) -> None:
        for queue in self._turns:
            queue.pop(watcher, None)

    async def _work(self) -> None:
        slices = self._source.slices()
        try:
            while any(self._turns):
                self._turns.rotate()
                if not self._turns[0]:
                    continue
                watcher, _ = self._turns[0].popitem(last=False)
                await slices.next()
                try:
                    self._charge()
                    await self._step(watcher, slices)
                except RateLimited as error:
                    await asyncio.sleep(error.retry_after_ms / 1_000)
                except KVError as error:
                    watcher.close(error)
                if not self._feed.join(watcher):
                    self.add(watcher, again=True)
        finally:
            self._workers -= 1

    async def _step(self, watcher: Watcher, slices: Slices) -> None:
        """Waiting for a turn is not part of `retrying`, so a busy node does not count as a silent shard."""
        if not watcher.is_ready():
            return
        source, position = self._source, watcher.position
        unlisted, missing = _unlisted(position), self._feed.missing(position)
        if unlisted and (len(position) < LISTING_PIECES_MAX or not missing):
            delta = await retrying(partial(source.listing, *unlisted[0]))
            await slices.pause()
            if watcher.is_ready():
                self._send(watcher, [delta], progress=unlisted == [(delta.start, delta.end)])
        elif missing:
            key = next((start for start, _ in missing if start >= watcher.cursor), missing[0][0])
            deltas = await retrying(partial(self._read_changes, watcher, key))
            await slices.pause()
            part = None
            if isinstance(watcher.request, RevisionWatch):
                deltas, part = whole_revisions(deltas, position.end)
            await self._send_page(watcher, deltas, slices)
            if part is not None and position.at(position.start) == part.upto - 1:
                raise DividedRevision(part.upto)
            await slices.pause()
            # No await separates the end of this from joining, so a watcher can reach the frontier of busy shards.
            await self._send_page(watcher, source.recent(position, position.start, position.end), slices)

    async def _read_changes(self, watcher: Watcher, key: bytes) -> list[Delta]:
        route = self._source.route(key)
        watcher.cursor = route.end
        return await self._source.changes(route, watcher.position, previous=watcher.request.previous)

    async def _send_page(self, watcher: Watcher, deltas: list[Delta], slices: Slices) -> None:
        if not watcher.is_ready():
            return
        etcd = isinstance(watcher.request, RevisionWatch)
        page = next_page(watcher.position, deltas, previous=watcher.request.previous, divide=not etcd)
        for number, frame in enumerate(small_frames(page) if etcd else [page]):
            if number:
                await slices.pause()
            if frame and not watcher.closed:
                self._send(watcher, frame)

    def _send(self, watcher: Watcher, deltas: list[Delta], *, progress: bool = False) -> None:
        for delta in deltas:
            watcher.position.advance(delta.start, delta.end, delta.upto)
        data, changes = for_stream(deltas), sum([len(delta.changes) for delta in deltas])
        self._metrics.watch_events += changes
        self._metrics.keyspace_cost[self._source.keyspace] += 1 + cost_of(changes, data)
        watcher.send(data, progress)


def _unlisted(position: Position) -> list[tuple[bytes, bytes]]:
    return [(start, end) for start, end, revision in position.within(b"", b"") if revision == UNLISTED]
