"""Pages cover a range exactly once, despite splits and merges. A sorted list of keys is the oracle."""

from collections.abc import Sequence
from contextlib import suppress

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.base.errors import Invalid
from kvstore.base.key_ranges import prefix_end
from kvstore.base.shards import Route
from kvstore.base.url_base64 import to_url_base64
from kvstore.operations import Found, Page, Scan
from kvstore.server.api.rest.cursors import Piece, Span, encode_cursor, moment_in, piece_of, rest_of, resume
from kvstore.server.state.apply import STALE_ROUTE
from tests.server.api.fake_router import Shards

KEYS = st.binary(min_size=1, max_size=3)
CUTS = st.lists(st.binary(min_size=1, max_size=2), max_size=4, unique=True).map(sorted)


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff", b""), (b"", b""), (b"a\xfe\xff\xff", b"a\xff")]
)
def test_prefix_end(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


@given(prefix=st.binary(max_size=3), key=KEYS)
def test_a_prefix_is_the_range_to_its_end(prefix: bytes, key: bytes) -> None:
    end = prefix_end(prefix)
    assert key.startswith(prefix) == (prefix <= key and (not end or key < end))


def pages(state: Shards, span: Span, *, limit: int, reverse: bool, cuts: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Page through all keys, repartitioning the shards between planning and answering each page."""
    keys: list[bytes] = []
    rest: Span | None = span
    turn = 0
    while rest is not None and not rest.empty:
        piece = piece_of(rest, state.routes(), reverse=reverse)
        turn += 1
        assert turn < 500, "the pages do not come to an end"
        if turn % 2:
            state.cut(cuts[turn // 2 % len(cuts)])
        page = state.read(Scan(0, piece.span.start, piece.span.end, limit, 1 << 20, reverse))
        if page is STALE_ROUTE or not piece.exact(piece_of(rest, state.routes(), reverse=reverse)):
            continue
        assert isinstance(page, Page)
        keys += [item.key for item in page.items]
        left = rest_of(rest, piece, page.cursor, reverse=reverse)
        token = encode_cursor(left, reverse=reverse)
        rest = None if token is None else resume(span, token.encode(), reverse=reverse)
        assert rest == left
    return keys


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    keys=st.sets(KEYS, max_size=20),
    start=st.binary(max_size=2),
    end=st.binary(max_size=2),
    limit=st.integers(1, 4),
    reverse=st.booleans(),
    cuts=st.lists(CUTS, min_size=1, max_size=4),
)
def test_pages_cover_the_range_once_while_shards_split_and_merge(
    keys: set[bytes], start: bytes, end: bytes, limit: int, reverse: bool, cuts: list[list[bytes]]
) -> None:
    state = Shards()
    for key in keys:
        state.data[key] = Found(b"v", 1, 1, 1)
    expected = sorted(key for key in keys if start <= key and (not end or key < end))
    if reverse:
        expected.reverse()
    assert pages(state, Span(start=start, end=end), limit=limit, reverse=reverse, cuts=cuts) == expected


@given(token=st.binary(max_size=30), reverse=st.booleans())
def test_any_bytes_are_a_cursor_inside_the_range_or_refused(token: bytes, reverse: bool) -> None:
    span = Span(start=b"b", end=b"y")
    try:
        rest = resume(span, token, reverse=reverse)
    except Invalid:
        return
    assert span.start <= rest.start
    assert rest.end <= span.end


def test_a_cursor_is_of_one_direction_and_one_range() -> None:
    span = Span(start=b"b", end=b"y")
    token = encode_cursor(Span(start=b"m", end=b"y"), reverse=False)
    assert token is not None
    assert resume(span, token.encode(), reverse=False) == Span(start=b"m", end=b"y")
    with pytest.raises(Invalid):
        resume(span, token.encode(), reverse=True)
    with pytest.raises(Invalid):
        resume(Span(start=b"n", end=b"y"), token.encode(), reverse=False)
    with pytest.raises(Invalid):
        resume(Span(start=b"a", end=b"c"), token.encode(), reverse=False)


def test_a_hole_in_the_routes_is_asked_for_by_itself() -> None:
    routes = [Route(3, 1, b"d", b"m", 1, 1, 1, None, None)]
    whole = Span(start=b"", end=b"")
    assert piece_of(whole, routes, reverse=False) == Piece(Span(start=b"", end=b"d"))
    assert piece_of(whole, routes, reverse=True) == Piece(Span(start=b"m", end=b""))
    assert piece_of(whole, [], reverse=False) == Piece(whole)


@given(
    st.lists(st.tuples(st.binary(max_size=2), st.integers(-1, 1 << 63)), max_size=4),
    st.binary(max_size=6),
    st.booleans(),
)
def test_a_cursor_carries_a_valid_moment_or_is_refused(pieces, noise, reverse):
    rest = Span(start=b"\x10", end=b"\xf0")
    fields = msgspec.msgpack.encode((rest.end if reverse else rest.start, 7, pieces))
    for data in (fields, fields[: len(noise)] + noise, noise):
        with suppress(Invalid):
            moment = moment_in(rest, to_url_base64(bytes((3, reverse)) + data).encode(), reverse=reverse)
            parts = list(moment.within(b"", b""))
            assert (parts[0][0], parts[-1][1]) == (rest.start, rest.end)
            assert all(start < end and 0 <= revision < 1 << 63 for start, end, revision in parts)
            again = encode_cursor(rest, reverse=reverse, moment=moment).encode()
            assert moment_in(rest, again, reverse=reverse).pieces() == moment.pieces()
