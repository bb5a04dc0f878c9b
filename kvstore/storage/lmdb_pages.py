"""Reads the pages of an LMDB data file with plain reads, and checks their structure.

LMDB trusts its pages: on a damaged one it may return too little, loop, or kill the process. This module trusts nothing.

Layout: LMDB 0.9 and 1.0 (`mdb.c`: MDB_meta, MDB_db, MDB_page, MDB_node), 64-bit, native byte order, one unnamed
database.

Invariant: this module neither maps the file nor passes it to LMDB.
Invariant: whatever the file holds, a walk ends, and raises nothing but BadPage and OSError.
"""

import errno
import mmap
import os
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from operator import lt
from pathlib import Path

from kvstore.storage.errors import UNREADABLE

META_PAGES = 2
NO_PAGE = (1 << 64) - 1
MAGIC = 0xBEEFC0DE
UNWRITTEN_BYTES_MAX = 1 << 30  # a file may lack its last pages, if the transaction that took them also freed them

_DB = struct.Struct("=IHHQQQQQ")  # pad (the page size), flags, depth, branch, leaf, overflow, entries, root
_META_HEAD = struct.Struct("=IIQQ")  # magic, version, address, map size
_META_TAIL = struct.Struct("=QQ")  # last page, transaction
_NODE = struct.Struct("=IHH")  # data size (of a branch: low bits of the child), flags (high bits), key size
_U64 = struct.Struct("=Q")

_P_BRANCH, _P_LEAF, _P_OVERFLOW, _P_META = 0x01, 0x02, 0x04, 0x08
_F_BIGDATA = 0x01
_HEAD_PADDING = 8  # two unused bytes begin this far before the end of a page's header
_DEPTH_MAX = 32
_KEY_BYTES_MAX = 511
_FREE_FLAGS = (0x0008, 0x4008)  # integer keys, and possibly a file that was created without a folder of its own
_PAGE_SIZES = [1 << shift for shift in range(9, 17)]
_DIRECT_BYTES = 4_096  # the alignment of reads that bypass the page cache

Pair = tuple[bytes, bytes]


class BadPage(Exception):
    def __init__(self, page: int, text: str) -> None:
        super().__init__(f"page {page} {text}")
        self.page = page


OnBadPage = Callable[[BadPage], None]


def refuse(error: BadPage) -> None:
    """The `OnBadPage` that ends a walk. Any other makes it skip what cannot be read."""
    raise error


@dataclass(frozen=True, slots=True)
class Format:
    release: tuple[int, int]  # of LMDB
    version: int  # MDB_DATA_VERSION
    page_head: struct.Struct  # page number, flags, and the two ends of the page's free space
    offset_base: int  # where offsets within a page are counted from
    key_padding: int  # 1 if a leaf's keys are padded to an even length
    reference_bytes: int  # what a leaf holds of a value in overflow pages


FORMATS = (
    Format((0, 9), 1, struct.Struct("=Q2xHHH"), offset_base=0, key_padding=0, reference_bytes=8),
    Format((1, 0), 3, struct.Struct("=Q10xHHH"), offset_base=24, key_padding=1, reference_bytes=24),
)
META_BYTES = max(one.page_head.size for one in FORMATS) + _META_HEAD.size + 2 * _DB.size + _META_TAIL.size


@dataclass(frozen=True, slots=True)
class Root:
    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    page: int
    padding: int  # the page size in the tree of free pages, and otherwise 0

    @property
    def pages(self) -> int:
        return self.branch_pages + self.leaf_pages + self.overflow_pages


@dataclass(frozen=True, slots=True)
class Meta:
    format: Format
    page_bytes: int
    free: Root  # the tree that lists the free pages
    main: Root
    last_page: int
    transaction: int


