"""Read-only views of one moment of a key range.

Invariant: a read returns the data of that moment or raises. Renewal only keeps the data available.
"""

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from operator import index
from typing import Any, Self, TypedDict, Unpack

from msgspec.structs import replace

from kvstore.base.errors import Invalid, KVError, Retry
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import SCAN_BYTES_MAX, SCAN_KEYS_MAX
from kvstore.base.resume_token import encode_token
from kvstore.client.answers import unexpected
from kvstore.client.dispatch.pending import ScanSpan
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.features.folders import ChildOptions, plan
from kvstore.client.features.history import read_at
from kvstore.client.features.walks import Reader
from kvstore.client.keys import Key, checked_key, range_after, range_of
from kvstore.client.lease_calls import remaining_ms
from kvstore.operations import Found, Item, Page, Scan
from kvstore.operations.folders import Child, Listing
from kvstore.operations.past import ScanPast
from kvstore.operations.snapshots import (
    SNAPSHOT_TTL_MS,
    KeepHistory,
    PageAt,
    RenewSnapshot,
    ScanAt,
    SnapshotTaken,
    SnapshotToken,
    TakeSnapshot,
    check_snapshot_operation,
)
from kvstore.wire.stream import LINEARIZABLE

RENEW_SECONDS = SNAPSHOT_TTL_MS / 6_000
RELEASE_SECONDS = 1.0


class RangeOptions(TypedDict, total=False):
    prefix: Key | None
    start: Key | None
    end: Key | None
    timeout: float | None


class ScanOptions(RangeOptions, total=False):
    after: Key | None
    limit: int | None
    reverse: bool
    keys_only: bool
    page_keys: int
    page_bytes: int


class HistoryPin:
    """Keeps a range's history from expiring. Taken on entry, renewed in the background and released on exit."""

    _TAKE: type[TakeSnapshot] = KeepHistory

    def __init__(self, owner: object, submitter: Submitter, start: bytes, end: bytes, timeout: float | None) -> None:
        self._owner = owner  # a client that is garbage collected closes
        self._submitter = submitter
        self._request = self._TAKE(0, start, end, SNAPSHOT_TTL_MS)
        check_snapshot_operation(self._request)
        self._timeout = timeout
        self._token: SnapshotToken | None = None
        self._renewing: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        if self._renewing is not None:
            raise RuntimeError("a snapshot can be entered only once")
        taken = await _send(self._submitter, self._request, self._timeout)
        if type(taken) is not SnapshotTaken:
            raise unexpected(taken)
        self._token = SnapshotToken.decode(taken.token)
        renewals = _renew(weakref.ref(self), self._submitter, self._renewal(SNAPSHOT_TTL_MS))
        self._renewing = self._submitter.runtime.spawn(renewals)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._token is not None and self._renewing is not None:
            release, self._token = self._renewal(0), None
            self._renewing.cancel()
            with suppress(KVError, RuntimeError):  # it expires anyway; RuntimeError: the client is closed
                await _send(self._submitter, release, RELEASE_SECONDS)

    def _opened(self) -> SnapshotToken:
        if self._token is None:
            raise RuntimeError("the snapshot is not open: use it inside its `with` block")
        return self._token

    def _renewal(self, ttl_ms: int) -> RenewSnapshot:
        return RenewSnapshot(0, self._request.start, self._request.end, ttl_ms, self._opened().encode())


