"""Detects a truncated LMDB data file with plain reads, before LMDB maps it.

Reading a mapped page past the end of a file kills the process with SIGBUS. The newer meta page gives the last page
number, but a valid file can be shorter: LMDB does not write pages allocated and freed in one transaction. For a short
file, we therefore walk the trees and check that every reachable page is present.

Layout: LMDB 0.9 and 1.0 (`mdb.c`: MDB_meta, MDB_db, MDB_page, MDB_node), 64-bit, native byte order.

Invariant: an unsupported format prevents startup; it is never reported as lost data.
Invariant: this module neither maps the file nor passes it to LMDB.
"""

from __future__ import annotations

import os
import struct
from dataclasses import dataclass
from pathlib import Path

import lmdb

from kvstore.base.errors import StartRefused
from kvstore.storage.errors import DirectoryLost

DATA_FILE = "data.mdb"

_MAGIC = 0xBEEFC0DE
_DB = struct.Struct(
    "=IHHQQQQQ"
)  # pad (of the free tree: the page size), flags, depth, branch, leaf, overflow, entries, root
_META_HEAD = struct.Struct("=IIQQ")  # magic, version, address, map size
_META_TAIL = struct.Struct("=QQ")  # last page, transaction
_NODE = struct.Struct("=HHHH")  # low and high half of the data size or child page, flags, key size

_P_BRANCH, _P_LEAF, _P_META = 0x01, 0x02, 0x08
_F_BIGDATA = 0x01
_NO_PAGE = (1 << 64) - 1
_DEPTH_MAX = 32


@dataclass(frozen=True, slots=True)
class _Layout:
    release: tuple[int, int]  # of LMDB
    version: int  # MDB_DATA_VERSION
    page_head: struct.Struct  # unpacks to the flags and the end of the node offsets
    offset_base: int  # where offsets within a page are counted from
    key_alignment: int


_LAYOUTS = (
    _Layout((0, 9), 1, struct.Struct("=10xHH2x"), offset_base=0, key_alignment=1),
    _Layout((1, 0), 3, struct.Struct("=18xHH2x"), offset_base=24, key_alignment=2),
)
_META_BYTES = max(one.page_head.size for one in _LAYOUTS) + _META_HEAD.size + 2 * _DB.size + _META_TAIL.size


@dataclass(frozen=True, slots=True)
class _Tree:
    depth: int
    overflow_pages: int
    root: int


@dataclass(frozen=True, slots=True)
class _Meta:
    layout: _Layout
    page_bytes: int
    trees: tuple[_Tree, _Tree]  # free pages, main
    last_page: int
    transaction: int


def check_data_file(folder: Path) -> None:
    """Raise DirectoryLost if the data file is truncated or invalid. A missing file counts as new.

    Raises StartRefused if the installed `lmdb` package cannot read the file's format.
    """
    path = folder / DATA_FILE
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return
    try:
        file_bytes = os.fstat(descriptor).st_size
        if file_bytes == 0:
            return  # created, and the process died before LMDB wrote its first pages
        meta = _newest_meta(descriptor, file_bytes)
        if meta is None:
            _refuse_unknown_format(path, os.pread(descriptor, _META_BYTES, 0))
            raise DirectoryLost(f"{path} has no valid LMDB meta page; its data is lost")
        _require_engine(path, meta.layout)
        if file_bytes < (meta.last_page + 1) * meta.page_bytes and not _all_pages_inside(descriptor, meta, file_bytes):
            raise DirectoryLost(
                f"{path} is truncated: it has {file_bytes} bytes, expected "
                f"{(meta.last_page + 1) * meta.page_bytes}; its data is lost"
            )
    finally:
        os.close(descriptor)


def _refuse_unknown_format(path: Path, head: bytes) -> None:
    _, _, rest = head.partition(struct.pack("=I", _MAGIC))
    if len(rest) >= 4 and (version := struct.unpack_from("=I", rest)[0]) not in {one.version for one in _LAYOUTS}:
        raise StartRefused(
            f"{path} has LMDB data format {version}, which this version of kvstore cannot read. The file is unchanged: "
            "start the node with the versions of kvstore and lmdb that wrote it"
        )


def _require_engine(path: Path, layout: _Layout) -> None:
    major, minor = layout.release
    try:
        engine = lmdb.version(lib_version=major)
    except (TypeError, lmdb.Error):  # a single engine: lmdb before 3.0, or a build against the system's library
        engine = lmdb.version()
    if engine[0] != major:
        raise StartRefused(
            f"{path} was written by LMDB {major}.{minor}, which the installed lmdb package cannot read. The file is "
            "unchanged: install a build that reads both formats with `pip install --force-reinstall 'lmdb>=3,<4'`"
        )