class PageFile:
    """An open data file. With `direct`, reads go to the disk instead of the page cache, where that is possible."""

    def __init__(self, path: Path, *, direct: bool = False) -> None:
        self._descriptor = os.open(path, os.O_RDONLY)
        self._direct: int | None = None
        self.read_bytes = 0
        self.met_bad_sector = False
        if direct and hasattr(os, "O_DIRECT"):
            with suppress(OSError):
                self._direct = os.open(path, os.O_RDONLY | os.O_DIRECT)

    def __enter__(self) -> PageFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._end_direct()
        os.close(self._descriptor)

    def _end_direct(self) -> None:
        if self._direct is not None:
            os.close(self._direct)
            self._direct = None

    @property
    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def read(self, offset: int, size: int) -> bytes:
        """Short at the end of the file, and empty where the disk cannot read it."""
        self.read_bytes += size
        try:
            if self._direct is None or (offset | size) % _DIRECT_BYTES:
                return os.pread(self._descriptor, size, offset)
            with mmap.mmap(-1, size) as aligned:
                return aligned[: os.preadv(self._direct, [aligned], offset)]
        except OSError as error:
            if error.errno == errno.EINVAL and self._direct is not None:  # the file system wants another alignment
                self._end_direct()
                return self.read(offset, size)
            if error.errno in UNREADABLE:
                self.met_bad_sector = True
                return b""
            raise

    def metas(self) -> list[Meta | None]:
        """Both meta pages, in the file's order; None for one that is not valid."""
        first = _parse_meta(self.read(0, _DIRECT_BYTES))
        for page_bytes in [first.page_bytes, *_PAGE_SIZES] if first else _PAGE_SIZES:
            second = _parse_meta(self.read(page_bytes, _DIRECT_BYTES))
            if second is not None and second.page_bytes == page_bytes:
                return [first if first and first.page_bytes == page_bytes else None, second]
        return [first, None]

    def newest_first(self) -> list[Meta]:
        """The valid meta pages."""
        return sorted(filter(None, self.metas()), key=lambda meta: -meta.transaction)

    def checked_meta(self) -> Meta:
        """The meta page that LMDB uses. Raises BadPage unless the two are those of consecutive transactions."""
        even, odd = self.metas()
        if even is None or odd is None:
            raise BadPage(int(even is not None), "is not a valid meta page")
        fresh = even.transaction == odd.transaction == 0
        if not fresh and (even.transaction % 2 or abs(even.transaction - odd.transaction) != 1):
            raise BadPage(0, f"has transaction {even.transaction}, and page 1 has {odd.transaction}")
        for page, meta in enumerate((even, odd)):
            if meta.free.flags not in _FREE_FLAGS:
                raise BadPage(page, "has unexpected flags")
        newest = max(even, odd, key=lambda meta: meta.transaction)
        if newest.main.flags or newest.main.padding:
            raise BadPage(newest.transaction % 2, "has unexpected flags")
        return newest


def _parse_meta(raw: bytes) -> Meta | None:
    if len(raw) < META_BYTES:
        return None
    for one in FORMATS:
        _, flags, _, _ = one.page_head.unpack_from(raw)
        magic, version, _, _ = _META_HEAD.unpack_from(raw, one.page_head.size)
        if flags & _P_META and magic == MAGIC and version == one.version:
            break
    else:
        return None
    at = one.page_head.size + _META_HEAD.size
    free, main = (_DB.unpack_from(raw, at + number * _DB.size) for number in range(2))
    last_page, transaction = _META_TAIL.unpack_from(raw, at + 2 * _DB.size)
    if free[0] not in _PAGE_SIZES:
        return None
    roots = [Root(db[1], db[2], db[3], db[4], db[5], db[7], db[0]) for db in (free, main)]
    return Meta(one, free[0], roots[0], roots[1], last_page, transaction)


