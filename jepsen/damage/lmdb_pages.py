"""Maps the live pages of an LMDB 0.9 file (64-bit, little-endian), following the structures in `mdb.c`.

    page      number (8) | unused (2) | flags (2) | end of pointers (2) | start of nodes (2) | pointers | ... | nodes
    overflow  number (8) | unused (2) | flags (2) | page count (4) | value, continued in the following pages
    node      size of the value, or child page (4) | flags, or more of the child page (2) | key size (2) | key | value
    meta      page header | magic | version | address | map size | free tree | main tree | last page | transaction

Invariant: any bytes can be mapped. What does not fit the format is listed in `faults`, and is not followed.
"""

import struct
from dataclasses import dataclass, field

from jepsen.damage.blocks import Block, Kind, Part

_PAGE = struct.Struct("<Q2xHHH")
_NODE = struct.Struct("<IHH")
_META = struct.Struct("<16xII16x" + "I36xQ" + "32xQQ" + "QQ")
# In a meta page. Only this parser reads it, to notice lost records. A node would never repair it, so it is not damaged.
RECORD_COUNT = range(120, 128)
_MAGIC, _VERSION = 0xBEEFC0DE, 1
_BRANCH, _LEAF, _OVERFLOW = 1, 2, 4
_IN_OVERFLOW = 1
_NO_PAGE = (1 << 64) - 1
_PAGE_SIZES = (4_096, 8_192, 16_384, 32_768)
_DEPTH_MAX = 32
_LEAKED_PAGES_MAX = 1_024  # a few pages that are neither free nor in use do no harm


@dataclass(slots=True)
class PageMap:
    pages: list[Block] = field(default_factory=list)  # both meta pages, and all that the newer one leads to
    records: dict[bytes, bytes] = field(default_factory=dict)
    free: set[int] = field(default_factory=set)
    faults: list[str] = field(default_factory=list)


def map_pages(file: bytes) -> PageMap:
    return _Walk(file).run()


class _Walk:
    def __init__(self, file: bytes) -> None:
        self._file = file
        self._size = next((size for size in _PAGE_SIZES if self._meta(size) is not None), _PAGE_SIZES[0])
        self._seen: set[int] = set()
        self._last_key = b""
        self._map = PageMap()

    def _meta(self, offset: int) -> tuple[int, int, int, int, int] | None:
        """The transaction, the roots of the free and the main tree, the record count and the last page."""
        if len(self._file) < offset + _META.size:
            return None
        magic, version, _, free, count, main, last, transaction = _META.unpack_from(self._file, offset)
        return (transaction, free, main, count, last) if (magic, version) == (_MAGIC, _VERSION) else None

    def run(self) -> PageMap:
        found, metas = self._map, []
        for number in (0, 1):
            if (meta := self._meta(number * self._size)) is None:
                found.faults.append(f"page {number} is not a meta page")
                continue
            metas.append(meta)
            page = self._add(Kind.META, number)
            page.use(Part.HEADER, 0, _PAGE.size)
            page.use(Part.VALUE, _PAGE.size, RECORD_COUNT.start)
            page.use(Part.VALUE, RECORD_COUNT.stop, _META.size)
        if metas:
            _, free_root, main_root, count, last = max(metas)
            for root, is_main in ((free_root, False), (main_root, True)):
                if root != _NO_PAGE:
                    self._visit(root, is_main, 1)
            if len(found.records) != count:
                found.faults.append(f"the tree has {len(found.records)} of {count} records")
            known = self._seen | found.free
            if not max(known) <= last < len(known) + _LEAKED_PAGES_MAX:
                found.faults.append(f"the last page is said to be {last}, but {len(known)} pages reach to {max(known)}")
        found.faults += [f"page {number} is both free and in use" for number in sorted(found.free & self._seen)]
        return found

    def _add(self, kind: Kind, number: int) -> Block:
        self._seen.add(number)
        self._map.pages.append(page := Block(kind, number, self._size))
        return page

    def _header(self, number: int, allowed: tuple[int, ...], count: int = 1) -> tuple[int, int, int] | None:
        """The flags and both bounds of a page that has not been seen yet, or None after noting a fault."""
        if number not in self._seen and (number + count) * self._size <= len(self._file):
            own_number, flags, lower, upper = _PAGE.unpack_from(self._file, number * self._size)
            if own_number == number and flags in allowed:
                return flags, lower, upper
        self._map.faults.append(f"page {number} is not the page that its parent expects")
        return None

    def _visit(self, number: int, is_main: bool, depth: int) -> None:
        if (header := self._header(number, (_BRANCH, _LEAF))) is None:
            return
        flags, lower, upper = header
        if not _PAGE.size < lower <= upper <= self._size or depth > _DEPTH_MAX:
            self._map.faults.append(f"page {number} has impossible bounds")
            return
        page = self._add((Kind.LEAF if flags == _LEAF else Kind.BRANCH) if is_main else Kind.FREE_LIST, number)
        page.use(Part.HEADER, 0, _PAGE.size)
        page.use(Part.POINTERS, _PAGE.size, lower)
        content = page.content(self._file)
        for at in struct.unpack_from(f"<{(lower - _PAGE.size) // 2}H", content, _PAGE.size):
            if not upper <= at <= self._size - _NODE.size:
                self._map.faults.append(f"page {number} points outside its nodes")
                return
            low, high, key_size = _NODE.unpack_from(content, at)
            key_end = at + _NODE.size + key_size
            key = content[at + _NODE.size : key_end]
            page.use(Part.NODE_HEADER, at, at + _NODE.size)
            page.use(Part.KEY, at + _NODE.size, key_end)
            if is_main and key:
                page.keys.append(key)
            if flags == _BRANCH:
                self._visit(low | high << 32, is_main, depth + 1)
                continue
            end = key_end + (8 if high & _IN_OVERFLOW else low)
            page.use(Part.VALUE, key_end, end)
            value = content[key_end:end]
            if high & _IN_OVERFLOW:
                value = self._overflow(int.from_bytes(value, "little"), low, key if is_main else None)
            if is_main:
                self._record(number, key, value)
            else:
                self._free(value)

    def _overflow(self, first: int, size: int, key: bytes | None) -> bytes:
        count = -(-(_PAGE.size + size) // self._size)
        if self._header(first, (_OVERFLOW,), count) is None:
            return b""
        for index in range(count):
            page = self._add(Kind.FREE_LIST if key is None else Kind.OVERFLOW, first + index)
            before = index * self._size
            page.use(Part.HEADER, -before, _PAGE.size - before)
            page.use(Part.VALUE, _PAGE.size - before, _PAGE.size + size - before)
            page.keys += [] if key is None else [key]
        start = first * self._size + _PAGE.size
        return self._file[start : start + size]

    def _record(self, number: int, key: bytes, value: bytes) -> None:
        if key <= self._last_key:
            self._map.faults.append(f"page {number} has a key out of order")
        self._last_key = key
        self._map.records[key] = value

    def _free(self, value: bytes) -> None:
        """A count, and that many page numbers."""
        numbers = struct.unpack_from(f"<{len(value) // 8}Q", value)
        if not numbers or numbers[0] >= len(numbers):
            self._map.faults.append("a list of free pages is shorter than its count")
        else:
            self._map.free.update(numbers[1 : 1 + numbers[0]])
