"""GET and DELETE of /v1/kv/{keyspace}, and GET of /v1/history/{keyspace}: pages of a range or prefix.

Invariant: deleting takes an explicit range, prefix or all=true: a forgotten key must not empty a keyspace.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import blake2b
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from kvstore.base.errors import Invalid, KVError, Overloaded, Retry, SessionExpired, StaleRoute, Timeout
from kvstore.base.limits import Limits
from kvstore.base.shards import Route
from kvstore.base.times import format_ms
from kvstore.base.versions import Feature
from kvstore.operations import Count, Counted, DeletePage, DeleteRange, Item, Page, RangeDeleted, Scan, ScanKeys
from kvstore.operations.folders import Child, Folder, Level, Listing
from kvstore.operations.past import RangeHistory, ResolveTime, ScanPast
from kvstore.operations.past_reads import list_changes
from kvstore.operations.snapshots import MomentTaken, ScanAt, SnapshotToken, TakeMoment
from kvstore.server.api.http.encoding import Format, bytes_field, document, format_of, item_json, item_msgpack
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.arguments import (
    Session,
    decode_name,
    flag_in,
    integer_in,
    query_of,
    segment_of,
    session_of,
    staleness_of,
    timeout_of,
)
from kvstore.server.api.rest.call import single
from kvstore.server.api.rest.conditions import refuse_conditions
from kvstore.server.api.rest.cursors import Span, encode_cursor, piece_of, rest_of, span_of
from kvstore.server.api.rest.moments import ListingMoment, Read
from kvstore.server.api.rest.past import change_document, encode_mark, marks_in, time_in
from kvstore.server.api.rest.snapshots import snapshot_in
from kvstore.server.api.rest.txn_document import check_named_range
from kvstore.server.resources.long_work import Slices
from kvstore.server.service.protocol import DataService
from kvstore.wire.stream import LINEARIZABLE

RANGE_PARAMETERS = frozenset({"prefix", "start", "end", "limit", "cursor", "timeout_ms"})
SCAN_PARAMETERS = RANGE_PARAMETERS | {
    "reverse", "keys_only", "count", "delimiter", "snapshot", "at", "consistency", "max_staleness_ms",
    "consistent",
}  # fmt: skip
DELETE_PARAMETERS = RANGE_PARAMETERS | {"all"}

FIRST_KEY = b"\0"  # the smallest key; unlike b"", it can be encoded in a cursor
LISTING_SCANS_MAX = 128  # per page of a listing with a delimiter; a large folder takes one
_REPLANS_MAX = 3  # retries of a page after a concurrent split or merge
_REPLAN_SECONDS = 0.02  # time for the new routes to arrive

_Read = tuple[Page | Counted | list[Child], Span | None, int, int]
"""(page, what is left, applied index, age in ms)."""


class RangeEndpoint:
    """Paged scans and range deletes."""

    def __init__(self, service: DataService, *, limits: Limits, cluster_id: str) -> None:
        self._cluster_id = cluster_id
        self._service = service
        self._limits = limits

    async def scan(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, SCAN_PARAMETERS)
        reverse = flag_in(query, "reverse")
        limit = integer_in(query, "limit", self._limits.scan_keys_max, low=1, high=self._limits.scan_keys_max)
        staleness = staleness_of(query)
        timeout_ms = timeout_of(request, query, self._limits)
        keys_only, count = flag_in(query, "keys_only"), flag_in(query, "count")
        if count and (keys_only or reverse or "limit" in query or "delimiter" in query):
            raise Invalid("count=true cannot be combined with keys_only, reverse, limit or delimiter")
        level = None
        if "delimiter" in query:
            level = Level(prefix=query.get("prefix", b""), delimiter=query["delimiter"], reverse=reverse)
        span = span_of(query, reverse=reverse)
        if snapshot := snapshot_in(query, self._service, self._cluster_id, keyspace):
            start, end = snapshot.bounds(span.start, span.end)
            span = Span(start=start, end=end)
        service = self._service.acting_for(caller_of(request))
        service.check_range(keyspace, "read", span.start, span.end)
        deadline, time_ms = _deadline(timeout_ms), time_in(query, "at")
        if time_ms is not None and (snapshot or staleness != LINEARIZABLE):
            raise Invalid("at cannot be combined with snapshot or consistency=stale")
        page_of = partial(
            self._page, service, keyspace, kind=Count if count else ScanKeys if keys_only else Scan, limit=limit,
            reverse=reverse, staleness=staleness, deadline=deadline, time_ms=time_ms,
        )  # fmt: skip
        routes = self._routes(keyspace)
        take = partial(_take_moment, service, keyspace, deadline) if service.allows(Feature.ONE_MOMENT) else None
        moment = ListingMoment(query, span, routes, page_of, take)
        if snapshot:
            moment.use_snapshot(snapshot)
        elif time_ms is not None and not span.empty:
            reach = span if count or level is not None else piece_of(span, routes, reverse=reverse).span
            await moment.use_time(partial(self._step, service, keyspace, deadline), time_ms, reach)
        result: _Read = (Counted(0, None, 0) if count else Page([], None, 0), None, 0, 0)
        slices, until = service.slices(keyspace), _deadline(timeout_ms // 2)
        if level is not None:
            listing = Listing(level, (span.start, span.end), limit)
            result = await _list(moment.read, listing, slices, bytes_max=self._limits.scan_bytes_max, until=until)
        elif not span.empty and count:
            result = await _count(moment.read, span, slices, until=until)
        elif not span.empty:
            result = await moment.read(span)
        page, rest, applied, age_ms = result
        cursor = moment.cursor(rest)
        body = await _body(page, cursor, format_of(request), service.slices(keyspace), keys_only=keys_only)
        if not moment.is_kept(rest):
            body["consistent"] = False
        response = document(request, body)
        if staleness != LINEARIZABLE:
            response.headers["Kv-Applied-Index"] = str(applied)
            response.headers["Kv-Age-Ms"] = str(age_ms)
        return response

    async def history(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, RANGE_PARAMETERS | {"since", "until"})
        limit = integer_in(query, "limit", self._limits.scan_keys_max, low=1, high=self._limits.scan_keys_max)
        deadline = _deadline(timeout_of(request, query, self._limits))
        span = span_of({name: value for name, value in query.items() if name != "cursor"}, reverse=False)
        if span.empty:
            raise Invalid("the range is empty")
        first, stop = marks_in(query)
        service = self._service.acting_for(caller_of(request))
        service.check_range(keyspace, "read", span.start, span.end)
        step = partial(self._step, service, keyspace, deadline)
        found = await list_changes(step, span.start, span.end, first, stop, limit)
        convert = partial(change_document, format_=format_of(request))
        changes = await service.slices(keyspace).map(convert, found.changes)
        return document(
            request, {"changes": changes, "cursor": encode_mark(found.rest), "oldest": format_ms(found.oldest_ms)}
        )

    async def _step(
        self, service: DataService, keyspace: str, deadline: float, read: ResolveTime | RangeHistory
    ) -> Any:
        """A `past_reads.Step`."""
        span = Span(start=read.start, end=read.end)
        await service.slices(keyspace).next()  # a local read may finish without yielding
        found, rest, _, _ = await self._in_shard(service, keyspace, span, span, read, LINEARIZABLE, deadline)
        return replace(found, cursor=None if rest is None else rest.start)

    async def delete(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, DELETE_PARAMETERS)
        refuse_conditions(request)
        check_named_range(query, everything=flag_in(query, "all"))
        limit_max = self._limits.delete_range_keys_max
        limit = integer_in(query, "limit", limit_max, low=1, high=limit_max)
        timeout_ms = timeout_of(request, query, self._limits)
        session = session_of(request, keyspace, self._service.time_corrections)
        span = span_of(query, reverse=False)
        service = self._service.acting_for(caller_of(request))
        service.check_range(keyspace, "write", span.start, span.end)
        deleted: RangeDeleted = RangeDeleted(0, 0, None)
        rest: Span | None = None
        if not span.empty:
            step = partial(self._delete_page, service, keyspace, limit=limit)
            deleted, rest = await step(span, session=session, deadline=_deadline(timeout_ms))
            if "limit" not in query:
                deleted, rest = await _delete_rest(step, deleted, rest, session, timeout_ms), None
        return document(
            request,
            {
                "deleted": deleted.deleted,
                "revision": deleted.revision,
                "cursor": encode_cursor(rest, reverse=False),
            },
        )

    async def read_page(
        self,
        service: DataService,
        keyspace: str,
        span: Span,
        *,
        limit: int,
        reverse: bool,
        timeout_ms: int,
        keys_only: bool = False,
        snapshot: SnapshotToken | None = None,
    ) -> Page:
        """One page of the present or of a snapshot, whose cursor continues into the next shard."""
        page, rest, _, _ = await self._page(
            service, keyspace, span, kind=ScanKeys if keys_only else Scan, limit=limit, reverse=reverse,
            staleness=LINEARIZABLE, snapshot=snapshot, deadline=_deadline(timeout_ms),
        )  # fmt: skip
        return _continued(page, rest, reverse=reverse)

    async def _page(
        self,
        service: DataService,
        keyspace: str,
        span: Span,
        *,
        kind: type[Scan],
        limit: int,
        reverse: bool,
        staleness: int,
        snapshot: SnapshotToken | None,
        deadline: float,
        time_ms: int | None = None,
        bytes_max: int | None = None,
    ) -> Read:
        part, revision = span, 0
        if snapshot:
            start, end, revision = snapshot.first_part(span.start, span.end, reverse=reverse)
            part = Span(start=start, end=end)
        fields = (0, b"", b"", limit, bytes_max or self._limits.scan_bytes_max, reverse)
        scan = ScanAt(*fields, revision, kind is not Scan) if snapshot else kind(*fields)
        if time_ms is not None:
            scan = ScanPast(*fields, revision, kind is not Scan, time_ms=time_ms)
        page, rest, applied, age_ms = await self._in_shard(service, keyspace, span, part, scan, staleness, deadline)
        if kind is Count and isinstance(page, Page):
            page = Counted(len(page.items), page.cursor, page.revision)
        assert isinstance(page, Page | Counted), f"a scan was answered by {type(page).__name__}"
        return page, rest, applied, age_ms

    async def _in_shard(
        self, service: DataService, keyspace: str, span: Span, part: Span, scan: Scan, staleness: int, deadline: float
    ) -> tuple[Any, Span | None, int, int]:
        """Run the scan on the first shard of `part`, with which `span` begins. The result is like a `_Read`."""
        for attempt in itertools.count():
            piece = piece_of(part, self._routes(keyspace), reverse=scan.reverse)
            scan = replace(scan, start=piece.span.start, end=piece.span.end)
            try:
                page, applied, age_ms = await _scan(service, keyspace, scan, staleness, deadline)
            except StaleRoute as error:
                await _replan(attempt, deadline, error)
                continue
            if not piece.exact(piece_of(part, self._routes(keyspace), reverse=scan.reverse)):
                await _replan(attempt, deadline, StaleRoute())
                continue
            return page, rest_of(span, piece, page.cursor, reverse=scan.reverse), applied, age_ms
        raise AssertionError("unreachable")

    async def _delete_page(
        self, service: DataService, keyspace: str, span: Span, *, limit: int, session: Session, deadline: float
    ) -> tuple[RangeDeleted, Span | None]:
        """Delete one page, and return the result and the remaining span.

        Invariant: a retry with the same session gets the first attempt's result and cursor, across splits and merges.
        """
        for attempt in itertools.count():
            piece = piece_of(span, self._routes(keyspace), reverse=False)
            seq = max(session.seq, piece.version) if session.id else 0
            try:
                results = await service.execute(
                    keyspace,
                    [DeletePage(seq, piece.span.start, piece.span.end, limit)],
                    timeout_ms=_left_ms(deadline),
                    session=session.id,
                    low=session.low,
                    issued_at=session.issued_at,
                    request=DeleteRange(0, span.start, span.end, limit),
                )
                result = single(results)
            except StaleRoute as error:
                await _replan(attempt, deadline, error)
                continue
            assert type(result) is RangeDeleted, f"a delete-range was answered by {type(result).__name__}"
            if result.cursor is not None:
                rest = Span(start=result.cursor, end=span.end)
                return result, None if not result.cursor or rest.empty else rest
            if not piece.exact(piece_of(span, self._routes(keyspace), reverse=False)):
                return result, Span(start=span.start or FIRST_KEY, end=span.end)  # coverage is unknown: start over
            return result, rest_of(span, piece, None, reverse=False)
        raise AssertionError("unreachable")

    def _routes(self, keyspace: str) -> list[Route]:
        """The keyspace's routes, in key order."""
        _, keyspaces, routes = self._service.routes()
        number = keyspaces.get(keyspace)
        return [route for route in routes if route.keyspace == number]


