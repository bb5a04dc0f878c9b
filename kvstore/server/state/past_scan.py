"""Scans a shard at a past revision, by applying an overlay to a page of its current records.

Invariant: a page ends where either source does, so it never skips a key.
"""

from weakref import WeakKeyDictionary

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.operations import Failure, Found, Item
from kvstore.operations.snapshots import PageAt, ScanAt
from kvstore.server.state.apply import Executor
from kvstore.server.state.data import ShardData
from kvstore.server.state.history_reads import HistoryReader
from kvstore.server.state.overlay import Overlay, OverlayCache
from kvstore.server.state.reads import next_key

_caches: WeakKeyDictionary[ShardData, OverlayCache] = WeakKeyDictionary()  # a node's shards share one store


def scan_at(scan: ScanAt, shard: Executor, past: HistoryReader) -> PageAt | Failure | None:
    """Raises DamagedRecord."""
    bounds = overlap(scan.start, scan.end, *shard.user_bounds)
    if bounds is None:
        return PageAt([], None, scan.revision, [])
    if (refused := past.refusal(*bounds, scan.revision, pinned=scan.lifetimes)) is not None:
        return refused
    overlay = overlay_at(scan.revision, bounds[1] if scan.reverse else bounds[0], shard, past, reverse=scan.reverse)
    return None if overlay is None else page_at(scan, bounds, shard, overlay)


def limit_overlays(store: ShardData, bytes_max: int) -> None:
    """Size the cache that the shards of this store share."""
    _caches[store] = OverlayCache(bytes_max)


def overlay_at(revision: int, focus: bytes, shard: Executor, past: HistoryReader, *, reverse: bool) -> Overlay | None:
    """An overlay that serves `focus`, or None if the caller must repeat the read to load more history."""
    fresh = Overlay(*shard.user_bounds, revision)
    cache = _caches.setdefault(shard.store, OverlayCache())
    overlay = cache.find((shard.start, shard.version), fresh, focus, reverse=reverse)
    try:
        return overlay if past.extend(overlay, focus, reverse=reverse) else None
    except DamagedRecord:
        cache.discard(overlay)  # it may count the part that failed as added
        raise


def page_at(scan: ScanAt, bounds: tuple[bytes, bytes], shard: Executor, overlay: Overlay) -> PageAt:
    """`bounds` is the part of the scan's range that lies in the shard."""
    reverse, prefix, store = scan.reverse, shard.prefix, shard.store
    window = overlap(*bounds, overlay.start, overlay.end)
    assert window is not None
    start, end = window
    pairs, bound = store.page(
        prefix + start, prefix + end if end else shard.end, limit=scan.limit, bytes_max=scan.bytes_max, reverse=reverse
    )
    last = None if bound is None else bound[KEYSPACE_PREFIX_BYTES:]  # the last key examined, if more follow
    if last is not None:
        start, end = (last, end) if reverse else (start, last + b"\0")
    records: dict[bytes, Found] = {key[KEYSPACE_PREFIX_BYTES:]: record for key, record in pairs}
    items: list[Item] = []
    size = 0
    for key in sorted(records | dict.fromkeys(overlay.keys(start, end)), reverse=reverse):
        found = overlay.replaced[key].record if key in overlay.replaced else records[key]
        if found is None:
            continue
        value = b"" if scan.keys_only else found.value
        size += len(key) + len(value)
        if items and (len(items) == scan.limit or size > scan.bytes_max):
            last = items[-1].key
            break
        items.append(Item(key, value, found.mod_revision, found.create_revision, found.version))
    if last is not None:
        cursor = last if reverse else next_key(last, shard.key_bytes_max)
    else:
        cursor = None if window == bounds else start if reverse else end
    lifetimes = [
        overlay.replaced[item.key].lifetime if item.key in overlay.replaced else shard.lifetime(prefix + item.key)
        for item in (items if scan.lifetimes else ())
    ]
    return PageAt(items, cursor, scan.revision, lifetimes)
