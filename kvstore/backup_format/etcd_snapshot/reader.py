"""Reads a bbolt file, and checks each page that it visits. Every call blocks.

Invariant: a page is visited at most once, so any file is read in time proportional to its size.
Invariant: memory holds one path of the tree and one byte per page. The file is not mapped.
"""

import hashlib
import os
import struct
from collections.abc import Iterator
from typing import IO, NamedTuple

from kvstore.backup_format.etcd_snapshot import pages
from kvstore.backup_format.etcd_snapshot.pages import (
    BRANCH_ELEMENT,
    BUCKET_HEADER,
    CHECKSUM,
    LEAF_ELEMENT,
    META,
    PAGE_HEADER,
)
from kvstore.base.limits import KIB, MIB

PAGE_SIZES = tuple(KIB << shift for shift in range(7))  # bbolt uses that of the operating system
LEAF_BYTES_MAX = 64 * MIB  # bbolt keeps up to four values together, and etcd advises against values over 10 MiB
BRANCH_BYTES_MAX = 1 * MIB
DEPTH_MAX = 32  # each branch has two children or more
_HEADER_BYTES = PAGE_HEADER.size
_ELEMENT_BYTES = LEAF_ELEMENT.size  # and of a branch's
_META_BYTES = _HEADER_BYTES + META.size + CHECKSUM.size
_PAGE_ID = struct.Struct("<Q")
_LONG_FREELIST = 0xFFFF  # as a count: the first id is the real count


class BadSnapshot(ValueError):
    """The file is damaged, is not etcd's, or is being changed."""


class Meta(NamedTuple):
    magic: int
    version: int
    page_bytes: int
    flags: int
    root: int
    sequence: int
    freelist: int
    page_count: int
    txid: int


class Leaf(NamedTuple):
    offset: int  # of `data` in the file
    data: bytes
    entries: list[tuple[bytes, int, int, int]]  # key, flags, and the start and end of the value in `data`


def _read_meta(file: IO[bytes], offset: int) -> Meta | None:
    file.seek(offset)
    data = file.read(_META_BYTES)
    if len(data) < _META_BYTES:
        return None
    meta = Meta(*META.unpack_from(data, _HEADER_BYTES))
    intact = CHECKSUM.pack(pages.checksum(data[_HEADER_BYTES : -CHECKSUM.size])) == data[-CHECKSUM.size :]
    known = (meta.magic, meta.version) == (pages.MAGIC, pages.VERSION) and meta.page_bytes in PAGE_SIZES
    return meta if intact and known and offset in (0, meta.page_bytes) else None


def valid_metas(file: IO[bytes]) -> list[Meta]:
    """The intact meta pages. If the first is torn, the page size is unknown, so each is tried."""
    first = _read_meta(file, 0)
    second = next(
        filter(None, (_read_meta(file, size) for size in ([first.page_bytes] if first else PAGE_SIZES))), None
    )
    return [meta for meta in (first, second) if meta]


