"""Keeps the pages of a REST scan, count or listing at one moment, which their cursors carry. Nothing pins its history.

Invariant: `is_kept` is false for every page of a listing whose pages, taken together, may not be one moment.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from kvstore.base.errors import Compacted
from kvstore.base.position import Position
from kvstore.base.shards import Route
from kvstore.operations import Counted, Page
from kvstore.operations.past_reads import Step, resolve
from kvstore.operations.snapshots import MomentTaken, SnapshotToken, TakeMoment
from kvstore.server.api.rest.arguments import flag_in, staleness_of
from kvstore.server.api.rest.cursors import Span, encode_cursor, fits_cursor, moment_in
from kvstore.wire.stream import LINEARIZABLE

Read = tuple[Page | Counted, Span | None, int, int]
"""(page, what is left, applied index, age in ms)."""
ReadAt = Callable[..., Awaitable[Read]]
"""Takes a span, and as `snapshot` the position to read it at, or None for the present."""
Take = Callable[[TakeMoment], Awaitable[MomentTaken]]
MOMENT_LOST = "the moment of the first page has left the history: begin again, or continue with consistent=false"


class ListingMoment:
    """The reads of one request. The first must be of the whole `span`, which is what is left of the listing."""

    def __init__(
        self, query: Mapping[str, bytes], span: Span, routes: Sequence[Route], read: ReadAt, take: Take | None
    ) -> None:
        """Raises Invalid. `take` is None while some node would not understand a cursor with a moment."""
        self._span, self._read, self._reverse = span, read, flag_in(query, "reverse")
        self._is_first_page = "cursor" not in query
        self._is_wanted = "consistent" not in query or flag_in(query, "consistent")
        self._is_wanted &= staleness_of(query) == LINEARIZABLE
        inside = [one.start for one in routes if span.start < one.start and (not span.end or one.start < span.end)]
        self._carries = self._is_wanted and take is not None and (not self._is_first_page or fits_cursor(inside))
        is_one_page = "delimiter" not in query and not flag_in(query, "count")
        is_useful = self._carries or (self._is_wanted and not is_one_page)  # one request may read several shards
        self._take = take if is_useful and self._is_first_page else None
        self._position = None
        if self._is_wanted and not self._is_first_page:
            self._position = moment_in(span, query["cursor"], reverse=self._reverse)
        self._is_named = False  # every request names the moment, so the cursor need not carry it
        self._reads = 0

    def use_snapshot(self, snapshot: SnapshotToken) -> None:
        self._position, self._carries = snapshot.position, False
        self._is_named = self._is_wanted = True

    async def use_time(self, step: Step, time_ms: int, reach: Span) -> None:
        """The first page checks the time in every shard. `reach` is the part that this request may read."""
        self._is_named = True
        if self._position is None:
            part, checks = self._span if self._is_first_page else reach, self._is_wanted and self._is_first_page
            self._position = await resolve(step, part.start, part.end, time_ms, consistent=checks)
            self._carries &= self._is_first_page

    async def read(self, span: Span, **options: Any) -> Read:
        self._reads += 1
        if self._position is not None:
            return await self._read_at(self._position, span, options)
        result = page, rest, _, _ = await self._read(span, snapshot=None, **options)
        if self._reads > 1 or rest is None or self._take is None:
            return result
        taken = await self._take(TakeMoment(0, span.start, span.end, 0, page.revision))
        if not taken.lasts:
            return result
        self._position = position = Position(taken.pieces, span.end)
        read = (rest.end, span.end) if self._reverse else (span.start, rest.start)
        if all(revision == page.revision for _, _, revision in position.within(*read)):
            return result
        return await self._read_at(position, span, options)

    async def _read_at(self, position: Position, span: Span, options: dict[str, Any]) -> Read:
        try:
            return await self._read(span, snapshot=SnapshotToken(b"", b"", position), **options)
        except Compacted:
            if self._is_named:
                raise
            raise Compacted(MOMENT_LOST) from None

    def cursor(self, rest: Span | None) -> str | None:
        return encode_cursor(rest, reverse=self._reverse, moment=self._position if self._carries else None)

    def is_kept(self, rest: Span | None) -> bool:
        if self._is_named:
            return self._is_wanted
        if self._position is None:
            return self._is_first_page and self._reads <= 1 and rest is None
        return self._carries or (self._is_first_page and rest is None)
