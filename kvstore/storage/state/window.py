"""Reads a bounded window of flushed records for a scan."""

from __future__ import annotations

from itertools import islice
from operator import itemgetter

import lmdb

from kvstore.storage.state.chunks import Pair
from kvstore.storage.state.long_keys import HEAD_BYTES, iterate, seek

WINDOW_STEP = 16  # records fetched from LMDB per step; some may be past the requested range
_RECORD = itemgetter(1)


def read_window(
    txn: lmdb.Transaction[bytes], low: bytes, high: bytes, count: int, bytes_max: int, reverse: bool
) -> tuple[list[Pair], bool]:
    """Stored pairs of [low, high), up to `count` and about `bytes_max`, at least one; and whether that is all."""
    if low >= high:
        return [], True
    # Read straight from the cursor until a link to long keys appears. Links are the only empty records.
    direct = len(low) <= HEAD_BYTES and len(high) <= HEAD_BYTES
    pairs = seek(txn, low, high, reverse) if direct else iterate(txn, low, high, reverse=reverse)
    found: list[Pair] = []
    size = step = 0
    while len(found) < count and size <= bytes_max:
        step = min(2 * step + 1, WINDOW_STEP, count - len(found))  # start small: records may be large
        some = list(islice(pairs, step))
        while some and (some[-1][0] < low if reverse else some[-1][0] >= high):
            some.pop()
        if direct and not all(map(_RECORD, some)):
            pairs, direct = islice(iterate(txn, low, high, reverse=reverse), len(found), None), False
            continue
        found += some
        if len(some) < step:
            return found, True
        size += sum([len(stored) + len(raw) for stored, raw in some])
    return found, False
