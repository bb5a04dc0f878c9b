"""Brings watchers up to their feed, a page at a time: the initial listing, then the changes that they lack.

Invariant: a keyspace has at most WORKERS_MAX pages in flight, and a watcher at most one.
Invariant: a watcher's position advances only over what it is sent.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from kvstore.base.errors import KVError, RateLimited
from kvstore.base.limits import POSITION_PIECES_MAX
from kvstore.base.metrics import Metrics
from kvstore.base.position import UNLISTED, Position
from kvstore.operations import Delta
from kvstore.service.watch.deltas import for_stream, next_page
from kvstore.service.watch.feed import Feed
from kvstore.service.watch.source import Source
from kvstore.service.watch.tasks import Tasks, retrying
from kvstore.service.watch.watcher import RevisionWatch, Watcher

WORKERS_MAX = 4
LISTING_PIECES_MAX = POSITION_PIECES_MAX // 4  # each page may add a piece, and catching up joins them again


class CatchUp:
    def __init__(self, feed: Feed, source: Source, tasks: Tasks, metrics: Metrics, charge: Callable[[], None]) -> None:
        """`charge` counts one page towards the keyspace's rate limit, or raises KVError."""
        self._feed = feed
        self._source = source
        self._tasks = tasks
        self._metrics = metrics
        self._charge = charge
        self._queue: OrderedDict[Watcher, None] = OrderedDict()
        self._workers = 0

    def add(self, watcher: Watcher) -> None:
        if not watcher.is_ready():
            watcher.on_ready = self.add
            return
        self._queue[watcher] = None
        if self._workers < WORKERS_MAX:
            self._workers += 1
            self._tasks.spawn(self._work())

    def remove(self, watcher: Watcher) -> None:
        self._queue.pop(watcher, None)

    async def _work(self) -> None:
        try:
            while self._queue:
                watcher, _ = self._queue.popitem(last=False)
                try:
                    self._charge()
                    await retrying(partial(self._step, watcher))
                except RateLimited as error:
                    await asyncio.sleep(error.retry_after_ms / 1_000)
                except KVError as error:
                    watcher.close(error)
                if not self._feed.join(watcher):
                    self.add(watcher)
                await asyncio.sleep(0)
        finally:
            self._workers -= 1

    async def _step(self, watcher: Watcher) -> None:
        if not watcher.is_ready():
            return
        source, position, previous = self._source, watcher.position, watcher.request.previous
        unlisted, missing = _unlisted(position), self._feed.missing(position)
        if unlisted and (len(position) < LISTING_PIECES_MAX or not missing):
            delta = await source.listing(*unlisted[0])
            self._send(watcher, [delta], progress=unlisted == [(delta.start, delta.end)])
        elif missing:
            route = source.route(next((start for start, _ in missing if start >= watcher.cursor), missing[0][0]))
            watcher.cursor = route.end
            divide = not isinstance(watcher.request, RevisionWatch)
            deltas = await source.changes(route, position, previous=previous)
            self._send(watcher, next_page(position, deltas, previous=previous, divide=divide))
            # No await separates this from joining, so a watcher can reach the frontier of busy shards.
            deltas = source.recent(position, position.start, position.end)
            self._send(watcher, next_page(position, deltas, previous=previous, divide=divide))

    def _send(self, watcher: Watcher, deltas: list[Delta], *, progress: bool = False) -> None:
        if deltas and watcher.is_ready():
            for delta in deltas:
                watcher.position.advance(delta.start, delta.end, delta.upto)
                self._metrics.watch_events += len(delta.changes)
            watcher.send(for_stream(deltas), progress)


def _unlisted(position: Position) -> list[tuple[bytes, bytes]]:
    return [(start, end) for start, end, revision in position.within(b"", b"") if revision == UNLISTED]