class Database:
    """`file` must be unbuffered, so that changes show. Methods raise BadSnapshot or OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._opened = self._state()
        self._size, metas = self._opened
        if not metas:
            raise BadSnapshot("neither meta page is intact")
        self.torn = len(metas) == 1
        self._meta = meta = max(metas, key=lambda one: one.txid)
        self.used_bytes = meta.page_count * meta.page_bytes
        if self._size < self.used_bytes:
            raise BadSnapshot(f"it is truncated: it has {self._size:,} of {self.used_bytes:,} bytes")
        if self._size % meta.page_bytes not in (0, pages.HASH_BYTES):
            raise BadSnapshot("it ends with neither a whole page nor a whole checksum")
        self.has_checksum = self._size % meta.page_bytes == pages.HASH_BYTES
        self._visited = bytearray(meta.page_count)

    def _state(self) -> tuple[int, list[Meta]]:
        return self._file.seek(0, os.SEEK_END), valid_metas(self._file)

    def check_unchanged(self) -> None:
        """bbolt overwrites a page in use only after a commit, which changes a meta page."""
        if self._state() != self._opened:
            raise BadSnapshot("it changed while it was read")

    def read(self, offset: int, size: int) -> bytes:
        self._file.seek(offset)
        data = self._file.read(size)
        if len(data) != size:
            raise BadSnapshot("it changed while it was read")
        return data

    def digest(self) -> bytes:
        """The SHA-256 of the database, which must match the one that ends a snapshot."""
        end = self._size - pages.HASH_BYTES if self.has_checksum else self.used_bytes
        digest = hashlib.sha256()
        for offset in range(0, end, MIB):
            digest.update(self.read(offset, min(MIB, end - offset)))
        if self.has_checksum and self.read(end, pages.HASH_BYTES) != digest.digest():
            raise BadSnapshot("its SHA-256 checksum does not match")
        return digest.digest()

    def buckets(self) -> Iterator[tuple[bytes, Iterator[Leaf]]]:
        """The name and the leaves of each top-level bucket. Call it once."""
        self._claim_freelist()
        for leaf in self._walk(self._meta.root, b"", None, 0):
            for name, flags, start, end in leaf.entries:
                if flags != pages.BUCKET_ELEMENT or end - start < BUCKET_HEADER.size:
                    raise BadSnapshot(f"the top-level entry at byte {leaf.offset + start:,} is not a bucket")
                if root := BUCKET_HEADER.unpack_from(leaf.data, start)[0]:
                    yield name, self._walk(root, b"", None, 0)
                else:
                    start += BUCKET_HEADER.size
                    yield name, iter([_leaf(leaf.offset + start, leaf.data[start:end], b"", None)])

    def _claim(self, first: int, count: int) -> None:
        if first < 2 or first + count > len(self._visited):
            raise BadSnapshot(f"page {first:,} is out of bounds")
        if self._visited.find(1, first, first + count) >= 0:
            raise BadSnapshot(f"page {first:,} is used twice, or is both used and free")
        self._visited[first : first + count] = b"\1" * count

    def _open_page(self, page: int) -> tuple[bytes, int, int, int]:
        """The first page of a node, its type, its count and the node's size."""
        self._claim(page, 1)
        page_bytes = self._meta.page_bytes
        data = self.read(page * page_bytes, page_bytes)
        stated, kind, count, overflow = PAGE_HEADER.unpack_from(data)
        if stated != page:
            raise BadSnapshot(f"page {page:,} has the id {stated:,}")
        if overflow:
            self._claim(page + 1, overflow)
        return data, kind, count, (1 + overflow) * page_bytes

    def _claim_freelist(self) -> None:
        """etcd does not usually store the list. If it did, no tree may use a page on it."""
        if (page := self._meta.freelist) == pages.NO_FREELIST:
            return
        data, kind, count, size = self._open_page(page)
        start = _HEADER_BYTES
        if count == _LONG_FREELIST:
            count, start = _PAGE_ID.unpack_from(data, start)[0], start + _PAGE_ID.size
        end = start + count * _PAGE_ID.size
        if kind != pages.FREELIST_PAGE or end > size:
            raise BadSnapshot(f"page {page:,} is not a list of free pages")
        for offset in range(start, end, MIB):
            ids = self.read(page * self._meta.page_bytes + offset, min(MIB, end - offset))
            for (free,) in _PAGE_ID.iter_unpack(ids):
                self._claim(free, 1)

    def _walk(self, page: int, low: bytes, high: bytes | None, depth: int) -> Iterator[Leaf]:
        """The leaves under a page, whose keys must be in [low, high)."""
        data, kind, count, size = self._open_page(page)
        offset = page * self._meta.page_bytes
        if kind not in (pages.LEAF_PAGE, pages.BRANCH_PAGE):
            raise BadSnapshot(f"page {page:,} is neither a branch nor a leaf")
        if size > (LEAF_BYTES_MAX if kind == pages.LEAF_PAGE else BRANCH_BYTES_MAX) or depth > DEPTH_MAX:
            raise BadSnapshot(f"page {page:,} is too large or too deep in its tree")
        if not count and (depth or kind == pages.BRANCH_PAGE):
            raise BadSnapshot(f"page {page:,} is empty")
        if size > len(data):
            data = self.read(offset, size)
        if kind == pages.LEAF_PAGE:
            yield _leaf(offset, data, low, high)
            return
        keys, children = _branch(offset, data, low, high)
        for child, first, after in zip(children, keys, [*keys[1:], high], strict=True):
            yield from self._walk(child, first, after, depth + 1)


def _malformed(offset: int, fault: str) -> BadSnapshot:
    return BadSnapshot(f"the page at byte {offset:,} has {fault}")


def _elements(offset: int, data: bytes, kind: int) -> bytes:
    if len(data) >= _HEADER_BYTES:
        _, stated, count, _ = PAGE_HEADER.unpack_from(data)
        if stated == kind and (end := _HEADER_BYTES + count * _ELEMENT_BYTES) <= len(data):
            return data[_HEADER_BYTES:end]
    raise _malformed(offset, "a wrong header")


def _leaf(offset: int, data: bytes, low: bytes, high: bytes | None) -> Leaf:
    """bbolt leaves no gaps between entries, so a wrong count, position or size shows as a gap or an overlap."""
    elements = _elements(offset, data, pages.LEAF_PAGE)
    entries = []
    element, end, last = _HEADER_BYTES, _HEADER_BYTES + len(elements), b""
    for flags, position, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(elements):
        if element + position != end:
            raise _malformed(offset, "a misplaced entry")
        start = end + key_bytes
        key = data[end:start]
        if key <= last:
            raise _malformed(offset, "keys out of order")
        element, end, last = element + _ELEMENT_BYTES, start + value_bytes, key
        entries.append((key, flags, start, end))
    if end > len(data):
        raise _malformed(offset, "an entry that ends outside it")
    if entries and (entries[0][0] < low or (high is not None and last >= high)):
        raise _malformed(offset, "keys outside its parent's range")
    return Leaf(offset, data, entries)


def _branch(offset: int, data: bytes, low: bytes, high: bytes | None) -> tuple[list[bytes], list[int]]:
    elements = _elements(offset, data, pages.BRANCH_PAGE)
    keys: list[bytes] = []
    children = []
    end = _HEADER_BYTES + len(elements)
    for number, (position, key_bytes, child) in enumerate(BRANCH_ELEMENT.iter_unpack(elements)):
        if _HEADER_BYTES + number * _ELEMENT_BYTES + position != end or end + key_bytes > len(data):
            raise _malformed(offset, "a misplaced entry")
        key = data[end : end + key_bytes]
        if key < low or (keys and key <= keys[-1]) or (high is not None and key >= high):
            raise _malformed(offset, "keys out of order")
        keys.append(key)
        children.append(child)
        end += key_bytes
    return keys, children
