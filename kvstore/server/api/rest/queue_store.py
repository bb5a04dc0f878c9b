"""Implements `queues.store.Store` for one request, with its caller's grants. The timeout applies to each step.

Invariant: a keyed request numbers its transactions from 1, in its key's session. A retry makes the same sequence of
           calls, gets their stored results, and continues after them, so at most one commits.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, closing, suppress
from copy import copy
from functools import partial
from math import inf
from typing import cast

import msgspec

from kvstore.base.errors import KVError, Locked, RateLimited, Timeout, UpgradePending
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import DEADLINE_MS_MAX, LOCK_WAIT_MIXED_MS, SCAN_KEYS_MAX
from kvstore.base.position import Position
from kvstore.base.versions import Feature
from kvstore.operations import Condition, Found, Get, Item, Page, Put, ReadOperation, Result, Txn, TxnDone, TxnOperation
from kvstore.operations.snapshots import (
    SNAPSHOT_TTL_MS,
    KeepHistory,
    MomentTaken,
    RenewSnapshot,
    SnapshotTaken,
    SnapshotToken,
    TakeMoment,
)
from kvstore.queues.head import RETRY_SECONDS, TRANSIENT
from kvstore.server.api.rest.arguments import Session
from kvstore.server.api.rest.call import single
from kvstore.server.api.rest.cursors import Span
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.api.rest.run_store import RunStore
from kvstore.server.service.protocol import DataService, EventSource
from kvstore.wire.events import Event


class _Key:
    """An idempotency key's session, the request that it stands for, and the number of its next transaction."""

    def __init__(self, session: Session, request: object) -> None:
        self.session = session
        self.request = Put(0, b"", msgspec.msgpack.encode(request))
        self.seq = session.seq


class _Step(RunStore):
    key: _Key | None = None

    async def _execute(self, txn: Txn) -> TxnDone:
        if self.key is None or not txn.then:  # a full store's check of the conditions changes nothing
            return await super()._execute(txn)
        session, txn.seq = self.key.session, self.key.seq
        results = await self._service.execute(
            self._keyspace, [txn], timeout_ms=self._left_ms(), session=session.id, low=session.low,
            issued_at=session.issued_at, request=self.key.request,
        )  # fmt: skip
        done = single(results)
        assert isinstance(done, TxnDone), f"a transaction returned {type(done).__name__}"
        self.key.seq += 1
        return done


