"""Where an archive's files are kept: the interface, a directory, and encryption on top of any store.

Every call blocks, and a store may be used from several threads. tests/backups/archive/test_stores.py holds all to one
contract.

Invariant: a file is visible only when it is complete and durable, and of two uploads to one name exactly one commits.
           Some buckets promise the latter only for manifests: see s3.py.
Invariant: FileNotFoundError means that the store answered and has no such file. BackupDamaged means that a disk could
           not read it. Any other failure is a StoreError.
"""

import errno
import os
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Protocol, Self, runtime_checkable

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.piece import sync_folder
from kvstore.backups.backup.encryption import Encryptor, Keys, decrypt
from kvstore.base.limits import KIB
from kvstore.storage.syscalls import sync_file
from kvstore.system.private_files import create_private, make_private_directory

READ_BYTES = 256 * KIB
ABANDONED_SECONDS = 24 * 3_600.0  # an unfinished upload of this age has lost its writer
UPLOADS = ".uploads"
LOST_AND_FOUND = "lost+found"  # at the root of a volume, and only for root
RESERVE = tuple(f".reserve/{number}" for number in range(4))  # an inode each, for a marker and its new folders
RESERVE_FILE_BYTES = 64 * KIB
_SEGMENT = r"[^./\\\x00-\x1f\ud800-\udfff][^/\\\x00-\x1f\ud800-\udfff]*"
NAME = re.compile(rf"{_SEGMENT}(/{_SEGMENT})*")
"""A relative path. No part starts with a dot, so a name can neither leave the store nor reach its own files."""
UPLOADS_MAX = 3  # of one file, if they collide


class StoreError(Exception):
    """The store failed or refused. After a failed `commit`, the file may or may not exist."""


class AlreadyExists(StoreError):
    """The name is taken, and the file that has it is unchanged."""


class Collided(StoreError):
    """Another request for the name was in flight, and nothing was stored. The upload must begin again."""


class DiskFull(StoreError):
    """The file system or the quota has no room."""


class Upload(Protocol):
    """A context manager that writes one file. Leaving it without `commit` discards the data."""

    def __enter__(self) -> Self: ...

    def __exit__(self, *details: object) -> None: ...

    def write(self, data: bytes) -> None: ...

    def commit(self) -> None:
        """Publish the file, atomically and durably. Raises AlreadyExists instead of replacing one."""


class Store(Protocol):
    def read(self, name: str) -> Iterator[bytes]:
        """Yield the file in blocks. Errors, including FileNotFoundError, are raised by the iteration."""

    def upload(self, name: str) -> Upload: ...

    def folders(self, prefix: str = "") -> list[str]:
        """The folders directly below `prefix`, which is empty or ends in a slash, sorted. Some may be empty.

        With the file a/b/c, `folders("a/")` is ["b"]. The files in the folders are not listed.
        """

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        """The whole names in [start, end) that start with `prefix`, at any depth, sorted. An empty bound is open."""

    def delete(self, name: str) -> None:
        """Durable on return. A missing file is not an error."""

    def clean(self, older_than_seconds: float = ABANDONED_SECONDS) -> int:
        """Discard the unfinished uploads of killed writers, and return their number."""


class Backend(Store, Protocol):
    """A store that holds bytes as they are given."""

    def replace(self, name: str) -> Upload:
        """Like `upload`, but `commit` replaces the file, or raises FileNotFoundError. Only for a change of keys."""


FileLock = Callable[[str], AbstractContextManager[Callable[[], None]]]
"""Locks the file at a URL, and yields a function that raises StoreError once the lock may have been lost."""


@runtime_checkable
class Lockable(Protocol):
    """A backend whose server may lack conditional writes. It then writes nothing unless `lock` is set."""

    lock: FileLock | None


def check_name(name: str) -> str:
    if not NAME.fullmatch(name):
        raise StoreError(f"{name!r} is not a valid name for a file of an archive")
    return name


def is_listed(name: str, prefix: str, start: str, end: str) -> bool:
    return name.startswith(prefix) and start <= name and (not end or name < end) and bool(NAME.fullmatch(name))


def check_folder(prefix: str) -> str:
    if prefix and not (prefix.endswith("/") and NAME.fullmatch(prefix[:-1])):
        raise StoreError(f"{prefix!r} is not a valid name for a folder of an archive")
    return prefix


def not_found(name: str) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)


def write_file(begin: Callable[[], Upload], blocks: Callable[[], Iterable[bytes]]) -> None:
    """Upload and commit a file whose contents can be read again."""
    for attempt in range(1, UPLOADS_MAX + 1):
        try:
            with begin() as upload:
                for data in blocks():
                    upload.write(data)
                return upload.commit()
        except Collided:
            if attempt == UPLOADS_MAX:
                raise


def put(store: Store, name: str, data: bytes) -> None:
    """Create a small file. Safe to retry: AlreadyExists is raised only if the file has other contents."""
    try:
        write_file(lambda: store.upload(name), lambda: [data])
    except AlreadyExists:
        with suppress(FileNotFoundError):
            if b"".join(store.read(name)) == data:
                return
        raise


