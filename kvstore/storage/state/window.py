"""Reads a bounded window of flushed records for a scan. Reduced records are expanded."""

from __future__ import annotations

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
    # Take whole steps until a reduced record or a link to long keys appears. Links are the only empty records.
    if len(low) <= HEAD_BYTES and len(high) <= HEAD_BYTES:
        for some in txn.steps(low, high, reverse=reverse, limit=count):
            sizes = list(map(len, map(_RECORD, some)))
            if 0 in sizes or max(map(_RECORD, some)) >= MARK:
                break
            found += some
            size += sum(sizes) + sum(map(len, map(_KEY, some)))
            if size > bytes_max:
                return found, False
        else:
            return found, len(found) < count
    for stored, raw in islice(iterate(txn, low, high, reverse=reverse), len(found), count):
        raw = expand(txn, stored, raw)
        found.append((stored, raw))
        size += len(stored) + len(raw)
        if size > bytes_max:
            return found, False
    return found, len(found) < count
