"""A shard's key sample is bounded and tracks its load.

Uses frames of very different sizes, in patterns that would alias with a fixed sampling interval.
"""

import random

import pytest

from kvstore.operations import Get
from kvstore.server.replica.split_hints import KEYS, KEYS_A_SECOND, KeySample


def ask(sample: KeySample, key: bytes, count: int) -> None:
    if sample.is_due(count):
        sample.take([[Get(0, key)] * count])


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("load", [10, 100, 2_000])
def test_every_operation_is_as_likely_to_be_taken(load: int, seed: int) -> None:
    """Three quarters of the operations come in large frames for one key, the rest in single-operation frames."""
    rng = random.Random(seed)
    size = rng.choice((3, 10, 30))
    sample = KeySample()
    sample.set_pace(load)
    for _ in range(2 * KEYS * max(1, load // KEYS_A_SECOND) // size):
        ask(sample, b"large", 3 * size)
        for _ in range(size):
            ask(sample, b"small", 1)
    assert len(sample.keys) == KEYS
    assert sample.keys.count(b"large") / KEYS == pytest.approx(0.75, abs=0.12)


def test_a_faster_load_does_not_make_the_time_shorter() -> None:
    for load in (10, 1_000, 100_000):
        sample = KeySample()
        for second in range(20):
            sample.set_pace(load)
            ask(sample, b"%d" % second, load)
        assert KEYS // 2 < len(sample.keys) < KEYS
        assert sample.keys[0] < b"2"


def test_requests_answered_meanwhile_are_skipped() -> None:
    sample = KeySample()
    sample.set_pace(KEYS_A_SECOND)
    assert sample.is_due(5)
    sample.take([[], [Get(0, b"k")]])
    assert sample.keys == [b"k"]


def test_a_shard_at_rest_keeps_nothing() -> None:
    sample = KeySample()
    ask(sample, b"k", 5_000)
    assert sample.keys == []  # no sampling rate is set, as on a follower
    sample.set_pace(1_000)
    ask(sample, b"k", 5_000)
    assert sample.keys != []
    sample.set_pace(KEYS_A_SECOND - 1)
    ask(sample, b"k", 5_000)
    assert sample.keys == []