class DirectoryStore:
    """Files under `path`, which the first upload creates. The file system must have hard links.

    Invariant: an archive can be pruned on a full disk. Writing to a folder `cuts` sets RESERVE aside, and only the
               markers in a folder `pruned`, which precede every deletion, may use it up.
    Invariant: what root adds to another user's store belongs to that user. A replaced file keeps its owner and mode.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._used_reserve = False

    def read(self, name: str) -> Iterator[bytes]:
        path = self.path / check_name(name)
        with disk_errors(path, reading=True), path.open("rb", buffering=0) as file:
            while data := file.read(READ_BYTES):
                yield data

    def upload(self, name: str) -> Upload:
        folders = check_name(name).split("/")[:-1]
        if "pruned" in folders:
            return BufferedUpload(name, self._create_marker)
        if "cuts" in folders:
            self._fill_reserve()
        return FileUpload(self.path, name, replace=False)

    def _create(self, name: str, data: bytes) -> None:
        with FileUpload(self.path, name, replace=False) as upload:
            upload.write(data)
            upload.commit()

    def _create_marker(self, name: str, data: bytes) -> None:
        try:
            self._create(name, data)
        except DiskFull:
            self._used_reserve = True
            with disk_errors(self.path / name):
                for one in RESERVE:
                    with suppress(FileNotFoundError):
                        (self.path / one).unlink()
                        sync_folder((self.path / one).parent)  # some file systems free blocks only at a commit
            self._create(name, data)

    def _fill_reserve(self) -> None:
        with suppress(StoreError):  # the next cut tries again
            for name in RESERVE:
                if not os.path.exists(self.path / name):
                    self._create(name, secrets.token_bytes(RESERVE_FILE_BYTES))  # a file system may compress zeros

    def replace(self, name: str) -> Upload:
        return FileUpload(self.path, check_name(name), replace=True)

    def folders(self, prefix: str = "") -> list[str]:
        with disk_errors(self.path):
            entries = _entries(self.path / check_folder(prefix))
            return sorted(entry.name for entry in entries if entry.is_dir() and _is_folder_name(prefix + entry.name))

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        folder = prefix[: prefix.rfind("/") + 1]
        with disk_errors(self.path):
            if folder and (not NAME.fullmatch(folder[:-1]) or (self.path / folder).is_file()):
                return []
            return sorted(self._walk(folder, prefix, start, end))

    def _walk(self, folder: str, prefix: str, start: str, end: str) -> Iterator[str]:
        for entry in _entries(self.path / folder):
            name = folder + entry.name
            if not entry.is_dir():
                if is_listed(name, prefix, start, end):
                    yield name
            elif name.startswith(prefix) and _is_folder_name(name):
                below = name + "/"
                if start[: len(below)] <= below and (not end or below < end):
                    yield from self._walk(below, prefix, start, end)

    def delete(self, name: str) -> None:
        path = self.path / check_name(name)
        with disk_errors(path), suppress(FileNotFoundError):
            path.unlink()
            sync_folder(path.parent)

    def clean(self, older_than_seconds: float = ABANDONED_SECONDS) -> int:
        count = 0
        with disk_errors(self.path):
            for entry in _entries(self.path / UPLOADS):
                with suppress(FileNotFoundError):
                    if time.time() - entry.stat().st_mtime >= older_than_seconds:
                        os.unlink(entry)
                        count += 1
        if self._used_reserve:  # this is a prune's last step
            self._used_reserve = False
            self._fill_reserve()
        return count


def _is_folder_name(name: str) -> bool:
    return bool(NAME.fullmatch(name)) and name != LOST_AND_FOUND


def _entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    try:
        entries = os.scandir(folder)
    except FileNotFoundError:
        return
    except PermissionError as error:
        raise StoreError(f"{folder}: {error.strerror}") from None
    with entries:
        yield from entries


@contextmanager
def disk_errors(path: Path, *, reading: bool = False) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"{path}: {error.strerror or error}"
        if reading and isinstance(error, FileNotFoundError):
            raise
        if reading and error.errno == errno.EIO:
            raise BackupDamaged(message) from None
        raise (DiskFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else StoreError)(message) from None


def _other_owner(root: Path) -> os.stat_result | None:
    """If this process is root and the store is another user's: a folder that the user made in it.

    `root` itself does not tell: it may be a mount point, or a user's directory into which root puts its own backup.
    """
    if not hasattr(os, "geteuid") or os.geteuid() != 0:
        return None
    for name in (UPLOADS, "cuts"):  # a copy of an archive may lack the first
        with suppress(FileNotFoundError):
            found = (root / name).stat()
            return found if found.st_uid else None
    return None


def _make_durable_directory(path: Path, owner: os.stat_result | None) -> None:
    missing = [one for one in (path, *path.parents) if not one.exists()]
    for one in reversed(missing):
        make_private_directory(one)
        if owner is not None:
            descriptor = os.open(one, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)  # its owner could swap in a link
            try:
                os.fchown(descriptor, owner.st_uid, owner.st_gid)
            finally:
                os.close(descriptor)
    for one in missing:
        sync_folder(one.parent)


class FileUpload:
    """Writes under UPLOADS, then links the file into place: unlike a rename, a link never replaces."""

    def __init__(self, root: Path, name: str, *, replace: bool) -> None:
        self._path = root / name
        self._part = root / UPLOADS / secrets.token_hex(16)
        self._replace = replace
        with disk_errors(self._path):
            self._owner = _other_owner(root)
            _make_durable_directory(self._part.parent, self._owner)
            self._file = create_private(self._part)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):  # a full disk fails the flush of data that is being discarded
            self._file.close()
        with suppress(OSError):
            self._part.unlink()

    def write(self, data: bytes) -> None:
        with disk_errors(self._path):
            self._file.write(data)

    def commit(self) -> None:
        with disk_errors(self._path):
            self._file.flush()
            self._set_access()
            sync_file(self._file.fileno())
            self._file.close()
            _make_durable_directory(self._path.parent, self._owner)
            published = self._publish()
            sync_folder(self._path.parent)  # even if the name is taken: `put` may find its own earlier attempt there
        if not published:
            raise not_found(str(self._path)) if self._replace else AlreadyExists(f"{self._path} already exists")

    def _set_access(self) -> None:
        model, descriptor = self._owner, self._file.fileno()
        if self._replace and hasattr(os, "fchown"):
            with suppress(FileNotFoundError):
                model = self._path.stat()
                os.fchmod(descriptor, model.st_mode & 0o777)
        if model is not None:
            try:
                os.fchown(descriptor, model.st_uid, model.st_gid)
            except PermissionError:
                if model.st_uid != os.fstat(descriptor).st_uid:  # its owner could no longer read the file
                    raise
                os.fchmod(descriptor, model.st_mode & 0o707)  # not the same group

    def _publish(self) -> bool:
        if self._replace:
            if exists := self._path.exists():
                self._part.replace(self._path)
            return exists
        try:
            os.link(self._part, self._path)
        except FileExistsError:
            return self._part.samefile(self._path)  # NFS may repeat a request that succeeded
        except OSError as error:
            if error.errno in (errno.EPERM, errno.ENOTSUP, errno.ENOSYS):
                raise StoreError(f"{self._path}: an archive needs a file system with hard links") from None
            raise
        return True


class BufferedUpload:
    """Collects the contents in memory, and gives them to `publish` at the commit."""

    def __init__(self, name: str, publish: Callable[[str, bytes], None]) -> None:
        self._name = name
        self._publish = publish
        self._data = bytearray()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._data.clear()

    def write(self, data: bytes) -> None:
        self._data += data

    def commit(self) -> None:
        self._publish(self._name, bytes(self._data))


class EncryptedStore:
    """Encrypts contents, but not names. Without `keys` it stores plaintext, and refuses to read encrypted files.

    `read` also raises KeyMismatch, and BackupDamaged for a file that was altered, renamed or truncated.
    """

    def __init__(self, store: Store, keys: Keys | None) -> None:
        self._store = store
        self._keys = keys

    def read(self, name: str) -> Iterator[bytes]:
        yield from decrypt(self._store.read(name), name, self._keys)

    def upload(self, name: str) -> Upload:
        return EncryptedUpload(self._store.upload(name), name, self._keys)

    def folders(self, prefix: str = "") -> list[str]:
        return self._store.folders(prefix)

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        return self._store.list(prefix, start, end)

    def delete(self, name: str) -> None:
        self._store.delete(name)

    def clean(self, older_than_seconds: float = ABANDONED_SECONDS) -> int:
        return self._store.clean(older_than_seconds)


class EncryptedUpload:
    def __init__(self, upload: Upload, name: str, keys: Keys | None) -> None:
        self._upload = upload
        try:
            self._encryptor = Encryptor(upload.write, name, keys)
        except BaseException:
            upload.__exit__(None, None, None)
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *details: object) -> None:
        self._upload.__exit__(*details)

    def write(self, data: bytes) -> None:
        self._encryptor.write(data)

    def commit(self) -> None:
        self._encryptor.finish()
        self._upload.commit()


class SubStore:
    """The files of `store` below `prefix`, which is empty or ends in a slash.

    It goes above an EncryptedStore, which then authenticates the whole name: a file cannot move between prefixes.
    """

    def __init__(self, store: Store, prefix: str) -> None:
        self._store = store
        self._prefix = check_folder(prefix)

    def read(self, name: str) -> Iterator[bytes]:
        return self._store.read(self._prefix + name)

    def upload(self, name: str) -> Upload:
        return self._store.upload(self._prefix + name)

    def folders(self, prefix: str = "") -> list[str]:
        return self._store.folders(self._prefix + prefix)

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        names = self._store.list(self._prefix + prefix, start and self._prefix + start, end and self._prefix + end)
        return [name.removeprefix(self._prefix) for name in names]

    def delete(self, name: str) -> None:
        self._store.delete(self._prefix + name)

    def clean(self, older_than_seconds: float = ABANDONED_SECONDS) -> int:
        """Cleans all of `store`: an unfinished upload has no name yet."""
        return self._store.clean(older_than_seconds)
