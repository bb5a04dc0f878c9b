"""Keeps a feed's frontier current, with one task per watched shard.

While a local replica supplies the changes, the task only checks that the leader is reachable and not ahead. The check
is a read that does not wake a hibernating group, except in lease mode. Otherwise the task polls the leader.

Invariant: every listed range of the frontier has a poller. Splits and merges hand ranges over.
Invariant: a range becomes unlisted again only when no watcher overlaps it, and the feed is not sending.
Invariant: the frontier of an etcd keyspace is one revision. It passes over a divided revision in one step.
"""

import asyncio
from dataclasses import dataclass, field
from functools import partial

from kvstore.base.errors import Compacted, KVError, Unavailable
from kvstore.base.key_ranges import overlap
from kvstore.base.position import UNLISTED, Position
from kvstore.base.shards import Route
from kvstore.base.tasks import Tasks
from kvstore.operations import Delta
from kvstore.server.resources.long_work import finish
from kvstore.server.service.watch.deltas import lowest, part_of, whole_revisions
from kvstore.server.service.watch.feed import Feed
from kvstore.server.service.watch.retry import retrying
from kvstore.server.service.watch.source import Source
from kvstore.server.service.watch.watcher import Group
from kvstore.server.state.shard import ShardState

CHECK_SECONDS = 1.5
POLL_MS = 1_000


@dataclass(slots=True)
class _Poller:
    start: bytes
    end: bytes
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    local: ShardState | None = None  # the replica that it relies on until the next check
    version: int = 0  # of the shard at the last check, like the next two
    revision: int = 0
    checked_at: float = 0.0
    needed_by: Group | None = None  # saves searching all groups
    merged: bool = False


class Pollers:
    def __init__(self, feed: Feed, source: Source, tasks: Tasks) -> None:
        self._feed = feed
        self._source = source
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._by_start: dict[bytes, _Poller] = {}  # a shard's start key never changes

    def __len__(self) -> int:
        return len(self._by_start)

    def follow(self, start: bytes, end: bytes) -> None:
        poller = self._by_start.get(start)
        if poller is None:
            poller = self._by_start[start] = _Poller(start, end)
            self._tasks.spawn(self._run(poller))
        elif _ends_before(poller.end, end):
            poller.end = end
            poller.wake.set()

    def expect(self, revision: int) -> None:
        """The only shard has reached this revision. If its replica here has not, poll the leader now.

        A replica that was removed or cut off stops applying entries, and would otherwise wait for the next check.
        """
        poller = self._by_start.get(b"")
        if poller is not None and self._is_behind(poller, revision):
            poller.revision = max(poller.revision, revision)
            poller.wake.set()

    def tick(self) -> None:
        """Wake the pollers whose check is due, or whose replica lags, was replaced or resized, or left a gap."""
        self._feed.flush()
        for poller in self._by_start.values():
            if (state := poller.local) is not None and (
                self._loop.time() - poller.checked_at >= CHECK_SECONDS
                or self._source.tail.state_of(state.group) is not state
                or state.descriptor.version != poller.version
                or state.revision < poller.revision
                or self._is_behind(poller, state.revision)
            ):
                poller.wake.set()

    async def _run(self, poller: _Poller) -> None:
        try:
            while self._is_needed(poller) or self._feed.is_sending:
                poller.local = None
                poller.wake.clear()
                try:
                    await retrying(partial(self._step, poller))
                except KVError as error:
                    for group in list(self._feed.overlapping(poller.start, poller.end)):
                        finish(self._feed.report_progress([group]))
                        for watcher in list(group.watchers):
                            watcher.close(error)
                if poller.merged:
                    return
                await (asyncio.sleep(0) if poller.local is None else poller.wake.wait())
            self._feed.forget(poller.start, poller.end)
        finally:
            del self._by_start[poller.start]

    def _is_needed(self, poller: _Poller) -> bool:
        group = poller.needed_by
        if group is None or not group.watchers or not overlap(group.start, group.end, poller.start, poller.end):
            poller.needed_by = next(self._feed.overlapping(poller.start, poller.end), None)
        return poller.needed_by is not None

    def _is_behind(self, poller: _Poller, revision: int) -> bool:
        reached = lowest(self._feed.frontier, poller.start, poller.end)
        return reached is not None and reached < revision

    async def _step(self, poller: _Poller) -> None:
        feed, source = self._feed, self._source
        route = source.route(poller.start)
        if route.start != poller.start:
            self.follow(route.start, poller.end)
            poller.merged = True
            return
        if _ends_before(route.end, poller.end):
            self.follow(route.end, poller.end)
        poller.end = route.end
        if any(revision == UNLISTED for _, _, revision in feed.frontier.within(route.start, route.end)):
            feed.begin(route.start, route.end, await source.revision(route))
        state = source.tail.observe(route.id)
        feed.publish(source.recent(feed.frontier, route.start, route.end))
        feed.flush()
        if state is None or state.revision < poller.revision or self._is_behind(poller, state.revision):
            await self._poll(poller, route)
        else:
            poller.revision = await source.revision(route, POLL_MS)
            poller.local, poller.version, poller.checked_at = state, route.version, self._loop.time()

    async def _poll(self, poller: _Poller, route: Route) -> None:
        feed, source = self._feed, self._source
        before = part_of(feed.frontier, route.start, route.end)
        try:
            deltas = await source.changes(route, before, previous=True, wait_ms=POLL_MS)
            if source.is_etcd():
                deltas, part = whole_revisions(deltas, route.end)
                if part is not None and not deltas:
                    first = part.changes[0].key if part.changes else part.end
                    feed.pass_over(first, await self._unchanged_from(route, part), part.upto)
        except Compacted:
            revision = await source.revision(route)
            feed.flush()
            if before.pieces() != part_of(feed.frontier, route.start, route.end).pieces():
                return
            state = source.tail.state_of(route.id)
            if state is not None and not self._is_behind(poller, state.revision):
                raise Unavailable("its replica here is behind") from None  # and may yet apply the missing changes
            feed.skip(route.start, route.end, revision)
            return
        for delta in deltas:
            # A reply omits what the position included, so it is complete only after the highest revision there.
            pieces = list(before.within(delta.start, delta.end))
            after = max([delta.after, *(revision for _, _, revision in pieces)])
            if after < delta.upto and all(revision != UNLISTED for _, _, revision in pieces):
                changes = [one for one in delta.changes if one.revision > after]
                complete = Delta(delta.start, delta.end, after, delta.upto, changes)
                source.tail.recent.add(source.keyspace, complete, self._loop.time())
        if not any(
            reached == UNLISTED or revision < reached
            for start, end, reached in before.within(b"", b"")
            for _, _, revision in feed.frontier.within(start, end)
        ):  # otherwise a part of the range was restarted during the poll, and may need what the reply omits
            feed.publish(deltas)

    async def _unchanged_from(self, route: Route, part: Delta) -> bytes:
        """The lowest start of a watched range from which the part's revision changed no key, or b"" if none."""
        starts = sorted({group.start for group in self._feed.overlapping(part.end, b"") if group.start >= part.end})
        low, high = 0, len(starts)
        while low < high:
            middle = (low + high) // 2
            rest, *_ = await self._source.changes(route, Position([(starts[middle], part.after)], b""), previous=False)
            if rest.end or any(one.revision == part.upto for one in rest.changes):
                low = middle + 1
            else:
                high = middle
        return starts[low] if low < len(starts) else b""


def _ends_before(end: bytes, other: bytes) -> bool:
    return bool(end) and (not other or end < other)
