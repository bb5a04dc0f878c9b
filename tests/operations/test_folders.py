"""For seeded keys and shards, a listing equals the grouping of all keys, and skips over each folder's keys."""

from bisect import bisect_left
from random import Random

import pytest

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.key_ranges import key_after, prefix_end
from kvstore.operations import Delete, Item, Page, Put
from kvstore.operations.folders import KEYS_PER_CHILD, PROBE_KEYS, Level, Listing
from kvstore.operations.workspace import ChildCursor, Workspace
from tests.operations.folders import expected, names


class Store:
    """Sorted keys. With `rng`, each scan meets a shard boundary at a new place."""

    def __init__(self, keys, rng=None):
        self.keys, self.rng, self.scans, self.read = sorted(keys), rng, 0, 0

    def scan(self, scan):
        start, end, cursor = scan.start, scan.end, None
        if self.rng and start < (cut := word(self.rng)) and (not end or cut < end):
            start, end, cursor = (cut, end, cut) if scan.reverse else (start, cut, cut)
        keys = self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, end) if end else None]
        taken = (keys[::-1] if scan.reverse else keys)[: scan.limit]
        if len(taken) < len(keys):
            cursor = taken[-1] if scan.reverse else key_after(taken[-1])
        self.scans, self.read = self.scans + 1, self.read + len(taken)
        return Page([Item(key, b"", 1, 1, 1) for key in taken], cursor, 1)

    def list(self, level, bounds, limit=None):
        listing, children = Listing(level, bounds, limit), []
        while listing.more:
            children += listing.take(self.scan(listing.request()))
        return children, listing.rest


def word(rng, low=1, high=5):
    return bytes(rng.choices(b"\0/a\xff", k=rng.randint(low, high)))


def case(rng):
    level = Level(prefix=word(rng, 0, 2), delimiter=word(rng, 1, 2), reverse=rng.random() < 0.5)
    return {word(rng) for _ in range(rng.choice([3, 40, 300]))}, level, (level.prefix, prefix_end(level.prefix))


def test_pages_have_no_repeats_or_gaps():
    for seed in range(400):
        rng = Random(seed)
        keys, level, whole = case(rng)
        store, children, rest = Store(keys, rng), [], whole
        while rest is not None:
            page, rest = store.list(level, rest, limit := rng.choice([1, 3, 1_000]))
            assert len(page) <= limit
            children += page
            if page and rng.random() < 0.5:
                rest = level.beyond(page[-1].key, whole)
        assert names(children) == expected(keys, level.prefix, level.delimiter, level.reverse), seed


def test_a_transaction_lists_its_own_writes():
    for seed in range(300):
        rng = Random(seed)
        keys, level, whole = case(rng)
        store, workspace = Store(keys, rng), Workspace()
        for key in [word(rng) for _ in range(20)]:
            if rng.random() < 0.4:
                workspace.write(Put(0, key, b""))
                keys.add(key)
            elif rng.random() < 0.9:
                workspace.write(Delete(0, key))
                keys.discard(key)
            else:
                workspace.delete_range(key, prefix_end(key))
                keys = {one for one in keys if not one.startswith(key)}
        cursor, children = ChildCursor(workspace, level, whole, limit := rng.choice([None, 0, 2])), []
        while (scan := cursor.request()) is not None:
            children += cursor.items(store.scan(scan))
        assert names(children) == expected(keys, level.prefix, level.delimiter, level.reverse)[:limit], seed


@pytest.mark.parametrize("reverse", [False, True])
def test_a_large_folder_costs_one_small_scan(reverse):
    store = Store(b"%d/%05d" % (folder, key) for folder in range(5) for key in range(10_000))
    children, _ = store.list(Level(prefix=b"", delimiter=b"/", reverse=reverse), (b"", b""))
    assert len(children) == 5
    assert (store.scans, store.read) == (6, 5 * PROBE_KEYS)


@pytest.mark.parametrize("size", [1, 3])
def test_small_folders_share_scans(size):
    store = Store(b"%04d/%d" % (folder, key) for folder in range(3_000) for key in range(size))
    children, _ = store.list(Level(prefix=b"", delimiter=b"/"), (b"", b""))
    assert len(children) == 3_000
    assert store.scans <= 5 + 3 * size
    assert store.read <= KEYS_PER_CHILD * 3_000


def test_bad_delimiters_are_refused():
    with pytest.raises(Invalid, match="must not be empty"):
        Level(prefix=b"", delimiter=b"")
    with pytest.raises(TooLarge):
        Level(prefix=b"", delimiter=b"/" * 5_000)