def _newest_meta(descriptor: int, file_bytes: int) -> _Meta | None:
    first = _parse_meta(os.pread(descriptor, _META_BYTES, 0))
    metas = [first]
    # The second meta page follows the first. If the first is unreadable, try every page size.
    for page_bytes in [first.page_bytes] if first else [1 << shift for shift in range(9, 17)]:
        second = _parse_meta(os.pread(descriptor, _META_BYTES, page_bytes))
        if second is not None and second.page_bytes == page_bytes:
            metas.append(second)
    found = [meta for meta in metas if meta is not None]
    if not found:
        return None
    newest = max(found, key=lambda meta: meta.transaction)
    return newest if file_bytes >= 2 * newest.page_bytes else None


def _parse_meta(raw: bytes) -> _Meta | None:
    if len(raw) < _META_BYTES:
        return None
    for layout in _LAYOUTS:
        flags, _ = layout.page_head.unpack_from(raw)
        magic, version, _, _ = _META_HEAD.unpack_from(raw, layout.page_head.size)
        if flags & _P_META and magic == _MAGIC and version == layout.version:
            break
    else:
        return None
    at = layout.page_head.size + _META_HEAD.size
    free, main = (_DB.unpack_from(raw, at + number * _DB.size) for number in range(2))
    last_page, transaction = _META_TAIL.unpack_from(raw, at + 2 * _DB.size)
    page_bytes = free[0]
    if page_bytes < 512 or page_bytes > 65536 or page_bytes & (page_bytes - 1):
        return None
    trees = (_Tree(free[2], free[5], free[7]), _Tree(main[2], main[5], main[7]))
    return _Meta(layout, page_bytes, trees, last_page, transaction)


def _all_pages_inside(descriptor: int, meta: _Meta, file_bytes: int) -> bool:
    pages = file_bytes // meta.page_bytes
    return all(_tree_inside(descriptor, meta.layout, meta.page_bytes, pages, tree) for tree in meta.trees)


def _tree_inside(descriptor: int, layout: _Layout, page_bytes: int, pages: int, tree: _Tree) -> bool:
    """Walk the branch pages, and also the leaves if the tree has overflow pages."""
    if tree.root == _NO_PAGE:
        return True
    if tree.depth > _DEPTH_MAX:
        return False
    level = [tree.root]
    for _ in range(tree.depth - 1):
        if any(page >= pages for page in level):
            return False
        children: list[int] = []
        for page in level:
            found = _children(layout, os.pread(descriptor, page_bytes, page * page_bytes))
            if found is None:
                return False
            children.extend(found)
        level = children
    if any(page >= pages for page in level):
        return False
    if tree.overflow_pages == 0:
        return True
    return all(_overflow_inside(descriptor, layout, page_bytes, pages, page) for page in level)


def _nodes(layout: _Layout, raw: bytes, kind: int) -> list[int] | None:
    """Offsets of the page's nodes, or None when it is not a page of that kind."""
    head = layout.page_head
    if len(raw) < head.size:
        return None
    flags, lower = head.unpack_from(raw)
    lower += layout.offset_base
    if not flags & kind or lower < head.size or lower > len(raw):
        return None
    count = (lower - head.size) // 2
    offsets = [layout.offset_base + offset for offset in struct.unpack_from(f"={count}H", raw, head.size)]
    return offsets if all(offset + _NODE.size <= len(raw) for offset in offsets) else None


def _children(layout: _Layout, raw: bytes) -> list[int] | None:
    offsets = _nodes(layout, raw, _P_BRANCH)
    if offsets is None:
        return None
    children = []
    for offset in offsets:
        low, high, top, _ = _NODE.unpack_from(raw, offset)
        children.append(low | high << 16 | top << 32)
    return children


def _overflow_inside(descriptor: int, layout: _Layout, page_bytes: int, pages: int, page: int) -> bool:
    raw = os.pread(descriptor, page_bytes, page * page_bytes)
    offsets = _nodes(layout, raw, _P_LEAF)
    if offsets is None:
        return False
    for offset in offsets:
        low, high, flags, key_bytes = _NODE.unpack_from(raw, offset)
        if not flags & _F_BIGDATA:
            continue
        at = offset + _NODE.size + key_bytes + -key_bytes % layout.key_alignment
        if at + 8 > len(raw):
            return False
        (first,) = struct.unpack_from("=Q", raw, at)
        value_bytes = low | high << 16
        last = first + (layout.page_head.size + value_bytes - 1) // page_bytes
        if last >= pages:
            return False
    return True
