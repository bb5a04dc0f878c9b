"""Lists the keys of a range without reading their records, so that counting does not depend on the size of values."""

from itertools import chain, islice

from kvstore.storage.inventory.reader import Reader
from kvstore.storage.keys import DATA
from kvstore.storage.state.long_keys import HEAD_BYTES, iterate
from kvstore.storage.state.tables import Tables


def live_keys(txn: Reader, tables: Tables, start: bytes, end: bytes, limit: int) -> tuple[set[bytes], bytes | None]:
    """Implement `StateStore.live_keys`. The result ends where the first layer reaches the limit."""
    start, end = tables.empty.trim(start, end)
    if start >= end:
        return set(), None
    flushed = [key[1:] for key in _flushed_keys(txn, DATA + start, DATA + end, limit)]
    last = flushed[-1] if len(flushed) == limit else None
    live = set(flushed)
    for table in (tables.frozen, tables.active):  # newer changes override older ones
        if table is None or not table.data:
            continue
        keys, complete = table.window(start, end if last is None else last + b"\0", count=limit, reverse=False)
        if not complete:
            last = keys[-1]
            live = {key for key in live if key <= last}
        live.update(keys)
        live.difference_update([key for key in keys if table.data[key] is None])
    return live, last


def _flushed_keys(txn: Reader, low: bytes, high: bytes, limit: int) -> list[bytes]:
    """The first stored keys of [low, high). They are LMDB's own, unless long keys are involved."""
    if len(low) <= HEAD_BYTES and len(high) <= HEAD_BYTES:
        keys = list(chain.from_iterable(txn.keys(low, high, limit)))
        if max(map(len, keys), default=0) <= HEAD_BYTES:
            return keys
    return [key for key, _ in islice(iterate(txn, low, high, values=False), limit)]
