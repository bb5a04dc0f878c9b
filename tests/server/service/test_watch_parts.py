"""The range index, paging and the buffer of recent changes."""

import random
from itertools import product

from kvstore.base.position import Position
from kvstore.operations import Change, Delta, Found
from kvstore.server.service.watch.deltas import FRAME_BYTES_MAX, between, next_page, size_of
from kvstore.server.service.watch.index import RangeIndex
from kvstore.server.service.watch.recent import BYTES_MAX, Recent
from kvstore.server.service.watch.watcher import Group

LARGE = Found(bytes(500_000), 1, 1, 1)


def test_the_index_agrees_with_a_search_of_all_ranges():
    keys = [bytes(key) for length in range(4) for key in product((0, 1, 255), repeat=length)]
    groups = [Group(start, end, False, False, 0) for start, end in product(keys, keys) if start < end or not end]
    index = RangeIndex()
    for group in groups:
        index.add(group)
    random.Random(1).shuffle(groups)
    changes = [Change(key, 1, None, None) for key in keys[1:]]
    while groups:
        expected = {group: found for group in groups if (found := between(changes, group.start, group.end))}
        hits = [(group, some) for found in index.match(changes) for bucket, some in found for group in bucket]
        matched = {group: found for group, some in hits if (found := between(some, group.start, group.end))}
        assert matched == expected
        for group in groups[:300]:
            index.remove(group)
        del groups[:300]


def test_pages_divide_only_a_revision_that_exceeds_a_frame():
    changes = [Change(b"%02d" % n, at, LARGE, None) for at, keys in enumerate((5, 1, 40, 6), 1) for n in range(keys)]
    position, pages = Position([(b"", 0)], b""), []
    while page := next_page(position, [Delta(b"", b"", 0, 4, changes)], previous=False):
        pages.append([one for delta in page for one in delta.changes])
        for delta in page:
            position.advance(delta.start, delta.end, delta.upto)
    assert [one for page in pages for one in page] == changes
    assert max(size_of(page[:-1]) for page in pages) < FRAME_BYTES_MAX
    assert [{one.revision for one in page} for page in pages] == [{1}, {2}, {3}, {3}, {3}, {4}]


def test_recent_changes_are_bounded_and_never_cross_a_gap():
    recent = Recent()
    for at in (*range(1, 99), 100):
        recent.add(1, Delta(b"", b"", at - 1, at, [Change(b"k", at, LARGE, None)]), 0)
        assert recent.size <= BYTES_MAX
    found = {at: [one.upto for one in recent.after(1, Position([(b"", at)], b""), b"", b"")] for at in (1, 97, 98, 99)}
    assert found == {1: [], 97: [98], 98: [], 99: [100]}
    recent.trim(60)
    assert recent.size == 0
