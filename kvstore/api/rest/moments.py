"""Keeps the reads of a REST scan, count or listing at one moment, where a cursor can carry it.

A cursor holds one revision, so it keeps the moment of a range within one shard. Nothing pins that history.

Invariant: `is_kept` is false for every page of a listing whose pages, taken together, may not be one moment.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from kvstore.api.rest.cursors import Span
from kvstore.base.errors import Compacted
from kvstore.base.position import Position
from kvstore.operations import Counted, Page
from kvstore.operations.snapshots import MomentTaken, SnapshotToken, TakeMoment

Read = tuple[Page | Counted, Span | None, int, int]
"""(page, what is left, applied index, age in ms)."""


class RequestMoment:
    """The reads of one request. The first must be of the request's whole `span`."""

    def __init__(
        self,
        span: Span,
        read: Callable[..., Awaitable[Read]],
        *,
        reverse: bool,
        is_first_page: bool,
        revision: int | None,
        take: Callable[[TakeMoment], Awaitable[MomentTaken]] | None,
    ) -> None:
        """`revision` is the cursor's. Without it or `take`, each read has its own moment."""
        self._read, self._reverse, self._take = read, reverse, take
        self._position = None if revision is None else Position([(span.start, revision)], span.end)
        self._is_first_read = self._is_whole = is_first_page

    async def read(self, span: Span, **options: Any) -> Read:
        if self._position is not None:
            return await self._read_at(self._position, span, options)
        result = page, rest, _, _ = await self._read(span, snapshot=None, **options)
        is_first, self._is_first_read = self._is_first_read, False
        self._is_whole = is_first and rest is None
        if not is_first or rest is None or self._take is None:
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
            raise Compacted(
                "the moment of the listing's first page has left the history: begin again, or continue with "
                "consistent=false"
            ) from None

    def revision_for(self, rest: Span | None) -> int | None:
        """What the cursor carries."""
        pieces = [] if rest is None or self._position is None else list(self._position.within(rest.start, rest.end))
        return pieces[0][2] if len(pieces) == 1 else None

    def is_kept(self, rest: Span | None) -> bool:
        if self._position is None:
            return self._is_whole
        return rest is None or self.revision_for(rest) is not None
