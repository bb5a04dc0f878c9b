"""Pure functions that check key ranges for gaps and overlaps.

Invariant: a range is [start, end), with start < end.
"""

from collections.abc import Iterable

Range = tuple[bytes, bytes]


class Overlap(ValueError):
    """Two ranges share keys."""


def gaps(whole: Range, ranges: Iterable[Range]) -> list[Range]:
    """The uncovered parts of `whole`, in order. Raises Overlap if ranges overlap or extend outside it."""
    at, end = whole
    missing: list[Range] = []
    for low, high in sorted(ranges):
        if low >= high or low < at or high > end:
            raise Overlap(f"the range from {low!r} to {high!r} does not fit between {at!r} and {end!r}")
        if at < low:
            missing.append((at, low))
        at = high
    if at < end:
        missing.append((at, end))
    return missing


def overlap(one: Range, other: Range) -> Range | None:
    """The intersection, or None."""
    low, high = max(one[0], other[0]), min(one[1], other[1])
    return (low, high) if low < high else None
