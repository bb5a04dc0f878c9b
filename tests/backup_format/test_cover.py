"""The gaps of random ranges, compared with a set of short keys."""

import itertools
import random

import pytest

from kvstore.backup_format.cover import Overlap, Range, gaps, overlap


def key(number: int) -> bytes:
    return bytes([number])


def keys_of(ranges: list[Range]) -> list[int]:
    return [number for low, high in ranges for number in range(low[0], high[0])]


def test_gaps_against_a_set() -> None:
    rng = random.Random(8)
    refused = 0
    for _ in range(2_000):
        first, last = sorted(rng.sample(range(30), 2))
        edges = [sorted(rng.sample(range(30), 2)) for _ in range(rng.randrange(5))]
        ranges = [(key(low), key(high)) for low, high in edges]
        covered = keys_of(ranges)
        fits = len(set(covered)) == len(covered) and set(covered) <= set(range(first, last))
        if not fits:
            refused += 1
            with pytest.raises(Overlap):
                gaps((key(first), key(last)), ranges)
            continue
        missing = gaps((key(first), key(last)), ranges)
        assert keys_of(missing) == sorted(set(range(first, last)) - set(covered))
        assert all(one[1] < other[0] for one, other in itertools.pairwise(missing)), "none touches another"
    assert 200 < refused < 1_900


def test_overlap() -> None:
    assert overlap((b"a", b"m"), (b"g", b"z")) == (b"g", b"m")
    assert overlap((b"a", b"m"), (b"m", b"z")) is None
    assert overlap((b"a", b"z"), (b"c", b"d")) == (b"c", b"d")
