"""Plans the pages of a range across shards, and encodes their cursors.

A scan or range delete stays within one shard. Each page requests the part of the range in the first shard (in reverse,
the last), with explicit bounds. If the shard has shrunk, it returns STALE_ROUTE instead of a partial result, and the
page is planned again. `Piece.exact` handles parts without an upper bound.

Invariant: consecutive pages cover [start, end) without gaps or overlaps, across any splits and merges.
Invariant: a cursor stays within its request's range.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated

import msgspec

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import KIB, LONG_KEY_BYTES_MAX
from kvstore.base.position import Position
from kvstore.base.shards import Route
from kvstore.base.url_base64 import from_url_base64, to_url_base64

_PLAIN, _WITH_MOMENT = 1, 3  # the first byte of a cursor; that of a list of changes is 2
MOMENT_BYTES_MAX = 3 * KIB  # so that a cursor fits the 8 KiB that proxies commonly allow a request line
PIECE_BYTES = 13  # at most, besides its key
_OUTSIDE = "the cursor is outside the range; repeat the same prefix, start, end and reverse"
_Revision = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_moments = msgspec.msgpack.Decoder(tuple[bytes, _Revision, list[tuple[bytes, _Revision]]])


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """[start, end) in user keys; end b"" = no upper bound."""

    start: bytes
    end: bytes

    @property
    def empty(self) -> bool:
        return bool(self.end) and self.start >= self.end


@dataclass(frozen=True, slots=True)
class Piece:
    """A planned span within one shard. `shard` is 0 if no route covers it."""

    span: Span
    shard: int = 0
    version: int = 0

    def exact(self, now: Piece) -> bool:
        """Whether the result covered the whole span. `now` is the plan from the routes after the response.

        The shard checks explicit bounds. An empty end means the shard's own end, which a split may have moved. Shard
        versions only increase, so an unchanged version rules that out.
        """
        return bool(self.span.end) or (self.shard, self.version) == (now.shard, now.version)


def piece_of(span: Span, routes: Sequence[Route], *, reverse: bool) -> Piece:
    """The part of `span` in its first shard, or its last if `reverse`."""
    if reverse:
        for route in reversed(routes):
            if span.end and route.start >= span.end:
                continue
            if route.end and (not span.end or route.end < span.end):  # a gap: the last shard is not known yet
                return Piece(span=Span(start=max(span.start, route.end), end=span.end))
            return Piece(Span(start=max(span.start, route.start), end=span.end), route.id, route.version)
    else:
        for route in routes:
            if route.end and span.start >= route.end:
                continue
            if route.start > span.start:  # a gap: the first shard is not known yet
                return Piece(Span(start=span.start, end=_lower(span.end, route.start)))
            return Piece(Span(start=span.start, end=_lower(span.end, route.end)), route.id, route.version)
    return Piece(span)  # no routes yet; the router reports the error


def rest_of(span: Span, piece: Piece, cursor: bytes | None, *, reverse: bool) -> Span | None:
    """The remainder of `span` after a page. A `cursor` of None means that `piece` is finished."""
    if reverse:
        end = piece.span.start if cursor is None else cursor
        return Span(start=span.start, end=end) if end > span.start else None
    end = piece.span.end
    if cursor is not None:
        return None if b"" < span.end <= cursor else Span(start=cursor, end=span.end)
    return None if not end or end == span.end else Span(start=end, end=span.end)


def fits_cursor(bounds: Iterable[bytes]) -> bool:
    """Whether a cursor can carry the moment of a range that has these shard bounds inside."""
    return sum(PIECE_BYTES + len(key) for key in bounds) <= MOMENT_BYTES_MAX


def encode_cursor(rest: Span | None, *, reverse: bool, moment: Position | None = None) -> str | None:
    """An opaque token holding a format, the direction, the next position, and perhaps the revisions of `rest`."""
    if rest is None:
        return None
    position = rest.end if reverse else rest.start
    if moment is None:
        return to_url_base64(bytes((_PLAIN, reverse)) + position)
    first, *others = [(start, revision) for start, _, revision in moment.within(rest.start, rest.end)]
    return to_url_base64(bytes((_WITH_MOMENT, reverse)) + msgspec.msgpack.encode((position, first[1], others)))


def resume(span: Span, token: bytes, *, reverse: bool) -> Span:
    """The span that is left at a cursor. Raises Invalid when the token was not made for this range."""
    position, _ = _decode(token, reverse)
    if position < span.start or (span.end and position > span.end):
        raise Invalid(_OUTSIDE)
    if reverse:
        return Span(start=span.start, end=position)
    return Span(start=position, end=span.end)


def moment_in(rest: Span, token: bytes, *, reverse: bool) -> Position | None:
    """The revisions that a cursor carries for what `resume` has left. Raises Invalid."""
    _, pieces = _decode(token, reverse)
    if not pieces or rest.empty:
        return None
    pieces[0] = rest.start, pieces[0][1]
    bounds = [start for start, _ in pieces] + ([rest.end] if rest.end else [])
    if any(low >= high for low, high in pairwise(bounds)):
        raise Invalid(_OUTSIDE)
    return Position(pieces, rest.end)


def _decode(token: bytes, reverse: bool) -> tuple[bytes, list[tuple[bytes, int]]]:
    position, pieces = b"", []
    with suppress(ValueError, msgspec.MsgspecError):
        data = from_url_base64(token)
        if data[:2] == bytes((_PLAIN, reverse)):
            position = data[2:]
        elif data[:2] == bytes((_WITH_MOMENT, reverse)):
            position, revision, others = _moments.decode(data[2:])
            pieces = [(b"", revision), *others]
    if not position or len(position) > LONG_KEY_BYTES_MAX + 1:
        raise Invalid("invalid cursor; pass the cursor from the previous page unchanged")
    return position, pieces


def _lower(one: bytes, other: bytes) -> bytes:
    """The lower of two ends, where b"" is the highest."""
    if not one:
        return other
    return min(one, other) if other else one


def span_of(query: Mapping[str, bytes], *, reverse: bool) -> Span:
    """The range that a request names, from its cursor on. Raises Invalid, TooLarge."""
    prefix = query.get("prefix")
    start, end = query.get("start", b""), query.get("end", b"")
    if prefix is not None:
        if "start" in query or "end" in query:
            raise Invalid("give a prefix, or start and end, not both")
        start, end = prefix, prefix_end(prefix)
    if len(start) > LONG_KEY_BYTES_MAX or len(end) > LONG_KEY_BYTES_MAX:
        raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
    if end and start > end:
        raise Invalid("the range start must not be greater than its end")
    span = Span(start=start, end=end)
    cursor = query.get("cursor")
    return span if cursor is None else resume(span, cursor, reverse=reverse)
