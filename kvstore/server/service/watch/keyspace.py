"""The watches of one keyspace on this node, and how each finds its starting position.

Invariant: a new watch starts no earlier than revisions that were read linearizably after it was requested, and no
           later than what had committed when it was reported open.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from kvstore.base.errors import InvalidResumeToken
from kvstore.base.limits import KEY_BYTES_MAX
from kvstore.base.position import UNLISTED, Position
from kvstore.base.resume_token import encode_token, resumed_position
from kvstore.base.shards import Route
from kvstore.base.tasks import Tasks
from kvstore.server.metrics import Metrics
from kvstore.server.service.watch.catch_up import CatchUp
from kvstore.server.service.watch.deltas import lowest, part_of
from kvstore.server.service.watch.feed import Feed
from kvstore.server.service.watch.pollers import Pollers
from kvstore.server.service.watch.retry import retrying
from kvstore.server.service.watch.source import Source
from kvstore.server.service.watch.watcher import Group, RevisionWatch, Watcher

SHARDS_AT_ONCE = 16  # per opening watch
OPENING_MAX = 64  # watches that read their revisions at the same time
TOKEN_CHECKS_MAX = 16  # each may read a page of history


class KeyspaceWatches:
    def __init__(
        self, origin: bytes, source: Source, tasks: Tasks, metrics: Metrics, charge: Callable[[], object]
    ) -> None:
        self.count = 0
        self.weight = 0  # of all its watchers
        self.feed = Feed(source, tasks, metrics, self._on_behind)
        self.pollers = Pollers(self.feed, source, tasks)
        self._catch_up = CatchUp(self.feed, source, tasks, metrics, charge)
        self._origin = origin
        self._source = source
        self._tasks = tasks
        self._metrics = metrics
        self._reporting: asyncio.Task[None] | None = None
        self._opening = asyncio.Semaphore(OPENING_MAX)
        self._checking = asyncio.Semaphore(TOKEN_CHECKS_MAX)

    def remove(self, watcher: Watcher) -> None:
        self.count -= 1
        self.weight -= watcher.weight
        self.feed.remove(watcher)
        self._catch_up.remove(watcher)

    async def open(self, watcher: Watcher, seconds: float) -> None:
        """Add the watcher and make it active. Raises KVError, after which the caller must still remove it."""
        self.count += 1
        self.weight += watcher.weight
        self.feed.add(watcher)
        request = watcher.request
        if isinstance(request, RevisionWatch):
            self._source.tail.observe(self._source.route(b"").id)
            self.feed.begin(b"", b"", request.current)
            self.pollers.follow(b"", b"")
            watcher.expect, watcher.latest = self.pollers.expect, self.feed.frontier
            watcher.position.advance(request.start, request.end, request.after)
        else:
            await self._find_position(watcher, seconds)
        watcher.sink.on_open(request.id, encode_token(self._origin, watcher.position))
        if not self.feed.join(watcher):
            self._on_behind(watcher)

    def report_progress(self, groups: list[Group]) -> None:
        """In slices. While an earlier report is still being sent, these groups wait for their next one."""
        if groups and (self._reporting is None or self._reporting.done()):
            self._reporting = self._tasks.spawn(self._report(groups))

    async def _report(self, groups: list[Group]) -> None:
        await self._source.slices().run(self.feed.report_progress(groups))

    async def _find_position(self, watcher: Watcher, seconds: float) -> None:
        request = watcher.request
        current = watcher.position.copy()
        if request.resume is not None:
            watcher.position = resumed_position(request.resume, self._origin, request.start, request.end)
        if len(request.start) > KEY_BYTES_MAX:
            await retrying(partial(self._source.check_length, request.start), seconds)
        await retrying(partial(self._read_revisions, watcher.position, current), seconds)
        if request.resume is None and not request.initial:
            # A busy shard has moved on during that read. Catching up would read all its changes again for each watch.
            for start, end, _ in list(current.within(b"", b"")):
                current.advance(start, end, lowest(self.feed.frontier, start, end) or 0)
            watcher.position = current

    def _on_behind(self, watcher: Watcher) -> None:
        self._metrics.watch_catchups += 1
        self._catch_up.add(watcher)

    async def _read_revisions(self, resumed: Position, current: Position) -> None:
        """Fill in the unlisted parts of `current`."""
        async with self._opening:
            while routes := self._next_routes(current):
                reads = [self._read_revision(route, resumed, current) for route in routes]
                for error in await asyncio.gather(*reads, return_exceptions=True):
                    if error is not None:
                        raise error

    def _next_routes(self, current: Position) -> list[Route]:
        for start, end, revision in current.within(b"", b""):
            if revision == UNLISTED:
                routes = [self._source.route(start)]
                while len(routes) < SHARDS_AT_ONCE and (key := routes[-1].end) and (not end or key < end):
                    routes.append(self._source.route(key))
                return routes
        return []

    async def _read_revision(self, route: Route, resumed: Position, current: Position) -> None:
        revision = await self._source.revision(route)
        self.feed.begin(route.start, route.end, revision)
        self.pollers.follow(route.start, route.end)
        reached = [one for _, _, one in resumed.within(route.start, route.end)]
        if max(reached) > revision:
            raise InvalidResumeToken("the resume token is ahead of the keyspace")
        if any(UNLISTED < one < revision for one in reached):
            async with self._checking:  # raise Compacted before the watch opens
                await self._source.changes(route, part_of(resumed, route.start, route.end), previous=False)
        current.advance(route.start, route.end, revision)
