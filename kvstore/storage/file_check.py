"""Checks a closed LMDB file with plain reads, and replaces a damaged one with a copy of what is intact.

Invariant: LMDB does not open the file before the check has passed or the copy is in place.
Invariant: the copy is checked and durable before it replaces the file. A failure or a crash leaves the file as it was.
Invariant: unless the copy lost nothing, the damaged file is kept until its shards have been repaired. So are
           those of two further rewrites in that time.
"""

import logging
import os
import stat
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path

import lmdb

from kvstore.base.errors import StartedTooEarly
from kvstore.base.limits import MIB
from kvstore.storage.errors import DirectoryLost, FileDamaged
from kvstore.storage.inventory.audit import audit_all, read_listed_to
from kvstore.storage.inventory.blocks import END, LOG_LAYOUT, STATE_LAYOUT, Layout
from kvstore.storage.inventory.salvage import refill, salvage
from kvstore.storage.lmdb_env import COPY_FILE, LOCK_FILE, open_environment
from kvstore.storage.lmdb_file import DATA_FILE, readable_metas
from kvstore.storage.lmdb_pages import BadPage, Leaves, Meta, PageFile, Tree, check_allocation
from kvstore.storage.syscalls import sync_path
from kvstore.system.presence import is_absent
from kvstore.system.private_files import FILE_MODE

logger = logging.getLogger(__name__)

DAMAGED_FILE = "data.mdb.damaged"
KEPT_FILES = (DAMAGED_FILE, f"{DAMAGED_FILE}.2", f"{DAMAGED_FILE}.3")  # from successive rewrites
PROBLEMS_MAX = 100
_SPARE_MAP_BYTES = 64 * MIB


@dataclass(frozen=True, slots=True)
class Rewrite:
    """A file that was replaced with a copy."""

    file: str
    reason: str
    lost_records: int | None  # None if an earlier process rewrote it, and did not see the repair through


def layout_of(folder: Path) -> Layout:
    return LOG_LAYOUT if LOG_LAYOUT.file.startswith(f"{folder.name}/") else STATE_LAYOUT


def check_file(folder: Path, *, shared: bool = True) -> list[str]:
    """What is wrong with a directory's `log` or `state` file. Only reads. For `shared`, see `open_inventory`."""
    layout = layout_of(folder)
    try:
        faults = damaged_records(folder / DATA_FILE, layout, shared=shared)
    except FileDamaged as error:
        return [str(error)]
    return [f"{layout.file}: {layout.differs(key, how)}" for key, how in faults]


def damaged_records(path: Path, layout: Layout, *, shared: bool) -> list[tuple[bytes, str]]:
    """Check the whole file, and return the first of the records that a rebuild would repair. Raises FileDamaged."""
    with PageFile(path) as file:
        try:
            meta = file.checked_meta()
            for _ in check_allocation(file, meta, overflow=True):
                pass
        except BadPage as error:
            raise layout.broken(error) from error
        tree = Tree(file, meta)
        faults = audit_all(tree, layout, read_listed_to(tree, meta.transaction, layout, shared=shared))
        first = list(islice(faults, PROBLEMS_MAX))
        for _ in faults:
            pass
        return first


def has_inventory(folder: Path) -> bool:
    """Whether the file's inventory is up to date, although an earlier release may have written to it."""
    with PageFile(folder / DATA_FILE) as file:
        metas = file.newest_first()
        if not metas:
            return False
        return bool(read_listed_to(Tree(file, metas[0]), metas[0].transaction, layout_of(folder), shared=True))


def earlier_rewrite(folder: Path) -> Rewrite | None:
    """The damaged file that is still kept is the durable sign that shards may lack records."""
    if is_absent(folder / DAMAGED_FILE):
        return None
    return Rewrite(layout_of(folder).file, "it was rewritten before this start", None)


def repair_file(folder: Path, *, shared: bool, known: str = "") -> Rewrite | None:
    """Check the file, and replace it if its structure is damaged. Raises DirectoryLost, StartRefused, OSError.

    `known` is damage that was seen earlier. It counts even if the check passes, which may only have read the page
    cache.
    """
    layout, path = layout_of(folder), folder / DATA_FILE
    try:
        damaged_records(path, layout, shared=shared)
    except FileDamaged as error:
        known = error.text
    if not known:
        return None
    logger.error("%s is damaged: %s; copying its intact records to a new file", path, known)
    try:
        lost, exact = _copy_intact(folder, layout, shared=shared, reason=known)
        unused = [name for name in KEPT_FILES if is_absent(folder / name)]
        if (lost or not exact) and unused:
            os.link(path, folder / unused[0])
        (folder / LOCK_FILE).unlink(missing_ok=True)  # it holds the old file's transaction id
        os.replace(folder / COPY_FILE, path)
        sync_path(folder)
    finally:
        (folder / COPY_FILE).unlink(missing_ok=True)
    logger.warning("%s was rewritten; %d records must come from other replicas", path, lost)
    return Rewrite(layout.file, known, lost)


