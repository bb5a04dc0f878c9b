"""Scans, counts and listings that show one moment.

The first request is a plain scan, and if it completes the call, nothing else is sent. Otherwise a node finds a moment
for the whole range, and the other pages are read from history. So is the first again, if it is of another revision.

Invariant: nothing is returned before the moment is fixed.
Invariant: only a pin that yields keeps the history, so a scan makes no write wait or fail. The exception is a cluster
           that still has a node of 0.6, where a scan takes a snapshot.
"""

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from copy import copy
from functools import partial

from kvstore.base.errors import Compacted, Invalid, KVError
from kvstore.base.limits import SCAN_BYTES_MAX, SCAN_KEYS_MAX
from kvstore.base.position import Position
from kvstore.client.answers import unexpected
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.features import ranges
from kvstore.client.features.walks import KeyWalk, Reader, ReadPage, Walk
from kvstore.client.snapshot import HistoryPin, Snapshot, page_at
from kvstore.operations import Count, Counted, Item, Page, Scan
from kvstore.operations.snapshots import MomentTaken, SnapshotToken, TakeMoment
from kvstore.wire.stream import LINEARIZABLE

PIN_AFTER_SECONDS = 5.0  # most scans end sooner, and need no pin
LATE_PINS_MAX = 16  # per client, which leaves most of its caller's share to explicit snapshots
MOMENT_LOST = (
    "the scan's moment has left the history, because of many writes, a restore or a full disk: "
    "begin again, or turn `consistent` off"
)

_late_pins: weakref.WeakKeyDictionary[Submitter, asyncio.Semaphore] = weakref.WeakKeyDictionary()


class Moment:
    """One moment of the range of a first scan. Call `fix`, then `read` any part of the range, and then `close`."""

    def __init__(self, submitter: Submitter, first: Scan, timeout: float | None) -> None:
        self._submitter = submitter
        self._first = first
        self._timeout = timeout
        self._pin: HistoryPin | None = None
        self._keeping: asyncio.Task[None] | None = None
        self._position = Position((), b"")

    async def fix(self, page: Page | Counted) -> bool:
        """Returns whether the first scan's result, which has a cursor, is of this moment."""
        assert page.cursor is not None
        await self.begin(page.revision)
        read = (page.cursor, self._first.end) if self._first.reverse else (self._first.start, page.cursor)
        return all(revision == page.revision for _, _, revision in self._position.within(*read))

    async def begin(self, preferred: int | None = None) -> None:
        """In place of `fix`, if nothing has been read."""
        start, end = self._first.start, self._first.end
        try:
            taken = await self._take(preferred)
        except Invalid:  # the cluster version is below 0.7.0
            self._pin = await Snapshot(self._submitter, self._submitter, start, end, self._timeout).__aenter__()
            self._position = SnapshotToken.decode(self._pin.token).position
        else:
            if taken.lasts:
                self._keeping = self._submitter.runtime.spawn(self._pin_later())
            else:
                self._pin = await self._new_pin().__aenter__()
                taken = await self._take(None)
            self._position = Position(taken.pieces, end)

    async def _take(self, preferred: int | None) -> MomentTaken:
        request = TakeMoment(0, self._first.start, self._first.end, 0, preferred)
        taken = await self._submitter.submit(request, request.start, LINEARIZABLE, None, self._timeout)
        if type(taken) is not MomentTaken:
            raise unexpected(taken)
        return taken

    def _new_pin(self) -> HistoryPin:
        return HistoryPin(self._submitter, self._submitter, self._first.start, self._first.end, self._timeout)

    async def _pin_later(self) -> None:
        """Until it succeeds, the scan relies on the keyspace's ordinary history."""
        await asyncio.sleep(PIN_AFTER_SECONDS)
        async with _late_pins.setdefault(self._submitter, asyncio.Semaphore(LATE_PINS_MAX)):
            while not self._submitter.dispatcher.closed:
                with suppress(KVError):
                    self._pin = await self._new_pin().__aenter__()
                    await self._submitter.loop.create_future()  # `close` cancels it
                await asyncio.sleep(PIN_AFTER_SECONDS)

    async def read(self, scan: Scan, *, keys_only: bool) -> Page:
        token = SnapshotToken(b"", b"", self._position)
        try:
            return await page_at(self._submitter, lambda: token, scan, keys_only=keys_only, timeout=self._timeout)
        except Compacted as error:
            raise Compacted(MOMENT_LOST) from error

    def scan(self, start: bytes, end: bytes, *, limit: int | None = None) -> Reader[Item]:
        walk = KeyWalk(
            (start, end), after=None, limit=limit, reverse=False, page_keys=SCAN_KEYS_MAX, page_bytes=SCAN_BYTES_MAX
        )
        return Reader(walk, partial(self.read, keys_only=False))

    async def count(self, start: bytes, end: bytes) -> int:
        cursor: bytes | None = start
        total = 0
        while cursor is not None:
            page = await self.read(Scan(0, cursor, end), keys_only=True)
            total, cursor = total + len(page.items), page.cursor
        return total

    async def close(self) -> None:
        keeping, pin, self._keeping, self._pin = self._keeping, self._pin, None, None
        if keeping is not None:
            keeping.cancel()
        if pin is not None:
            await pin.__aexit__()

    def close_soon(self) -> None:
        """From any thread."""
        if self._keeping is not None or self._pin is not None:
            runtime = self._submitter.runtime
            runtime.post(lambda: self._submitter.dispatcher.closed or runtime.spawn(self.close()))


class MomentReader[T](Reader[T]):
    """A walk whose results are all of one moment. `read_page` is a linearizable scan of the present."""

    def __init__(
        self,
        walk: Walk[T],
        read_page: ReadPage,
        opened: Callable[[], Submitter],
        keys_only: bool,
        timeout: float | None,
    ) -> None:
        super().__init__(walk, read_page)
        self._opened = opened
        self._keys_only = keys_only
        self._timeout = timeout
        self._moment: Moment | None = None

    async def _read(self) -> list[T]:
        if self._moment is None:
            page = await self._read_page(self._walk.request())
            if page.cursor is None:
                return self._walk.take(page)
            ahead = copy(self._walk)
            found = ahead.take(page)
            if ahead.more:
                self._moment = Moment(self._opened(), self._walk.request(), self._timeout)
                if not await self._moment.fix(page):
                    return []
            self._walk = ahead
            return found
        found = self._walk.take(await self._moment.read(self._walk.request(), keys_only=self._keys_only))
        if not self._walk.more:
            await self._moment.close()
        return found

    def _end(self) -> None:
        if self._moment is not None:
            self._moment.close_soon()


async def count(submitter: Submitter, start: bytes, end: bytes, timeout: float | None) -> int:
    first: Counted = await ranges.step(submitter, Count(0, start, end), LINEARIZABLE, timeout)
    if first.cursor is None:
        return first.count
    async with _closing(Moment(submitter, Scan(0, start, end), timeout)) as moment:
        counted, rest = (first.count, first.cursor) if await moment.fix(first) else (0, start)
        return counted + await moment.count(rest, end)


@asynccontextmanager
async def one_moment(submitter: Submitter, start: bytes, end: bytes) -> AsyncIterator[Moment]:
    async with _closing(Moment(submitter, Scan(0, start, end), None)) as moment:
        await moment.begin()
        yield moment


@asynccontextmanager
async def _closing(moment: Moment) -> AsyncIterator[Moment]:
    try:
        yield moment
        await moment.close()
    finally:
        moment.close_soon()
