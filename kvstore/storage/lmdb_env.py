"""Opens LMDB environments and grows their maps at runtime.

Invariant: the file is checked for truncation before LMDB reads it (`lmdb_file`).
Invariant: the map grows only while this process has no open transaction; callers close their readers first.
"""

import mmap
import os
from pathlib import Path

import lmdb

from kvstore.base.errors import DamagedRecord, StartRefused, StorageFault
from kvstore.base.limits import MIB
from kvstore.storage.errors import DirectoryLost, FileDamaged
from kvstore.storage.lmdb_file import DATA_FILE, check_data_file, has_bad_meta
from kvstore.storage.lmdb_pages import META_PAGES, UNWRITTEN_BYTES_MAX
from kvstore.system.private_files import FILE_MODE, make_private_directory

LOCK_FILE = "lock.mdb"
COPY_FILE = "data.mdb.defrag"
READERS_MAX = 128  # the event loop, open snapshots and external tools
_GROW_BYTES_MIN = 1 * MIB
DAMAGE_ERRORS = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.PageFullError,
    lmdb.CursorFullError,
    lmdb.BadTxnError,
    lmdb.BadValsizeError,
    lmdb.IncompatibleError,
    lmdb.InvalidError,
    lmdb.KeyExistsError,
    lmdb.NotFoundError,
    lmdb.MapResizedError,
    lmdb.ProblemError,  # LMDB 1.0
)


def open_environment(folder: Path, *, map_bytes: int) -> lmdb.Environment:
    """Open or create. Raises StartRefused, or DirectoryLost if the file is truncated or invalid."""
    make_private_directory(folder)
    check_data_file(folder)
    (folder / COPY_FILE).unlink(missing_ok=True)  # left by a crash during defragmentation
    try:
        return lmdb.open(
            str(folder),
            map_size=map_bytes,
            mode=FILE_MODE,
            max_dbs=0,
            max_readers=READERS_MAX,
            readahead=True,  # saves disk reads on a cold cache; Linux backs off if it mostly misses
            meminit=True,  # otherwise the unused part of a page takes freed heap memory, such as tokens, to the disk
            sync=True,
            metasync=True,
            writemap=False,  # a writable map would let a stray pointer write into the file
        )
    except (lmdb.Error, OSError) as error:
        if isinstance(error, (*DAMAGE_ERRORS, lmdb.VersionMismatchError)) or has_bad_meta(folder):
            text = f"{folder / DATA_FILE} is not a valid LMDB file: {error}"
            raise DirectoryLost(text, file=f"{folder.name}/{DATA_FILE}") from error
        raise StartRefused(f"can't open {folder / DATA_FILE}: {error}") from error


def grow_map(environment: lmdb.Environment) -> int:
    """Double the map; the new size in bytes. The caller has closed this process's transactions. Raises StorageFault."""
    current = int(environment.info()["map_size"])
    map_bytes = max(2 * current, _GROW_BYTES_MIN)
    try:
        # A failed resize leaves LMDB with no map at all, so check first that the address space is there.
        mmap.mmap(-1, map_bytes - current, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ).close()
        environment.set_mapsize(map_bytes)
    except (lmdb.Error, OSError) as error:
        raise StorageFault(f"can't grow an LMDB map to {map_bytes} bytes: {error}") from error
    return map_bytes


def load_failure(where: object, error: BaseException, *, file: str) -> StartRefused:
    """What to raise when a store fails to load. Only an error that means damage yields DirectoryLost."""
    if isinstance(error, (DamagedRecord, *DAMAGE_ERRORS)):
        return DirectoryLost(f"{where} can't be read: {error}", file=file)
    return StartRefused(f"can't load {where}: {error}")


def commit_failure(where: object, error: lmdb.Error | DamagedRecord, *, file: str) -> StorageFault:
    """The fatal error of a writer thread: FileDamaged, unless the disk or the system refused the write."""
    if isinstance(error, FileDamaged):
        return error
    if isinstance(error, (DamagedRecord, *DAMAGE_ERRORS)):
        return FileDamaged(str(error), file=file)
    return write_failure(where, error)


def write_failure(where: object, error: lmdb.Error | OSError) -> StorageFault:
    """Build the fatal error. It includes the free space because LMDB reports a full disk as an I/O error."""
    space = ""
    if isinstance(where, Path):
        try:
            found = os.statvfs(where)
            space = f" ({found.f_bavail * found.f_frsize} bytes are free on its disk)"
        except OSError as lost:
            space = f" ({lost})"
    return StorageFault(f"{where}: a write failed: {error}{space}")


def ends_in_file(environment: lmdb.Environment) -> bool:
    """Whether the last page is plausible. With a damaged number, the next write could extend the file by terabytes."""
    if not isinstance(environment, lmdb.Environment):  # a simulated one has no pages
        return True
    used = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
    try:
        return used <= os.stat(os.path.join(environment.path(), DATA_FILE)).st_size + UNWRITTEN_BYTES_MAX
    except OSError:  # the disk watch reports a directory that has gone
        return True


def live_bytes(environment: lmdb.Environment) -> int:
    """The size of the file without its free pages."""
    tree = environment.stat()
    return (META_PAGES + tree["branch_pages"] + tree["leaf_pages"] + tree["overflow_pages"]) * tree["psize"]


def sizes(environment: lmdb.Environment, folder: Path) -> dict[str, int]:
    """file_bytes, used_bytes (up to the last page ever used), free_bytes (left in the map), reclaimable_bytes."""
    info = environment.info()
    used = (int(info["last_pgno"]) + 1) * int(environment.stat()["psize"])
    try:
        file_bytes = os.stat(folder / DATA_FILE).st_size
    except FileNotFoundError:  # see server/multiraft/damage/file_watch
        file_bytes = used
    return {
        "file_bytes": file_bytes,
        "used_bytes": used,
        "free_bytes": int(info["map_size"]) - used,
        "reclaimable_bytes": max(0, file_bytes - live_bytes(environment)),
    }
