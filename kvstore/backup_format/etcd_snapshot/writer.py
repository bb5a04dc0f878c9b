"""Writes a bbolt file front to back, so that it can be streamed.

The meta pages come first, and name the root and the page count. A pass over the sizes of the entries therefore plans
every leaf before the entries are read. The order is: meta pages, an empty free list, each bucket's leaves and then its
branches level by level, and the root bucket.

Invariant: every page is in use, and every branch has at least two children, as bbolt requires when it deletes.
"""

from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from itertools import islice, pairwise
from typing import NamedTuple

from kvstore.backup_format.etcd_snapshot import pages
from kvstore.backup_format.etcd_snapshot.pages import BRANCH_ELEMENT, LEAF_ELEMENT, PAGE_BYTES, PAGE_HEADER

KEY_BYTES_MAX = 24
CHILDREN_MAX = (PAGE_BYTES - PAGE_HEADER.size) // (BRANCH_ELEMENT.size + KEY_BYTES_MAX)  # a branch is one page
LEAF_BYTES = 8 * PAGE_BYTES  # exceeded only by a single entry; leaves of one page would be up to half padding
_FREELIST = 2  # its page

Pair = tuple[bytes, bytes]


class Bucket(NamedTuple):
    """Both are in key order, and are read once."""

    sizes: Iterable[int]  # of each key plus its value
    pairs: Iterable[Pair]

    @classmethod
    def of(cls, values: Mapping[bytes, bytes]) -> Bucket:
        pairs = sorted(values.items())
        return cls([len(key) + len(value) for key, value in pairs], pairs)


class Database:
    def __init__(self, buckets: Mapping[bytes, Bucket]) -> None:
        self._trees = {name: _Tree(buckets[name]) for name in sorted(buckets)}
        self._root = _FREELIST + 1 + sum(tree.pages for tree in self._trees.values())
        self.size = (self._root + 1) * PAGE_BYTES

    def pieces(self) -> Iterator[bytes]:
        """The file's `size` bytes."""
        yield self._meta(0)
        yield self._meta(1)
        yield _page(_FREELIST, pages.FREELIST_PAGE, 0, [])
        roots, page = [], _FREELIST + 1
        for name, tree in self._trees.items():
            roots.append((name, pages.BUCKET_HEADER.pack((yield from tree.pieces(page)), 0)))
            page += tree.pages
        root = _leaf(self._root, roots, pages.BUCKET_ELEMENT)
        assert len(root) == PAGE_BYTES, "too many buckets"
        yield root

    def _meta(self, page: int) -> bytes:
        meta = pages.META.pack(
            pages.MAGIC, pages.VERSION, PAGE_BYTES, 0, self._root, 0, _FREELIST, self._root + 1, page
        )
        return _page(page, pages.META_PAGE, 0, [meta, pages.CHECKSUM.pack(pages.checksum(meta))])


class _Tree:
    def __init__(self, bucket: Bucket) -> None:
        self._pairs = iter(bucket.pairs)
        self._counts: list[int] = []  # of each leaf's entries
        self.pages = 0
        count, used = 0, PAGE_HEADER.size
        for size in bucket.sizes:
            size += LEAF_ELEMENT.size
            if used + size > LEAF_BYTES and count:
                self._plan_leaf(count, used)
                count, used = 0, PAGE_HEADER.size
            count += 1
            used += size
        self._plan_leaf(count, used)
        level = len(self._counts)
        while level > 1:
            level = _branches(level)
            self.pages += level

    def _plan_leaf(self, count: int, size: int) -> None:
        self._counts.append(count)
        self.pages += -(-size // PAGE_BYTES)

    def pieces(self, first: int) -> Generator[bytes, None, int]:
        """The pages from `first` on. Returns the root."""
        page = first
        level: list[tuple[bytes, int]] = []  # each page's first key, and its id
        for count in self._counts:
            pairs = list(islice(self._pairs, count))
            assert len(pairs) == count, "a bucket has fewer entries than sizes"
            level.append((pairs[0][0] if pairs else b"", page))
            yield (leaf := _leaf(page, pairs))
            page += len(leaf) // PAGE_BYTES
        while len(level) > 1:
            children, level, branches = level, [], _branches(len(level))
            for start, end in pairwise(len(children) * number // branches for number in range(branches + 1)):
                level.append((children[start][0], page))
                yield _branch(page, children[start:end])
                page += 1
        assert page == first + self.pages and next(self._pairs, None) is None, "a bucket does not match its sizes"
        return level[0][1]


def _branches(children: int) -> int:
    return -(-children // CHILDREN_MAX)


def _leaf(page: int, pairs: Sequence[Pair], flags: int = 0) -> bytes:
    pack, step = LEAF_ELEMENT.pack, LEAF_ELEMENT.size
    elements: list[bytes] = []
    data: list[bytes] = []
    position = step * len(pairs)
    for pair in pairs:
        key_size, value_size = len(pair[0]), len(pair[1])
        elements.append(pack(flags, position, key_size, value_size))
        data += pair
        position += key_size + value_size - step
    return _page(page, pages.LEAF_PAGE, len(pairs), elements + data)


def _branch(page: int, children: Sequence[tuple[bytes, int]]) -> bytes:
    elements, position = [], BRANCH_ELEMENT.size * len(children)
    for key, child in children:
        assert len(key) <= KEY_BYTES_MAX
        elements.append(BRANCH_ELEMENT.pack(position, len(key), child))
        position += len(key) - BRANCH_ELEMENT.size
    return _page(page, pages.BRANCH_PAGE, len(children), elements + [key for key, _ in children])


def _page(page: int, flags: int, count: int, parts: list[bytes]) -> bytes:
    size = PAGE_HEADER.size + sum(map(len, parts))
    header = PAGE_HEADER.pack(page, flags, count, (size - 1) // PAGE_BYTES)
    return b"".join([header, *parts, bytes(-size % PAGE_BYTES)])
