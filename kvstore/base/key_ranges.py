"""Arithmetic on key ranges. A range is [start, end), and an empty end is unbounded."""

from kvstore.base.limits import LONG_KEY_BYTES_MAX


def prefix_end(prefix: bytes) -> bytes:
    """The smallest key after all keys with the prefix; b"" when there is none (empty or all 0xff)."""
    stem = prefix.rstrip(b"\xff")
    return stem and stem[:-1] + bytes((stem[-1] + 1,))


def enclosing_prefix(start: bytes, end: bytes) -> bytes:
    """The longest prefix of `start` whose keys include all of [start, end)."""
    prefix = start
    while (limit := prefix_end(prefix)) and not b"" < end <= limit:
        prefix = prefix[:-1]
    return prefix


def key_after(key: bytes, key_bytes_max: int = LONG_KEY_BYTES_MAX) -> bytes:
    """The end of the range that contains only this key. It is no longer than the longest key."""
    return key + b"\x00" if len(key) < key_bytes_max else prefix_end(key)


def overlap(start: bytes, end: bytes, other_start: bytes, other_end: bytes) -> tuple[bytes, bytes] | None:
    """The intersection of two ranges, or None if it is empty."""
    start = max(start, other_start)
    end = min(end, other_end) if end and other_end else end or other_end
    return (start, end) if not end or start < end else None
