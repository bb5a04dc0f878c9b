"""Resume tokens, and the events that carry them."""

import contextlib
import random

import msgspec
import pytest

from kvstore.base import resume_token
from kvstore.base.errors import InvalidResumeToken
from kvstore.base.key_ranges import key_after
from kvstore.base.position import UNLISTED, Position
from kvstore.base.resume_token import decode_token, encode_token, origin_of, resumed_position
from kvstore.operations import Change, Delta, Found
from kvstore.wire.events import Tracker

ORIGIN = origin_of("cluster", 1)
KEYS = [bytes([letter]) for letter in b"abcdefgh"]


def draw_deltas(rng):
    """A listing, then the changes of ranges that split and merge at random."""
    deltas = [
        Delta(b"a", b"z", UNLISTED, 9, [Change(key, rng.randint(1, 9), Found(b"", 1, 1, 1), None) for key in KEYS])
    ]
    revisions = dict.fromkeys(KEYS, 9)
    for _ in range(40):
        start, end = sorted(rng.sample([*KEYS, b"z"], 2))
        keys = [key for key in KEYS if start <= key < end]
        first = max(revisions[key] for key in keys) + 1
        changes = [Change(key, at, None, None) for at in (first, first + 1) for key in keys if rng.random() < 0.4]
        revisions |= dict.fromkeys(keys, first + 1)
        deltas += [Delta(start, end, 0, first + 1, changes)] * rng.randint(1, 2)
    return deltas


@pytest.mark.parametrize("seed", range(3))
def test_every_token_resumes_exactly_after_its_event(seed):
    rng = random.Random(seed)
    deltas = draw_deltas(rng)
    expected = list(dict.fromkeys((one.key, one.revision) for delta in deltas for one in delta.changes))
    events = Tracker(encode_token(ORIGIN, Position([(b"a", UNLISTED)], b"z"))).take(deltas)
    assert [(one.key, one.mod_revision) for one in events] == expected
    assert [one.key for one in events if one.initial] == KEYS
    for at in rng.sample(range(len(events)), len(events)):
        assert [(one.key, one.mod_revision) for one in Tracker(events[at].token).take(deltas)] == expected[at + 1 :]


def test_damaged_and_foreign_tokens_are_rejected():
    token = encode_token(ORIGIN, Position([(b"a", 3), (b"m", 7)], b"z"))
    assert resumed_position(token, ORIGIN, b"a", b"z").pieces() == [(b"a", 3), (b"m", 7)]
    damaged = {
        token[:at] + text + token[at + 1 :] for at in range(len(token)) for text in ("", "A", "=", "é", "\ud800")
    }
    for text in (damaged - {token}) | {"", token + "\n", "A" * (4 << 20)}:
        with pytest.raises(InvalidResumeToken):
            decode_token(text)
    for origin, end in (origin_of("other", 1), b"z"), (origin_of("cluster", 2), b"z"), (ORIGIN, b"y"):
        with pytest.raises(InvalidResumeToken):
            resumed_position(token, origin, b"a", end)


def test_fuzzed_tokens_with_a_correct_checksum_are_valid_or_rejected():
    rng = random.Random(1)
    for _ in range(3_000):
        body = bytearray(msgspec.msgpack.encode((ORIGIN, [(b"a", 3), (b"m", 700)], b"z")))
        at = rng.randrange(len(body))
        body[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        with contextlib.suppress(InvalidResumeToken):
            pieces = list(decode_token(resume_token._text(bytes(body)))[1].within(b"", b""))
            assert pieces
            assert all(revision >= UNLISTED and (start < end or not end) for start, end, revision in pieces)


def test_the_key_after_a_longest_key_is_a_valid_bound():
    assert [key_after(key) for key in (b"a", b"a" + b"\xff" * 4_095, b"\xff" * 4_096)] == [b"a\0", b"b", b""]