class QueueStore:
    """`service` must already act for the caller."""

    random = secrets.SystemRandom()

    def __init__(self, service: DataService, ranges: RangeEndpoint, keyspace: str, timeout_ms: int) -> None:
        self.service = service
        self.keyspace = keyspace
        self.timeout_ms = timeout_ms
        self.has_written = False
        self._ranges = ranges
        self._has_begun = False
        self._deadline = inf
        self._key: _Key | None = None

    def keyed(self, session: Session, request: object) -> QueueStore:
        """A store whose writes happen once for the session, if there is one. `request` holds its arguments."""
        store = copy(self)
        store._key = _Key(session, request) if session.id else None
        return store

    def start_deadline(self) -> None:
        """From now on, the timeout applies to all steps together."""
        self._deadline = asyncio.get_running_loop().time() + self.timeout_ms / 1_000

    async def recall(self, anchor: bytes) -> Result:
        """What the shard of `anchor` has stored for the next transaction of a keyed store, or None."""
        if (key := self._key) is None:
            return None
        recall = partial(self.service.recall, self.keyspace, key.seq, anchor, session=key.session.id)
        return await self._in_turn(lambda left_ms: recall(timeout_ms=left_ms, request=key.request))

    def pass_over(self) -> None:
        """Continue after the transaction that was recalled."""
        assert self._key is not None
        self._key.seq += 1

    def time(self) -> float:
        return self.service.stamp_ms() / 1_000

    async def get(self, key: bytes, /) -> bytes | None:
        found = await self._in_turn(lambda left_ms: self._step(left_ms).get_record(key))
        return None if found is None else found.value

    async def get_records(self, keys: list[bytes]) -> list[Found | None]:
        """The keys must be of one key group, which no shard boundary divides. It waits for locks until the deadline."""
        query = partial(self.service.query, self.keyspace, [Get(0, key) for key in keys])
        while True:
            results, _, _ = await self._in_turn(lambda left_ms: query(timeout_ms=left_ms))
            with suppress(Locked):  # the router repeats a read only if all its keys are locked
                return [cast(Found | None, single([one])) for one in results]
            await asyncio.sleep(LOCK_WAIT_MIXED_MS / 1_000)

    async def scan_page(
        self,
        *,
        start: bytes,
        end: bytes,
        limit: int,
        max_staleness: float | None = None,
        moment: Position | None = None,
        keys_only: bool = False,
    ) -> Page:
        """Never stale."""
        await asyncio.sleep(0)  # a local read may finish without yielding
        read = partial(
            self._ranges.read_page, self.service, self.keyspace, Span(start=start, end=end), limit=limit, reverse=False,
            keys_only=keys_only, snapshot=None if moment is None else SnapshotToken(b"", b"", moment),
        )  # fmt: skip
        return await self._in_turn(lambda left_ms: read(timeout_ms=left_ms))

    async def txn(
        self,
        conditions: Iterable[Condition],
        then: Iterable[TxnOperation],
        otherwise: Iterable[TxnOperation] = (),
        /,
        *,
        timeout: float | None = None,
    ) -> TxnDone:
        """With an infinite timeout, it must be safe to repeat, and is repeated until the longest deadline."""
        parts, now = (list(conditions), list(then), list(otherwise)), asyncio.get_running_loop().time
        repeats_until = now() + DEADLINE_MS_MAX / 1_000 if timeout == inf else 0
        while True:
            try:
                done = await self._in_turn(lambda left_ms: self._step(left_ms).txn(*parts))
            except TRANSIENT as error:
                if now() >= repeats_until:
                    if error.definite or isinstance(error, Timeout):
                        raise
                    raise Timeout(error.message) from error
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self.has_written |= done.failed is None
                return done

    @asynccontextmanager
    async def watch(self, *, prefix: bytes, timeout: float | None = None) -> AsyncIterator[_Events]:
        source = await self.service.watch(self.keyspace, prefix, prefix_end(prefix), timeout_ms=self.timeout_ms)
        with closing(source):
            yield _Events(source)

    @asynccontextmanager
    async def _one_moment(self, start: bytes, end: bytes) -> AsyncIterator[_Moment]:
        if not self.service.allows(Feature.ONE_MOMENT):
            raise UpgradePending("counting a queue's messages over HTTP needs cluster version 0.7.0")
        take, pin = TakeMoment(0, start, end, 0), None
        try:
            if isinstance(taken := await self._read(take), MomentTaken) and not taken.lasts:
                pin = await self._read(KeepHistory(0, start, end, SNAPSHOT_TTL_MS))
                taken = await self._read(take)
            assert isinstance(taken, MomentTaken), f"taking a moment returned {type(taken).__name__}"
            yield _Moment(self, Position(taken.pieces, end))
        finally:
            if isinstance(pin, SnapshotTaken):
                with suppress(KVError):  # it expires anyway
                    await self._read(RenewSnapshot(0, start, end, 0, pin.token))

    async def _read(self, operation: ReadOperation) -> Result:
        query = partial(self.service.query, self.keyspace, [operation])
        return single((await self._in_turn(lambda left_ms: query(timeout_ms=left_ms)))[0])

    def _step(self, timeout_ms: int) -> _Step:
        step = _Step(self.service, self._ranges, self.keyspace, timeout_ms)
        step.key = self._key
        return step

    async def _in_turn[T](self, step: Callable[[int], Awaitable[T]]) -> T:
        """The rate limit refuses only a request's first step. Later ones wait, or a long request could never end."""
        left_ms = int(min(self.timeout_ms, (self._deadline - asyncio.get_running_loop().time()) * 1_000))
        if left_ms < 1:
            raise Timeout("the request did not finish in time; raise timeout_ms", definite=True)
        while True:
            try:
                result = await step(left_ms)
            except RateLimited as error:
                left_ms -= (pause_ms := max(error.retry_after_ms, 1))
                if not self._has_begun or left_ms < 1:
                    raise
                await asyncio.sleep(pause_ms / 1_000)
            else:
                self._has_begun = True
                return result


class _Events:
    def __init__(self, source: EventSource) -> None:
        self._source = source
        self._arrived: deque[Event] = deque()

    async def next(self, timeout: float | None = None) -> Event | None:
        if not self._arrived:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if timeout == inf else timeout):
                    self._arrived += await self._source.next()
        return self._arrived.popleft() if self._arrived else None


class _Moment:
    def __init__(self, store: QueueStore, position: Position) -> None:
        self._read = partial(store.scan_page, moment=position)

    async def scan(self, start: bytes, end: bytes, *, limit: int | None = None) -> AsyncIterator[Item]:
        async for page in self._pages(start, end, inf if limit is None else limit, keys_only=False):
            for item in page.items:
                yield item

    async def count(self, start: bytes, end: bytes) -> int:
        return sum([len(page.items) async for page in self._pages(start, end, inf, keys_only=True)])

    async def _pages(self, start: bytes, end: bytes, left: float, *, keys_only: bool) -> AsyncIterator[Page]:
        cursor: bytes | None = start
        while cursor is not None and left > 0:
            page = await self._read(start=cursor, end=end, limit=int(min(left, SCAN_KEYS_MAX)), keys_only=keys_only)
            cursor, left = page.cursor, left - len(page.items)
            yield page
