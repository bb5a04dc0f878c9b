"""Plans the pages of a range across shards, and encodes their cursors.

A scan or range delete stays within one shard. Each page requests the part of the range in the first shard (in reverse,
the last), with explicit bounds. If the shard has shrunk, it returns STALE_ROUTE instead of a partial result, and the
page is planned again. `Piece.exact` handles parts without an upper bound.

Invariant: consecutive pages cover [start, end) without gaps or overlaps, across any splits and merges.
Invariant: a cursor stays within its request's range.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.base.shards import Route
from kvstore.base.url_base64 import from_url_base64, to_url_base64

_PLAIN, _WITH_REVISION = 1, 3  # the first byte of a cursor; that of a list of changes is 2
_REVISION_BYTES = 8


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
        return Span(start=cursor, end=span.end)
    return None if not end or end == span.end else Span(start=end, end=span.end)


def encode_cursor(rest: Span | None, *, reverse: bool, revision: int | None = None) -> str | None:
    """An opaque token holding a format, the direction, perhaps the revision to read at, and the next position."""
    if rest is None:
        return None
    position = rest.end if reverse else rest.start
    if revision is None:
        return to_url_base64(bytes((_PLAIN, reverse)) + position)
    return to_url_base64(bytes((_WITH_REVISION, reverse)) + revision.to_bytes(_REVISION_BYTES) + position)


def decode_cursor(token: bytes, *, reverse: bool) -> tuple[bytes, int | None]:
    """The position and the revision. Raises Invalid."""
    try:
        data = from_url_base64(token)
    except ValueError:
        data = b""
    position, revision = data[2:] if data[:2] == bytes((_PLAIN, reverse)) else b"", None
    if data[:2] == bytes((_WITH_REVISION, reverse)):
        position, revision = data[2 + _REVISION_BYTES :], int.from_bytes(data[2 : 2 + _REVISION_BYTES])
    if not position or len(position) > LONG_KEY_BYTES_MAX + 1 or (revision or 0) >= 1 << 63:
        raise Invalid("invalid cursor; pass the cursor from the previous page unchanged")
    return position, revision


def resume(span: Span, token: bytes, *, reverse: bool) -> Span:
    """The span that is left at a cursor. Raises Invalid when the token was not made for this range."""
    position, _ = decode_cursor(token, reverse=reverse)
    if position < span.start or (span.end and position > span.end):
        raise Invalid("the cursor is outside the range; repeat the same prefix, start, end and reverse")
    if reverse:
        return Span(start=span.start, end=position)
    return Span(start=position, end=span.end)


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
