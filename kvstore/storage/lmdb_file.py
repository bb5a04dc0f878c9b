"""Detects a truncated LMDB data file with plain reads, before LMDB maps it.

Reading a mapped page past the end of a file kills the process with SIGBUS. The newer meta page gives the last page
number, but a valid file can be shorter: LMDB does not write pages allocated and freed in one transaction. For a short
file, we therefore walk the trees and check that every reachable page is present.

Invariant: an unsupported format prevents startup; it is never reported as lost data.
"""

import struct
from contextlib import suppress
from pathlib import Path

import lmdb

from kvstore.base.errors import StartRefused
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.lmdb_pages import (
    FORMATS,
    MAGIC,
    META_BYTES,
    META_PAGES,
    UNWRITTEN_BYTES_MAX,
    BadPage,
    Format,
    Meta,
    PageFile,
    Tree,
)

DATA_FILE = "data.mdb"


def check_data_file(folder: Path) -> None:
    """Raise DirectoryLost if the data file is truncated or invalid. A missing file counts as new.

    Raises StartRefused if the installed `lmdb` package cannot read the file's format.
    """
    path, name = folder / DATA_FILE, f"{folder.name}/{DATA_FILE}"
    try:
        file = PageFile(path)
    except FileNotFoundError:
        return
    with file:
        if file.size == 0:
            return  # created, and the process died before LMDB wrote its first pages
        metas = readable_metas(file, path)
        if not metas or file.size < META_PAGES * metas[0].page_bytes:
            raise DirectoryLost(f"{path} has no valid LMDB meta page; its data is lost", file=name)
        if file.met_bad_sector:
            raise DirectoryLost(f"a meta page of {path} cannot be read", file=name)
        expected = (metas[0].last_page + 1) * metas[0].page_bytes
        if file.size < expected and (
            file.size + UNWRITTEN_BYTES_MAX < expected or not _all_pages_inside(file, metas[0])
        ):
            raise DirectoryLost(
                f"{path} is truncated: it has {file.size} bytes, expected {expected}; its data is lost", file=name
            )


def has_bad_meta(folder: Path) -> bool:
    """LMDB refuses such a file with one of many errors, some of which have harmless causes too."""
    with suppress(OSError), PageFile(folder / DATA_FILE) as file:
        try:
            file.checked_meta()
        except BadPage:
            return any(file.metas())
    return False


def readable_metas(file: PageFile, path: Path) -> list[Meta]:
    """The valid meta pages, newest first. Raises StartRefused if the file is in a format that cannot be read."""
    metas = file.newest_first()
    if metas:
        _require_engine(path, metas[0].format)
    else:
        _refuse_unknown_format(path, file.read(0, META_BYTES))
    return metas


def _refuse_unknown_format(path: Path, head: bytes) -> None:
    _, _, rest = head.partition(struct.pack("=I", MAGIC))
    if len(rest) >= 4 and (version := struct.unpack_from("=I", rest)[0]) not in {one.version for one in FORMATS}:
        raise StartRefused(
            f"{path} has LMDB data format {version}, which this version of kvstore cannot read. The file is unchanged: "
            "start the node with the versions of kvstore and lmdb that wrote it"
        )


def _require_engine(path: Path, file_format: Format) -> None:
    major, minor = file_format.release
    try:
        engine = lmdb.version(lib_version=major)
    except lmdb.Error:  # a single engine, in a build against the system's library
        engine = lmdb.version()
    if engine[0] != major:
        raise StartRefused(
            f"{path} was written by LMDB {major}.{minor}, which the installed lmdb package cannot read. The file is "
            "unchanged: install a build that reads both formats with `pip install --force-reinstall 'lmdb>=3,<4'`"
        )


def _all_pages_inside(file: PageFile, meta: Meta) -> bool:
    pages = file.size // meta.page_bytes
    try:
        return all(
            extent.stop <= pages
            for free, root in ((True, meta.free), (False, meta.main))
            for extent in Tree(file, meta, free=free).pages(overflow=root.overflow_pages > 0)
        )
    except BadPage:
        return False