async def _scan(
    service: DataService, keyspace: str, scan: Scan, staleness: int, deadline: float
) -> tuple[Any, int, int]:
    while True:
        left_ms = _left_ms(deadline)
        results, applied, age_ms = await service.query(keyspace, [scan], timeout_ms=left_ms, max_staleness_ms=staleness)
        if (page := single(results)) is not None:  # None: the shard has more history to search
            return page, applied, age_ms
        if left_ms == 1:
            raise Timeout("the read did not finish in time; raise timeout_ms", definite=True)
        await service.slices(keyspace).next()


async def _delete_rest(
    step: Callable[..., Awaitable[tuple[RangeDeleted, Span | None]]],
    done: RangeDeleted,
    rest: Span | None,
    first: Session,
    timeout_ms: int,
) -> RangeDeleted:
    """Delete the pages after the first, each with its own deadline, and return the total.

    Invariant: each page's session follows from the request's and the page's number, so a retry repeats no page.
    """
    number = 0
    while rest is not None:
        number += 1
        derived = blake2b(b"%d" % number, key=first.id, digest_size=len(first.id)).digest() if first.id else b""
        session, deadline = first._replace(id=derived), _deadline(timeout_ms)
        while True:
            try:
                page, rest = await step(rest, session=session, deadline=deadline)
                break
            except KVError as error:
                if isinstance(error, Overloaded) and error.definite and error.retry_after_ms < _left_ms(deadline):
                    await asyncio.sleep(error.retry_after_ms / 1000 or _REPLAN_SECONDS)
                elif done.deleted and not (isinstance(error, SessionExpired) and not error.definite):
                    raise Timeout(f"{done.deleted} keys were deleted before this error: {error.message}") from error
                else:
                    raise
        done = RangeDeleted(done.deleted + page.deleted, page.revision or done.revision, None)
    return done