def retry_lost_records(folder: Path) -> None:
    """Take lost records from the damaged files that were kept, in case the disk can read them again. Call it after
    `repair_file`, and only for a file that no earlier release may have written to."""
    for name in KEPT_FILES:
        if not is_absent(folder / name):
            _refill_from(folder / name)


def _refill_from(kept: Path) -> None:
    folder, path = kept.parent, kept.with_name(DATA_FILE)
    map_bytes = path.stat().st_size + 4 * kept.stat().st_size + _SPARE_MAP_BYTES
    try:
        with PageFile(kept) as file, open_environment(folder, map_bytes=map_bytes) as target:
            for meta in file.newest_first()[:1]:
                if count := refill(Tree(file, meta), target, layout_of(folder)):
                    logger.warning("%d records that %s had lost were recovered from %s", count, path, kept)
    except (lmdb.Error, OSError, FileDamaged) as error:  # the node can run without them
        logger.warning("can't recover records from %s: %s", kept, error)


def _copy_intact(folder: Path, layout: Layout, *, shared: bool, reason: str) -> tuple[int, bool]:
    """Return the number of lost records, and whether the copy is certainly of the last transaction.

    LMDB keeps the last two transactions. If the last is beyond repair, the previous one is what a crash before that
    commit would have left. The journal and the log supply the rest, and startup notices if they no longer can.
    """
    path = folder / DATA_FILE
    with PageFile(path) as file:
        metas = [meta for meta in readable_metas(file, path) if meta.transaction]
        for meta in metas:
            for open_tree in (Tree, partial(_complete_leaves, layout=layout)):
                try:
                    tree = open_tree(file, meta)
                    listed_to = read_listed_to(tree, meta.transaction, layout, shared=shared)
                    if listed_to or meta is metas[0]:  # otherwise nothing could prove that no page has been reused
                        return _copy(folder, tree, layout, listed_to), len(metas) == 2 and meta is metas[0]
                except (FileDamaged, BadPage) as error:
                    logger.warning("can't copy transaction %d: %s", meta.transaction, error)
        if file.met_bad_sector:
            reason += "; the disk reported read errors, so check it with `dmesg` and start again if they have passed"
    raise DirectoryLost(f"{path} is damaged beyond repair: {reason}", file=layout.file)


def _complete_leaves(file: PageFile, meta: Meta, *, layout: Layout) -> Tree:
    """The records behind a damaged branch page. Raises FileDamaged or BadPage unless they match the inventory."""
    leaves = Leaves(file, meta)
    if read_listed_to(leaves, meta.transaction, layout, shared=False) != END or any(audit_all(leaves, layout, END)):
        raise layout.broken("its leaf pages do not match its inventory")
    return leaves


def _copy(folder: Path, tree: Tree, layout: Layout, listed_to: bytes) -> int:
    copy, old = folder / COPY_FILE, (folder / DATA_FILE).stat()
    copy.unlink(missing_ok=True)
    map_bytes = 4 * old.st_size + _SPARE_MAP_BYTES
    try:
        with lmdb.open(str(copy), subdir=False, map_size=map_bytes, mode=FILE_MODE, sync=False, meminit=True) as target:
            lost = salvage(tree, tree.loose, target, layout, listed_to)
    except lmdb.Error as error:
        raise StartedTooEarly(
            f"can't write a repaired copy of {folder / DATA_FILE}, which needs up to {old.st_size // MIB + 1} MiB of "
            f"free space: {error}"
        ) from error
    finally:
        Path(f"{copy}-lock").unlink(missing_ok=True)
    copy.chmod(stat.S_IMODE(old.st_mode))
    with suppress(OSError):  # the node must still open the file after root ran an offline tool
        os.chown(copy, old.st_uid, old.st_gid)
    sync_path(copy)
    damaged_records(copy, layout, shared=False)
    return lost