class Snapshot(HistoryPin):
    """Taken on entry, renewed in the background and released on exit. The methods work like those of `Client`.

    Omitted range bounds are the snapshot's own. Reads raise Invalid outside its range, and Compacted once it is lost.
    """

    _TAKE = TakeSnapshot

    @property
    def token(self) -> str:
        """Names this snapshot in the REST API."""
        return self._opened().encode()

    @property
    def resume_token(self) -> str:
        """For a watch of the same range that delivers every change after this snapshot."""
        return encode_token(self._opened().origin, self._opened().position)

    async def get(self, key: Key, *, timeout: float | None = None) -> bytes | None:
        record = await self.get_record(key, timeout=timeout)
        return None if record is None else record.value

    async def get_record(self, key: Key, *, timeout: float | None = None) -> Found | None:
        key = checked_key(key)
        return await read_at(self._submitter, key, self._opened().revision_of(key), None, timeout)

    def _pages(self, *, lifetimes: bool = False, **options: Unpack[ScanOptions]) -> Pages:
        return Pages(self._submitter, self._opened, lifetimes=lifetimes, **options)

    async def scan(self, **options: Unpack[ScanOptions]) -> AsyncIterator[Item]:
        pages = self._pages(**options)
        while pages.more:
            for item in (await pages.read()).items:
                yield item

    async def scan_ttls(self, **options: Unpack[ScanOptions]) -> AsyncIterator[tuple[Item, float | None]]:
        """Like `scan`, with the seconds that each key's TTL or lease has left, or None."""
        pages = self._pages(lifetimes=True, **options)
        while pages.more:
            for pair in await pages.read_timed():
                yield pair

    def children(
        self,
        prefix: Key = b"",
        *,
        keys_only: bool = False,
        timeout: float | None = None,
        **options: Unpack[ChildOptions],
    ) -> AsyncIterator[Child]:
        return aiter(self._child_reader(prefix, keys_only, timeout, options))

    def _child_reader(
        self, prefix: Key, keys_only: bool, timeout: float | None, options: ChildOptions
    ) -> Reader[Child]:
        level, bounds, limit = plan(prefix, **options)
        own = self._opened().bounds(*range_of(prefix, None, None))
        read = partial(page_at, self._submitter, self._opened, keys_only=keys_only, timeout=timeout)
        return Reader(Listing(level, bounds and overlap(*bounds, *own), limit), read)

    async def count(self, **options: Unpack[RangeOptions]) -> int:
        pages, total = self._pages(keys_only=True, **options), 0
        while pages.more:
            total += len((await pages.read()).items)
        return total


