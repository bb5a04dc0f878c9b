"""Point reads, scan pages and cursors of one shard.

The caller checks the range and shard epoch in the same synchronous step. After many deletions, a page may be empty and
still have a cursor.

Invariant: without concurrent writes, following the cursors visits every key of the range exactly once.
"""

from kvstore.base.key_ranges import key_after
from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES
from kvstore.operations import Count, Counted, Item, Page, Scan, ScanKeys, ScanTtls, TimedPage
from kvstore.server.state.data import ShardData
from kvstore.server.state.leases import Leases
from kvstore.server.state.timers import Timers


def read_page(
    store: ShardData, operation: Scan, *, start: bytes, end: bytes, revision: int, key_bytes_max: int
) -> Page:
    """start and end are full keys inside the shard; revision is the shard's."""
    pairs, bound = store.page(
        start, end, limit=operation.limit, bytes_max=operation.bytes_max, reverse=operation.reverse
    )
    items = [
        Item(key[KEYSPACE_PREFIX_BYTES:], one.value, one.mod_revision, one.create_revision, one.version)
        for key, one in pairs
    ]
    cursor = None
    if bound is not None:
        last = bound[KEYSPACE_PREFIX_BYTES:]
        cursor = last if operation.reverse else next_key(last, key_bytes_max)
    return Page(items, cursor, revision)


def scan_result(operation: Scan, page: Page, prefix: bytes, timers: Timers, leases: Leases) -> Page | Counted:
    """Convert a page to the result that this kind of scan returns."""
    if type(operation) is Count:
        return Counted(len(page.items), page.cursor, page.revision)
    if type(operation) is ScanKeys:
        keys = [Item(one.key, b"", one.mod_revision, one.create_revision, one.version) for one in page.items]
        return Page(keys, page.cursor, page.revision)
    if type(operation) is ScanTtls:
        ttls_ms = [timers.left_ms(prefix + item.key) for item in page.items]
        ids = [found.lease if (found := leases.of_key(prefix + item.key)) else 0 for item in page.items]
        return TimedPage(page.items, page.cursor, page.revision, ttls_ms, ids if any(ids) else [])
    return page


def next_key(key: bytes, key_bytes_max: int = KEY_BYTES_MAX) -> bytes | None:
    """The smallest valid key after `key`, within the length limit, or None if there is none."""
    return key_after(key, key_bytes_max) or None
