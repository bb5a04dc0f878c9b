"""Reads a bounded window of flushed records for a scan. Reduced records are expanded."""

from collections.abc import Iterable
from itertools import islice
from operator import itemgetter

from kvstore.storage.inventory.reader import Reader
from kvstore.storage.reduced import MARK
from kvstore.storage.state.chunks import Pair
from kvstore.storage.state.long_keys import HEAD_BYTES, iterate
from kvstore.storage.state.shared_values import expand

_KEY, _RECORD = itemgetter(0), itemgetter(1)


def read_window(
    txn: Reader, low: bytes, high: bytes, count: int, bytes_max: int, reverse: bool
) -> tuple[list[Pair], bool]:
    """Stored pairs of [low, high), up to `count` and about `bytes_max`, at least one; and whether that is all."""
    found: list[Pair] = []
    size = 0
    # Take whole steps until a link to long keys appears. Links are the only empty records.
    if len(low) <= HEAD_BYTES and len(high) <= HEAD_BYTES:
        for some in txn.steps(low, high, reverse=reverse, limit=count):
            sizes = list(map(len, map(_RECORD, some)))
            if 0 in sizes:
                break
            if max(map(_RECORD, some)) < MARK:
                found += some
                size += sum(sizes) + sum(map(len, map(_KEY, some)))
            else:
                size += _add_expanded(txn, some, found, bytes_max - size)
            if size > bytes_max:
                return found, False
        else:
            return found, len(found) < count
    rest = islice(iterate(txn, low, high, reverse=reverse), len(found), count)
    size += _add_expanded(txn, rest, found, bytes_max - size)
    return found, size <= bytes_max and len(found) < count


def _add_expanded(txn: Reader, pairs: Iterable[Pair], found: list[Pair], bytes_max: int) -> int:
    """Stop after the pair that exceeds `bytes_max`, and return the size of those that were added."""
    size = 0
    for stored, raw in pairs:
        whole = expand(txn, stored, raw)
        found.append((stored, whole))
        size += len(stored) + len(whole)
        if size > bytes_max:
            break
    return size