async def _take_moment(service: DataService, keyspace: str, deadline: float, request: TakeMoment) -> MomentTaken:
    taken = single((await service.query(keyspace, [request], timeout_ms=_left_ms(deadline)))[0])
    assert isinstance(taken, MomentTaken)
    return taken


def _continued(page: object, rest: Span | None, *, reverse: bool) -> Page:
    """The page with a cursor that continues into the next shard."""
    assert isinstance(page, Page)
    return Page(page.items, None if rest is None else rest.end if reverse else rest.start, page.revision)


async def _count(read: Callable[[Span], Awaitable[_Read]], span: Span, slices: Slices, *, until: float) -> _Read:
    """Add up pages. When time is up or the rate limit is reached, the caller continues from the cursor."""
    page, rest, applied, oldest_ms = await read(span)
    assert isinstance(page, Counted)
    total = page.count
    with contextlib.suppress(Overloaded):
        while rest is not None and _left_ms(until) > 1:
            await slices.next()  # a local read may finish without yielding
            page, rest, applied, age_ms = await read(rest)
            assert isinstance(page, Counted)
            total, oldest_ms = total + page.count, max(oldest_ms, age_ms)
    return Counted(total, None, 0), rest, applied, oldest_ms


async def _list(
    read: Callable[..., Awaitable[_Read]], listing: Listing, slices: Slices, *, bytes_max: int, until: float
) -> _Read:
    """One page of keys and folders, from several scans. After the first, a retryable error only ends the page."""
    children: list[Child] = []
    applied = oldest_ms = 0
    for scans in range(LISTING_SCANS_MAX):
        if not listing.more or (scans and (bytes_max <= 0 or _left_ms(until) == 1)):
            break
        scan = listing.request()
        try:
            if scans:
                await slices.next()  # a local read may finish without yielding
            span = Span(start=scan.start, end=scan.end)
            page, rest, applied, age_ms = await read(span, limit=scan.limit, bytes_max=min(scan.bytes_max, bytes_max))
        except KVError as error:
            if not scans or error.info.retry == Retry.NEVER:
                raise
            break
        found = listing.take(_continued(page, rest, reverse=scan.reverse))
        children += found
        bytes_max -= sum(len(one.key) + (len(one.value) if isinstance(one, Item) else 0) for one in found)
        oldest_ms = max(oldest_ms, age_ms)
    return children, listing.rest and Span(start=listing.rest[0], end=listing.rest[1]), applied, oldest_ms