class Tree:
    """The records of one meta page, or with `free`, its lists of free pages. Implements `inventory.audit.Source`."""

    def __init__(self, file: PageFile, meta: Meta, *, free: bool = False) -> None:
        self._file = file
        self._format = meta.format
        self._page_bytes = meta.page_bytes
        self._head_bytes = meta.format.page_head.size
        self._pages = min(meta.last_page + 1, file.size // meta.page_bytes)
        self._root = meta.free if free else meta.main
        self._ordered = not free  # those keys are integers in native byte order
        self._skipped: set[int] = set()

    def steps(self, low: bytes, on_bad: OnBadPage = refuse) -> Iterator[list[Pair]]:
        """The pairs from `low` on, in order, in lists that hold one page and at most one large record."""
        for page, start, end in self._leaves(low, on_bad, lambda _: None):
            try:
                raw, nodes, keys = self._leaf(page, start, end)
            except BadPage as error:
                self._skipped.add(page)
                on_bad(error)
                continue
            some: list[Pair] = []
            first = bisect_left(keys, low) if low else 0
            for key, (at, size, large) in zip(keys[first:], nodes[first:], strict=True):
                if not large:
                    some.append((key, raw[at : at + size]))
                    continue
                if some:
                    yield some
                    some = []
                try:
                    yield [(key, self._large(raw, at, size))]
                except BadPage as error:
                    on_bad(error)
            if some:
                yield some

    def pages(self, *, overflow: bool) -> Iterator[range]:
        """The numbers of the branch and leaf pages. Finding the `overflow` pages as well takes reading the leaves."""
        branches: list[int] = []
        for page, start, end in self._leaves(b"", refuse, branches.append):
            while branches:
                yield range(branches[-1], branches.pop() + 1)
            yield range(page, page + 1)
            if overflow:
                raw, nodes, _ = self._leaf(page, start, end)
                yield from (self._extent(raw, at, size) for at, size, large in nodes if large)

    def clearing_writes(self) -> Iterator[tuple[int, bytes]]:
        """The (offset, data) that zero every byte of the tree's pages that is in no header, index, key or value."""
        branches: list[int] = []
        for page, start, end in self._leaves(b"", refuse, branches.append):
            while branches:
                branch = branches.pop()
                raw = self._read(branch)
                offsets, _ = self._offsets(raw, branch, _P_BRANCH)
                ends = [at + _NODE.size + _NODE.unpack_from(raw, at)[2] for at in offsets]
                yield branch * self._page_bytes, self._cleared(raw, ends)
            raw, nodes, keys = self._leaf(page, start, end)
            ends = [at + (self._format.reference_bytes if large else size) for at, size, large in nodes]
            if self._format.key_padding:
                ends += [at - 1 for (at, _, _), key in zip(nodes, keys, strict=True) if len(key) & 1]
            yield page * self._page_bytes, self._cleared(raw, ends)
            for at, size, large in nodes:
                if large:
                    extent = self._extent(raw, at, size)
                    value = extent.start * self._page_bytes + self._head_bytes
                    yield value - _HEAD_PADDING, bytes(2)
                    yield value + size, bytes(extent.stop * self._page_bytes - value - size)

    def _cleared(self, raw: bytes, ends: list[int]) -> bytes:
        """A branch or leaf page with zeros in its free space, and in the padding after each of `ends` that is odd."""
        _, _, lower, upper = self._format.page_head.unpack_from(raw)
        page, base, padding = bytearray(raw), self._format.offset_base, self._head_bytes - _HEAD_PADDING
        page[padding : padding + 2] = bytes(2)
        page[base + lower : base + upper] = bytes(upper - lower)
        for end in ends:
            if end & 1 and end < len(page):
                page[end] = 0
        return bytes(page)

    def loose(self, wanted: Callable[[bytes], bool]) -> Iterator[Pair]:
        """Whatever looks like a record with a `wanted` key, in any page: live, freed, or skipped by `steps`."""
        for page in range(META_PAGES, self._pages):
            raw = self._file.read(page * self._page_bytes, self._page_bytes)
            try:
                offsets: range | list[int] = self._offsets(raw, page, _P_LEAF)[0]
            except BadPage:
                offsets = []
            if page in self._skipped:
                offsets = range(self._head_bytes, len(raw) - _NODE.size, 2)
            for offset in offsets:
                size, flags, key_bytes = _NODE.unpack_from(raw, offset)
                key = raw[offset + _NODE.size : offset + _NODE.size + key_bytes]
                if flags > _F_BIGDATA or not 0 < key_bytes <= _KEY_BYTES_MAX or not wanted(key):
                    continue
                at = offset + _NODE.size + key_bytes + (key_bytes & self._format.key_padding)
                with suppress(BadPage):
                    yield key, self._large(raw, at, size, checked=False) if flags else raw[at : at + size]

    def _leaves(
        self, low: bytes, on_bad: OnBadPage, on_branch: Callable[[int], None]
    ) -> Iterator[tuple[int, bytes, bytes | None]]:
        """Each leaf from the one that covers `low`, with the bounds [start, end) of its keys."""
        root = self._root
        if root.page == NO_PAGE and not root.depth:
            return
        if not 0 < root.depth <= _DEPTH_MAX:
            on_bad(BadPage(root.page, f"is the root of a tree of depth {root.depth}"))
            return
        seen: set[int] = set()  # branch pages: one that occurred twice could multiply the walk at every level
        waiting: list[tuple[int, int, bytes, bytes | None]] = [(root.page, root.depth, b"", None)]
        while waiting:
            page, depth, start, end = waiting.pop()
            if depth == 1:
                yield page, start, end
                continue
            try:
                if page in seen:
                    raise BadPage(page, "occurs twice in the tree")
                seen.add(page)
                children, keys = self._branch(page, start, end)
            except BadPage as error:
                on_bad(error)
                continue
            on_branch(page)
            starts, ends = [start, *keys], [*keys, end]
            first = bisect_right(keys, low) if low else 0
            waiting += [(children[at], depth - 1, starts[at], ends[at]) for at in reversed(range(first, len(children)))]

    def _read(self, page: int, count: int = 1) -> bytes:
        if not META_PAGES <= page <= self._pages - count:
            raise BadPage(page, "is outside the file")
        raw = self._file.read(page * self._page_bytes, count * self._page_bytes)
        if len(raw) < count * self._page_bytes:
            raise BadPage(page, "cannot be read")
        return raw

    def _offsets(self, raw: bytes, page: int, kind: int) -> tuple[list[int], int]:
        """Where the page's nodes begin, and how many bytes they must fill."""
        if len(raw) < self._page_bytes:
            raise BadPage(page, "cannot be read")
        number, flags, lower, upper = self._format.page_head.unpack_from(raw)
        base = self._format.offset_base
        if (
            number != page
            or flags != kind
            or not self._head_bytes < lower + base <= upper + base < len(raw)
            or lower % 2
        ):
            raise BadPage(page, "has an invalid header")
        count = (lower + base - self._head_bytes) // 2
        offsets = [base + offset for offset in struct.unpack_from(f"={count}H", raw, self._head_bytes)]
        if min(offsets) != upper + base or max(offsets) > len(raw) - _NODE.size:
            raise BadPage(page, "has an invalid index")
        return offsets, len(raw) - upper - base

    def _branch(self, page: int, start: bytes, end: bytes | None) -> tuple[list[int], list[bytes]]:
        """The children, and the keys between them."""
        raw = self._read(page)
        offsets, unfilled = self._offsets(raw, page, _P_BRANCH)
        children, keys = [], []
        for offset in offsets:
            low_bits, high_bits, key_bytes = _NODE.unpack_from(raw, offset)
            children.append(low_bits | high_bits << 32)
            keys.append(raw[offset + _NODE.size : offset + _NODE.size + key_bytes])
            unfilled -= _NODE.size + key_bytes + (key_bytes & 1)
        self._check_nodes(page, unfilled, keys[1:], start, end)  # LMDB ignores the first key
        return children, keys[1:]

    def _leaf(
        self, page: int, start: bytes, end: bytes | None
    ) -> tuple[bytes, list[tuple[int, int, int]], list[bytes]]:
        """The page, each record's (offset, size, whether it is in overflow pages), and the keys."""
        raw = self._read(page)
        offsets, unfilled = self._offsets(raw, page, _P_LEAF)
        padding, reference_bytes, unpack = self._format.key_padding, self._format.reference_bytes, _NODE.unpack_from
        nodes, keys = [], []
        for offset in offsets:
            size, flags, key_bytes = unpack(raw, offset)
            if flags > _F_BIGDATA or not 0 < key_bytes <= _KEY_BYTES_MAX:
                raise BadPage(page, "has an invalid node")
            at = offset + 8 + key_bytes
            keys.append(raw[offset + 8 : at])
            at += key_bytes & padding
            nodes.append((at, size, flags))
            unfilled -= (at + (reference_bytes if flags else size) - offset + 1) & ~1
        self._check_nodes(page, unfilled, keys, start, end)
        return raw, nodes, keys

    def _check_nodes(self, page: int, unfilled: int, keys: list[bytes], start: bytes, end: bytes | None) -> None:
        """LMDB leaves no gaps between nodes, so their sizes prove that the index lists them all."""
        if unfilled:
            raise BadPage(page, "has nodes that its index does not list")
        if not (self._ordered and keys):
            return
        if keys[0] < start or (end is not None and keys[-1] >= end) or not all(map(lt, keys, keys[1:])):
            raise BadPage(page, "has keys that are out of order")

    def _extent(self, leaf: bytes, at: int, size: int) -> range:
        """The overflow pages of a record. They may be more than it needs, if it has replaced a larger one."""
        first = self._first_overflow(leaf, at)
        return range(first, first + self._overflow_count(self._read(first), first, size))

    def _large(self, leaf: bytes, at: int, size: int, *, checked: bool = True) -> bytes:
        first = self._first_overflow(leaf, at)
        raw = self._read(first)
        if checked:  # before the rest is read: the size may be damaged
            self._overflow_count(raw, first, size)
        if rest := (self._head_bytes + size - 1) // self._page_bytes:
            raw += self._read(first + 1, rest)
        return raw[self._head_bytes : self._head_bytes + size]

    @staticmethod
    def _first_overflow(leaf: bytes, at: int) -> int:
        return int(_U64.unpack_from(leaf, at)[0]) if at + _U64.size <= len(leaf) else NO_PAGE

    def _overflow_count(self, raw: bytes, page: int, size: int) -> int:
        number, flags, _, _ = self._format.page_head.unpack_from(raw)
        (count,) = struct.unpack_from("=I", raw, self._head_bytes - 4)
        fits = self._head_bytes + size <= count * self._page_bytes and page + count <= self._pages
        if number != page or flags != _P_OVERFLOW or not fits:
            raise BadPage(page, "is not the start of a large record")
        return int(count)


class Leaves(Tree):
    """A tree without its branch pages: every leaf that is not listed as free, in the order of its keys.

    Only the inventory can tell whether these are all, and the right ones.
    """

    def __init__(self, file: PageFile, meta: Meta) -> None:
        """Reads the whole file. Raises BadPage if the lists of free pages are damaged."""
        super().__init__(file, meta)
        free = Tree(file, meta, free=True)
        unused = {page for pages in chain(_free_lists(free, meta), free.pages(overflow=True)) for page in pages}
        found = []
        for page in range(META_PAGES, self._pages):
            if page not in unused:
                with suppress(BadPage):
                    found.append((self._leaf(page, b"", None)[2][0], page))
        found.sort()
        self._starts, self._numbers = [start for start, _ in found], [page for _, page in found]

    def _leaves(
        self, low: bytes, on_bad: OnBadPage, on_branch: Callable[[int], None]
    ) -> Iterator[tuple[int, bytes, bytes | None]]:
        starts = self._starts
        for at in range(max(bisect_right(starts, low) - 1, 0), len(starts)):
            yield self._numbers[at], starts[at], starts[at + 1] if at + 1 < len(starts) else None


def check_allocation(file: PageFile, meta: Meta, *, overflow: bool) -> Iterator[None]:
    """Check in steps that each page is either in use or free, once. Raises BadPage.

    LMDB would overwrite a live page that is listed as free. Without `overflow`, those pages are only counted.
    """
    main, free = Tree(file, meta), Tree(file, meta, free=True)
    count, where = meta.last_page + 1, meta.transaction % 2
    unlisted = count - META_PAGES - meta.main.pages - meta.free.pages
    if unlisted < 0 or count * meta.page_bytes > file.size + UNWRITTEN_BYTES_MAX:
        raise BadPage(where, "has invalid page counts")
    taken = bytearray(-(-count // 8))

    def take(page: int) -> None:
        if not META_PAGES <= page < count or taken[page >> 3] & 1 << (page & 7):
            raise BadPage(page, "is outside the file, or is used or listed as free twice")
        taken[page >> 3] |= 1 << (page & 7)

    for tree, root, whole in ((main, meta.main, overflow), (free, meta.free, True)):
        expected = root.pages if whole else root.pages - root.overflow_pages
        for extent in tree.pages(overflow=whole):
            for page in extent:
                take(page)
            expected -= len(extent)
            yield
        if expected:
            raise BadPage(where, "has invalid page counts")
    for listed in _free_lists(free, meta):
        for page in listed:
            take(page)
        unlisted -= len(listed)
        yield
    if unlisted:
        raise BadPage(meta.free.page, f"leads to lists of free pages that are off by {unlisted}")


def _free_lists(free: Tree, meta: Meta) -> Iterator[Sequence[int]]:
    """The numbers of the free pages, by the transaction that freed them. Raises BadPage."""
    previous = -1
    for key, raw in chain.from_iterable(free.steps(b"")):
        freed_by = _U64.unpack(key)[0] if len(key) == _U64.size else -1
        if not previous < freed_by <= meta.transaction or not raw or len(raw) % _U64.size:
            raise BadPage(meta.free.page, "leads to an invalid list of free pages")
        previous = freed_by
        numbers = memoryview(raw).cast("Q")
        if numbers[0] >= len(numbers):  # LMDB would take whatever follows the list for free pages
            raise BadPage(meta.free.page, "leads to a list of free pages that is shorter than its count")
        yield numbers[1 : 1 + numbers[0]]
