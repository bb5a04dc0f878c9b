"""Keeps the reads of a REST scan, count or listing at one moment, where a cursor can carry it.

A cursor holds one revision, so it keeps the moment of a range within one shard. Nothing pins that history.

Invariant: `is_kept` is false for every page of a listing whose pages, taken together, may not be one moment.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self

from kvstore.api.rest.arguments import flag_in, staleness_of
from kvstore.api.rest.cursors import Span, decode_cursor
from kvstore.base.errors import Compacted
from kvstore.base.position import Position
from kvstore.operations import Counted, Page
from kvstore.operations.past_reads import Step, resolve
from kvstore.operations.snapshots import MomentTaken, SnapshotToken, TakeMoment
from kvstore.wire.stream import LINEARIZABLE

Read = tuple[Page | Counted, Span | None, int, int]
"""(page, what is left, applied index, age in ms)."""
ReadAt = Callable[..., Awaitable[Read]]
"""Takes a span, and as `snapshot` the position to read it at, or None for the present."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Paging:
    """A request's place in its listing."""

    span: Span  # what is left of the listing
    piece: Span  # the part of that in the first shard
    reach: Span  # the part that this request may read
    reverse: bool
    consistent: bool
    is_first_page: bool
    revision: int | None  # from the cursor
    may_carry: bool  # the next cursor may hold a revision

    @classmethod
    def of(cls, query: Mapping[str, bytes], span: Span, piece: Span, *, is_upgraded: bool) -> Self:
        """Raises Invalid. Until the cluster `is_upgraded`, another node may not understand such a cursor."""
        reverse, is_first_page = flag_in(query, "reverse"), "cursor" not in query
        consistent = ("consistent" not in query or flag_in(query, "consistent")) and staleness_of(query) == LINEARIZABLE
        return cls(
            span=span,
            piece=piece,
            reach=span if flag_in(query, "count") or "delimiter" in query else piece,
            reverse=reverse,
            consistent=consistent,
            is_first_page=is_first_page,
            revision=None if is_first_page or not consistent else decode_cursor(query["cursor"], reverse=reverse)[1],
            may_carry=consistent and is_upgraded,
        )


class SnapshotMoment:
    """The reads of a request that names a snapshot."""

    def __init__(self, read: ReadAt, snapshot: SnapshotToken) -> None:
        self._read = read
        self._snapshot = snapshot

    async def read(self, span: Span, **options: Any) -> Read:
        return await self._read(span, snapshot=self._snapshot, **options)

    def revision_for(self, rest: Span | None) -> int | None:
        """What the cursor carries."""
        return None

    def is_kept(self, rest: Span | None) -> bool:
        return True


class PastMoment(SnapshotMoment):
    """The reads of a request that names a time."""

    _paging: Paging

    @classmethod
    async def resolve(cls, paging: Paging, read: ReadAt, step: Step, time_ms: int) -> Self:
        """The first page checks the time in every shard. A later one continues at its shard's revision."""
        part, checks = paging.span if paging.is_first_page else paging.reach, paging.consistent and paging.is_first_page
        snapshot = SnapshotToken(b"", b"", await resolve(step, part.start, part.end, time_ms, consistent=checks))
        if paging.revision is not None:
            start, end, _ = snapshot.first_part(paging.piece.start, paging.piece.end, reverse=paging.reverse)
            snapshot.position.assign(start, end, paging.revision)
        moment = cls(read, snapshot)
        moment._paging = paging
        return moment

    def revision_for(self, rest: Span | None) -> int | None:
        ahead = list(self._snapshot.position.within(rest.start, rest.end)) if rest and self._paging.may_carry else []
        return ahead[-1 if self._paging.reverse else 0][2] if ahead else None

    def is_kept(self, rest: Span | None) -> bool:
        return self._paging.consistent


class PresentMoment:
    """The reads of any other request. The first must be of the whole span."""

    def __init__(self, paging: Paging, read: ReadAt, take: Callable[[TakeMoment], Awaitable[MomentTaken]]) -> None:
        span, self._read, self._reverse = paging.span, read, paging.reverse
        self._take = take if paging.may_carry and paging.reach == span else None
        self._position = None if paging.revision is None else Position([(span.start, paging.revision)], span.end)
        self._is_first_read = self._is_whole = paging.is_first_page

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
        pieces = [] if rest is None or self._position is None else list(self._position.within(rest.start, rest.end))
        return pieces[0][2] if len(pieces) == 1 else None

    def is_kept(self, rest: Span | None) -> bool:
        if self._position is None:
            return self._is_whole
        return rest is None or self.revision_for(rest) is not None