async def _body(
    page: Page | Counted | list[Child], cursor: str | None, format_: Format, slices: Slices, *, keys_only: bool
) -> dict[str, Any]:
    if isinstance(page, Counted):
        return {"count": page.count, "cursor": cursor}
    keys = page.items if isinstance(page, Page) else [one for one in page if isinstance(one, Item)]
    items = await slices.map(item_json if format_ is Format.JSON else item_msgpack, keys)
    if keys_only:
        for item in items:
            del item["value"]
    if isinstance(page, Page):
        return {"items": items, "cursor": cursor, "revision": page.revision}
    names = [one.key for one in page if isinstance(one, Folder)]
    folders = [bytes_field("key", name) if format_ is Format.JSON else {"key": name} for name in names]
    return {"items": items, "folders": folders, "cursor": cursor}  # no revision: its scans may be of several shards


def _deadline(timeout_ms: int) -> float:
    return asyncio.get_running_loop().time() + timeout_ms / 1000


def _left_ms(deadline: float) -> int:
    """Time until the deadline. At least 1, so that an expired request gets TIMEOUT rather than INVALID."""
    return max(1, int((deadline - asyncio.get_running_loop().time()) * 1000))


async def _replan(attempt: int, deadline: float, error: StaleRoute) -> None:
    """Back off before planning a page again. Raises `error` when attempts or time run out."""
    if attempt >= _REPLANS_MAX or _left_ms(deadline) == 1:
        raise error
    await asyncio.sleep(_REPLAN_SECONDS * (attempt + 1))