class SyncHistoryPin:
    """The blocking form of `HistoryPin`."""

    def __init__(self, snapshot: HistoryPin, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self._snapshot = snapshot
        self._wait = wait

    def __enter__(self) -> Self:
        self._wait(self._snapshot.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(RuntimeError):  # the client is closed
            self._wait(self._snapshot.__aexit__())


class SyncSnapshot(SyncHistoryPin):
    """The blocking form of `Snapshot`."""

    _snapshot: Snapshot

    @property
    def token(self) -> str:
        return self._snapshot.token

    @property
    def resume_token(self) -> str:
        return self._snapshot.resume_token

    def get(self, key: Key, *, timeout: float | None = None) -> bytes | None:
        record = self.get_record(key, timeout=timeout)
        return None if record is None else record.value

    def get_record(self, key: Key, *, timeout: float | None = None) -> Found | None:
        record: Found | None = self._wait(self._snapshot.get_record(key, timeout=timeout))
        return record

    def scan(self, **options: Unpack[ScanOptions]) -> Iterator[Item]:
        pages = self._snapshot._pages(**options)
        while pages.more:
            yield from self._wait(pages.read()).items

    def scan_ttls(self, **options: Unpack[ScanOptions]) -> Iterator[tuple[Item, float | None]]:
        pages = self._snapshot._pages(lifetimes=True, **options)
        while pages.more:
            yield from self._wait(pages.read_timed())

    def children(
        self,
        prefix: Key = b"",
        *,
        keys_only: bool = False,
        timeout: float | None = None,
        **options: Unpack[ChildOptions],
    ) -> Iterator[Child]:
        return self._snapshot._child_reader(prefix, keys_only, timeout, options).blocking(self._wait)

    def count(self, **options: Unpack[RangeOptions]) -> int:
        return int(self._wait(self._snapshot.count(**options)))


class Pages:
    """The progress of one scan at a position. With `time_ms`, that is the position of a past time."""

    def __init__(
        self,
        submitter: Submitter,
        token: Callable[[], SnapshotToken],
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        after: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        lifetimes: bool = False,
        time_ms: int | None = None,
        page_keys: int = SCAN_KEYS_MAX,
        page_bytes: int = SCAN_BYTES_MAX,
        timeout: float | None = None,
    ) -> None:
        if not 0 < index(page_keys) <= SCAN_KEYS_MAX or not 0 < index(page_bytes) <= SCAN_BYTES_MAX:
            raise Invalid(f"a page must have 1 to {SCAN_KEYS_MAX} keys and 1 to {SCAN_BYTES_MAX} bytes")
        self._submitter, self._token = submitter, token
        bounds = token().bounds(*range_of(prefix, start, end))
        rest, self._hidden = range_after(bounds, after, reverse=reverse)
        start, end = rest or bounds
        fields = 0, start, end, page_keys, page_bytes, bool(reverse), 0, bool(keys_only), lifetimes
        self._rest = ScanAt(*fields) if time_ms is None else ScanPast(*fields, time_ms)
        self._left = 1 << 63 if limit is None else index(limit)
        self._timeout = timeout
        self.more = rest is not None and self._left > 0 and (not end or start < end)

    async def read(self) -> PageAt:
        rest, submitter = self._rest, self._submitter
        start, end, revision = self._token().first_part(rest.start, rest.end, reverse=rest.reverse)
        span = ScanSpan(start, end, reverse=rest.reverse)
        deadline = submitter.deadline(self._timeout)
        page = None
        while page is None:  # a shard reads only part of its history per request
            scan = replace(rest, limit=min(rest.limit, self._left + bool(self._hidden)), revision=revision)
            page = await submitter.submit(scan, start, LINEARIZABLE, span, deadline - submitter.loop.time())
        if type(page) is not PageAt or (unread := span.rest(page.cursor)) == (start, end):
            raise unexpected(page)
        if self._hidden:
            first, self._hidden = int(bool(page.items) and page.items[0].key == self._hidden), b""
            kept = slice(first, first + self._left)
            page = replace(page, items=page.items[kept], lifetimes=page.lifetimes[kept])
        self._left -= len(page.items)
        self.more = self._left > 0 and (unread is not None or (start, end) != (rest.start, rest.end))
        if rest.reverse:
            rest.end = unread[1] if unread else start
        else:
            rest.start = unread[0] if unread else end
        return page

    async def read_timed(self) -> list[tuple[Item, float | None]]:
        page = await self.read()
        left_ms = await remaining_ms(self._submitter, page.lifetimes, self._timeout)
        return [(item, ms / 1_000 or None) for item, ms in zip(page.items, left_ms, strict=True)]


async def page_at(
    submitter: Submitter,
    token: Callable[[], SnapshotToken],
    scan: Scan,
    *,
    keys_only: bool,
    timeout: float | None,
    time_ms: int | None = None,
) -> Page:
    """One page at a position, with a cursor that continues into the next shard."""
    pages = Pages(
        submitter, token, start=scan.start, end=scan.end, reverse=scan.reverse, keys_only=keys_only, time_ms=time_ms,
        page_keys=scan.limit, page_bytes=scan.bytes_max, timeout=timeout,
    )  # fmt: skip
    page = await pages.read()
    rest = pages._rest
    return Page(page.items, (rest.end if scan.reverse else rest.start) if pages.more else None, page.revision)


async def _send(submitter: Submitter, operation: TakeSnapshot | RenewSnapshot, timeout: float | None) -> Any:
    return await submitter.submit(operation, operation.start, LINEARIZABLE, None, timeout)


async def _renew(snapshot: weakref.ref[HistoryPin], submitter: Submitter, renewal: RenewSnapshot) -> None:
    while True:
        await asyncio.sleep(RENEW_SECONDS)
        if snapshot() is None or submitter.dispatcher.closed:
            return
        try:
            await _send(submitter, renewal, RENEW_SECONDS)
        except KVError as error:
            if error.info.retry == Retry.NEVER:
                return
