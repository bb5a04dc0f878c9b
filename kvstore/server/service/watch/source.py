"""Reads one keyspace's revisions, changes and keys from the leaders of its shards.

The reads are the node's own: callers check access. All raise KVError, and StaleRoute if the shard's range has changed.
"""

from collections.abc import Callable

import msgspec

from kvstore.base.errors import Code, Compacted, StaleRoute, TooLarge, error_type
from kvstore.base.limits import KEY_BYTES_MAX
from kvstore.base.position import UNLISTED, Position
from kvstore.base.shards import Route
from kvstore.operations import Change, ChangePage, Delta, Failure, Found, Page, ReadChanges, Result, Scan, encode
from kvstore.server.resources.long_work import Slices
from kvstore.server.router.router import ShardRouter
from kvstore.server.service.watch.deltas import between
from kvstore.server.service.watch.tail import Tail
from kvstore.server.state.reads import next_key
from kvstore.wire.stream import LINEARIZABLE, Poll, Read

ATTEMPT_MS = 1_500


class Source:
    def __init__(self, keyspace: int, router: ShardRouter, tail: Tail, is_etcd: Callable[[], bool]) -> None:
        self.keyspace = keyspace
        self.is_etcd = is_etcd
        self.tail = tail
        self._router = router
        self._attempt_ms = int(ATTEMPT_MS * router.environment.config.timeout_scale)

    def slices(self) -> Slices:
        return self._router.environment.long_work.slices(self.keyspace)

    def route(self, key: bytes) -> Route:
        route = self._router.find(self.keyspace, key)
        if route is None:
            raise StaleRoute("this node has no route for the key yet")
        return route

    def recent(self, position: Position, start: bytes, end: bytes) -> list[Delta]:
        return self.tail.recent.after(self.keyspace, position, start, end)

    async def revision(self, route: Route, max_staleness_ms: int = LINEARIZABLE) -> int:
        """The shard's revision. Its leader and the local replica keep the changes that follow in memory."""
        self.tail.observe(route.id)
        operation = ReadChanges(0, route.start, [(route.start, UNLISTED)], route.end)
        return (await self._poll(route, operation, max_staleness_ms, 0)).revision

    async def changes(self, route: Route, position: Position, *, previous: bool, wait_ms: int = 0) -> list[Delta]:
        """The shard's next changes after the position. Those from before a split include the other half's."""
        if found := self.recent(position, route.start, route.end):
            return found
        operation = ReadChanges(0, route.start, position.pieces(), position.end, previous)
        try:
            return (await self._poll(route, operation, wait_ms or LINEARIZABLE, wait_ms)).deltas
        except Compacted:
            if found := self.recent(position, route.start, route.end):  # applied here during the read
                return found
            raise

    async def listing(self, start: bytes, end: bytes) -> Delta:
        """The first page of the range's current keys."""
        route = self.route(start)
        end = min(end or route.end, route.end or end)
        try:
            page = await self._scan(route, start, end)
        except TooLarge:  # the keyspace has no long keys, but the bound after a longest key has one byte more
            wider = end if len(end) <= KEY_BYTES_MAX else next_key(end[:KEY_BYTES_MAX]) or b""
            page = await self._scan(route, start[:KEY_BYTES_MAX], wider)
        changes = [
            Change(
                one.key, one.mod_revision, Found(one.value, one.mod_revision, one.create_revision, one.version), None
            )
            for one in page.items
        ]
        if page.cursor is not None:
            end = min(page.cursor, end or page.cursor)
        return Delta(start, end, UNLISTED, page.revision, between(changes, start, end))

    async def check_length(self, key: bytes) -> None:
        """Raises TooLarge if the keyspace does not allow the key. Only its shard is sure to know."""
        await self._scan(self.route(key), key, key)

    async def _scan(self, route: Route, start: bytes, end: bytes) -> Page:
        scan = Scan(0, start, end)
        page = await self._ask(route, scan, Read(0, 0, 0, self._attempt_ms, LINEARIZABLE, msgspec.Raw(encode([scan]))))
        assert isinstance(page, Page)
        return page

    async def _poll(self, route: Route, operation: ReadChanges, max_staleness_ms: int, wait_ms: int) -> ChangePage:
        encoded = msgspec.Raw(encode([operation]))
        frame = Poll(0, 0, 0, self._attempt_ms + wait_ms, max_staleness_ms, encoded, wait_ms=wait_ms)
        page = await self._ask(route, operation, frame)
        assert isinstance(page, ChangePage)
        return page

    async def _ask(self, route: Route, operation: ReadChanges | Scan, frame: Read) -> Result:
        if self.route(route.start).version != route.version:
            raise StaleRoute
        result = (await self._router.send(self.keyspace, operation, frame)).results[0]
        if isinstance(result, Failure):
            raise error_type(Code(result.code))(result.message)
        return result
