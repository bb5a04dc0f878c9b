"""The record cache stays bounded and keeps insertion order, whichever keys are invalidated.

conformance/test_state_machine checks after every step that cached records are never stale.
"""

import random

from kvstore.storage.protocol import Record
from kvstore.storage.state.record_cache import ENTRY_OVERHEAD_BYTES, SPARING, STALE_MIN, WINDOW, RecordCache

EACH = ENTRY_OVERHEAD_BYTES + 4 + 10


def key(number: int) -> bytes:
    return b"%04d" % number


def record(number: int) -> Record:
    return Record(b"v" * 10, number, number, 1)


def test_the_first_one_goes_first() -> None:
    cache = RecordCache(3 * EACH)
    for number in range(5):
        cache.add({key(number): record(number)})
    assert list(cache.records) == [key(2), key(3), key(4)]
    assert cache.bytes == 3 * EACH


def test_absence_is_held_as_well() -> None:
    cache = RecordCache(1_000)
    cache.add({b"k": None})
    assert cache.records == {b"k": None}
    cache.forget(b"k")
    cache.forget(b"k")
    assert (cache.records, cache.bytes) == ({}, 0)


def test_a_record_larger_than_the_cache_is_not_kept() -> None:
    cache = RecordCache(500)
    cache.add({b"k": Record(b"v" * 1_000, 1, 1, 1)})
    assert (cache.records, cache.bytes) == ({}, 0)


def test_bounds_hold_whatever_comes_and_goes() -> None:
    """Keys that are invalidated and added again must not grow the eviction queue."""
    rng = random.Random(1)
    cache = RecordCache(20 * EACH)
    for step in range(20_000):
        one = key(rng.randrange(100))
        if one in cache.records or rng.random() < 0.5:
            cache.forget(one)
        else:
            cache.add({one: record(step)})
        assert cache.bytes == EACH * len(cache.records) <= cache.bytes_max
        assert len(cache._order) <= 2 * len(cache.records) + STALE_MIN + 1
    cache.clear()
    assert (cache.records, cache.bytes) == ({}, 0)


def misses(first, count):
    return dict.fromkeys(b"missed %d" % number for number in range(first, first + count))


def test_few_are_taken_in_where_it_saves_little_until_it_does() -> None:
    cache = RecordCache(4 * WINDOW * EACH)
    cache.note(WINDOW, misses(0, WINDOW))
    assert cache.every == 1  # there is room
    cache.note(WINDOW - 1, misses(WINDOW, WINDOW - 1))
    assert cache.every == 1  # the window is not complete yet
    cache.note(500, misses(2 * WINDOW, 500))
    assert (cache.every, before := len(cache.records)) == (SPARING, 2 * WINDOW + 499)
    for first in range(0, 24 * SPARING, 3):  # the sample spans the calls
        cache.note(3, misses(3 * WINDOW + first, 3))
    assert len(cache.records) == before + 24
    cache.note(WINDOW, {})
    assert cache.every == 1
