"""An etcd snapshot, or a member's database file, as the source of an import.

The file is in revision order. An external sort finds each key's latest change; values stay in the file until sent.

Invariant: the whole file is checked, also against the limits, before the source is handed out.
Invariant: a page of keys is returned only if the file was unchanged after its values had been read.
"""

import asyncio
import contextlib
import io
import struct
import sys
import tempfile
from array import array
from collections.abc import AsyncIterator, Iterator
from typing import IO

from kvstore.backup_format.changes import BLOCK_BYTES, Changes, Row, blocks_of, newest
from kvstore.backup_format.etcd_snapshot.contents import ROLES_BUCKET, USERS_BUCKET, Contents
from kvstore.backup_format.etcd_snapshot.reader import BadSnapshot, Database, valid_metas
from kvstore.backup_format.scratch import Scratch, ScratchFailed
from kvstore.base.limits import (
    ETCD_REQUEST_BYTES_MAX,
    LONG_KEY_BYTES_MAX,
    MIB,
    RESTORE_RECORDS_MAX,
    REVISION_RESTORED_MAX,
)
from kvstore.base.text import counted
from kvstore.cli.progress import ProgressLine
from kvstore.cli.records import readable
from kvstore.cli.render import note, warn
from kvstore.cli.text_input import TextInput, UnreadableInput
from kvstore.cli.transfer.etcd_source import Header, Page, SourceKey
from kvstore.operations.leases import LEASE_KEYS_MAX, LEASE_TTL_MS_MAX, SHARD_LEASES_MAX
from kvstore.remote.failure import CommandFailed, describe_os_error
from kvstore.system.threads import in_daemon_thread

SORT_BYTES = 64 * MIB
PAGE_BYTES = 4 * MIB  # of keys and values; one page is sent while the next is read
LEASE_SECONDS_MIN = 2  # etcd also raises a shorter TTL when it starts
_RECORD = struct.Struct("<qqqI")  # in a Row, with the value's offset: create and mod revisions, version, value size
_SIGNATURES = (bytes(8) + b"\x04" + bytes(7) + b"\xed\xda\x0c\xed", bytes(20))  # a meta page, intact or zeroed


def is_database(text: TextInput, source: io.BufferedIOBase) -> bool:
    """Blocks, and consumes nothing. A file whose first page is torn is recognized by its second."""
    if text.head() in _SIGNATURES:
        return True
    if not isinstance(source, io.BufferedReader) or not source.seekable():
        return False
    position = source.tell()
    try:
        return bool(valid_metas(source))
    except OSError:  # reading it as text reports the error
        return False
    finally:
        source.seek(position)


class FileSource:
    """Has the methods of EtcdSource, for one revision and prefix. They raise CommandFailed."""

    def __init__(self, name: str, prefix: bytes, *, skip_bad: bool, allow_stale: bool) -> None:
        self._name = name
        self._prefix = prefix
        self._skip_bad = skip_bad
        self._allow_stale = allow_stale
        self._resources = contextlib.ExitStack()
        self._latest = self._resources.enter_context(contextlib.closing(Scratch(list[Row])))  # in key order
        self._keys = 0
        self._orphans = 0  # keys whose lease is not in the file
        self._pages: Iterator[Page] | None = None
        self._next_page: asyncio.Task[Page] | None = None
        self.skipped = 0

    def load(self, text: TextInput, source: io.BufferedIOBase, progress: ProgressLine) -> None:
        """Check and sort the file. Blocks."""
        with self._reading():
            self._database = database = Database(self._seekable(text, source))
            self._contents = contents = Contents(database)
            try:
                digest = database.digest()
                with contextlib.closing(Changes(SORT_BYTES)) as changes:
                    self._sort(changes, progress)
                    self._check_limits()
                    for block in blocks_of(self._live(newest(changes.sources())), BLOCK_BYTES, RESTORE_RECORDS_MAX):
                        self._latest.write(block)
            finally:
                database.check_unchanged()  # which explains any other failure
        self._check_current()
        self._header = Header(contents.revision, int.from_bytes(digest))  # so that only the same file resumes

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except (BadSnapshot, UnreadableInput) as error:
            hint = "take a new snapshot with etcdctl snapshot save, or copy the file again"
            raise CommandFailed(
                "BAD_INPUT", f"{self._name} is not a usable etcd snapshot: {error}", hint=hint
            ) from None
        except ScratchFailed as error:
            raise CommandFailed("IO_ERROR", str(error)) from None
        except OSError as error:
            raise CommandFailed("IO_ERROR", f"{self._name}: {describe_os_error(error)}") from None

    def _seekable(self, text: TextInput, source: io.BufferedIOBase) -> IO[bytes]:
        """The file itself, or an unnamed copy of a pipe or of compressed data."""
        if isinstance(source, io.BufferedReader) and source.seekable() and not text.compression:
            self._lock(source.fileno())
            return self._resources.enter_context(io.FileIO(source.fileno(), closefd=False))
        try:
            copy = self._resources.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            for data in text.unpacked():
                if not copy.tell() and not valid_metas(io.BytesIO(data)):
                    raise BadSnapshot("neither meta page is intact")
                copy.write(data)
            copy.flush()
        except OSError as error:
            raise ScratchFailed(error) from None
        return copy

    def _lock(self, descriptor: int) -> None:
        """etcd holds an exclusive lock while it runs. Where locks do not work, `check_unchanged` remains."""
        if sys.platform == "win32":
            return
        import fcntl

        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            hint = "stop that etcd, take a snapshot with etcdctl snapshot save, or use --from-etcd"
            raise CommandFailed("REFUSED", f"{self._name} is in use by a running etcd", hint=hint) from None
        except OSError:
            return

    def _sort(self, changes: Changes, progress: ProgressLine) -> None:
        prefix, pack = self._prefix, _RECORD.pack
        for found in self._contents.changes():
            changes.add(
                [
                    (key, pack(create, mod, version, size) if version else b"", offset, lease)
                    for key, create, mod, version, lease, offset, size in found
                    if key.startswith(prefix)
                ]
            )
            progress.advance(keys=len(found), position=0)

    def _check_current(self) -> None:
        if self._allow_stale or (self._database.has_checksum and not self._database.torn):
            return
        cause = "has no checksum, like a member's file, which lacks the writes that are only in etcd's log"
        if self._database.torn:
            cause = "has a damaged meta page, so etcd's last writes may be missing"
        hint = "import a file from etcdctl snapshot save, or accept this one with --allow-stale"
        raise CommandFailed("STALE", f"{self._name} {cause}", hint=hint)

    def _check_limits(self) -> None:
        leases = self._contents.leases
        for what, found, limit in (
            ("the revision", self._contents.revision, REVISION_RESTORED_MAX),
            ("the number of leases", len(leases.ids), SHARD_LEASES_MAX),
            ("a lease's TTL", max(leases.seconds, default=0), LEASE_TTL_MS_MAX // 1_000),
        ):
            if found > limit:
                raise CommandFailed("TOO_LARGE", f"{self._name}: {what} is {found:,}; at most {limit:,} is allowed")

    def _live(self, rows: Iterator[Row]) -> Iterator[Row]:
        """The rows to import. Superseded and deleted ones may exceed the limits."""
        leases = self._contents.leases
        self._attached = attached = array("I", bytes(4 * len(leases.ids)))  # keys per lease
        for row in rows:
            key, record, offset, lease = row
            if not record:
                continue
            _, _, version, size = _RECORD.unpack(record)
            if len(key) > LONG_KEY_BYTES_MAX:
                self._reject(key, f"has {len(key):,} bytes; at most {LONG_KEY_BYTES_MAX:,} are allowed")
            elif size > ETCD_REQUEST_BYTES_MAX:
                self._reject(key, f"has a value of {size:,} bytes; at most {ETCD_REQUEST_BYTES_MAX:,} are allowed")
            elif version > REVISION_RESTORED_MAX:
                self._reject(key, f"has version {version:,}; at most {REVISION_RESTORED_MAX:,} is allowed")
            elif (index := leases.find(lease) if lease else None) is None:
                self._keys += 1
                self._orphans += lease != 0
                yield (key, record, offset, 0) if lease else row
            elif attached[index] == LEASE_KEYS_MAX:
                self._reject(key, f"is on lease {lease:x}, which has more than {LEASE_KEYS_MAX:,} keys")
            else:
                self._keys += 1
                attached[index] += 1
                yield row

    def _reject(self, key: bytes, cause: str) -> None:
        message = f"key {readable(key[:80])}{'...' * (len(key) > 80)} {cause}"
        if not self._skip_bad:
            hint = "remove it from etcd and take another snapshot, or leave it out with --skip-bad"
            raise CommandFailed("TOO_LARGE", f"{self._name}: {message}", hint=hint)
        self.skipped += 1
        note(f"{self._name}: skipped: {message}")

    def warn(self) -> None:
        users, roles = self._contents.entries[USERS_BUCKET], self._contents.entries[ROLES_BUCKET]
        if self._orphans:
            warn(f"the leases of {counted(self._orphans, 'key')} are missing; as in etcd, they never expire")
        if users or roles:
            warn(
                f"etcd's {counted(users, 'user')} and {counted(roles, 'role')} are not imported; "
                "create tokens in their place"
            )

    async def count(self, start: bytes, end: bytes, revision: int = 0) -> Page:
        return Page(self._header, count=self._keys)

    async def page(self, start: bytes, end: bytes, revision: int) -> Page:
        """The first call gives the start; later ones continue from it."""
        pages = self._pages = self._pages or self._read_pages(start)
        page = await (self._next_page or in_daemon_thread(pages.__next__))
        self._next_page = asyncio.create_task(in_daemon_thread(pages.__next__)) if page.more else None
        return page

    def _read_pages(self, start: bytes) -> Iterator[Page]:
        keys: list[SourceKey] = []
        page_bytes = 0
        read = self._database.read
        with self._reading():
            for block in self._latest:
                for key, record, offset, lease in block:
                    if key < start:
                        continue
                    if page_bytes >= PAGE_BYTES or len(keys) == 8 * RESTORE_RECORDS_MAX:
                        self._database.check_unchanged()
                        yield Page(self._header, keys, more=True)
                        keys, page_bytes = [], 0
                    create, mod, version, size = _RECORD.unpack(record)
                    keys.append(SourceKey(key, create, mod, version, read(offset, size), lease))
                    page_bytes += len(key) + size
            self._database.check_unchanged()
        yield Page(self._header, keys)

    async def has_changed(self, start: bytes, end: bytes, revision: int) -> bool:
        """Never: reading a page has checked that."""
        return False

    async def lease_ids(self) -> list[int]:
        return self._contents.leases.ids.tolist()

    async def granted_seconds(self, leases: list[int]) -> list[int]:
        stored = self._contents.leases
        indexes = map(stored.find, leases)
        return [0 if index is None else max(LEASE_SECONDS_MIN, stored.seconds[index]) for index in indexes]

    def remaining_seconds(self) -> Iterator[tuple[int, int]]:
        """The imported leases for which etcd stored a checkpoint, with the time that they had left."""
        leases = self._contents.leases
        for lease, granted, left, keys in zip(
            leases.ids, leases.seconds, leases.remaining_seconds, self._attached, strict=True
        ):
            if 0 < left < granted and (keys or not self._prefix):
                yield lease, left

    async def close(self) -> None:
        if self._next_page is not None:  # its thread is using the files
            await asyncio.gather(self._next_page, return_exceptions=True)
        with contextlib.suppress(OSError):  # a copy that could not be written cannot be flushed either
            self._resources.close()


@contextlib.asynccontextmanager
async def open_file(
    name: str, text: TextInput, source: io.BufferedIOBase, prefix: bytes, *, skip_bad: bool, allow_stale: bool
) -> AsyncIterator[FileSource]:
    """Raises CommandFailed."""
    async with contextlib.AsyncExitStack() as stack:
        file = FileSource(name, prefix, skip_bad=skip_bad, allow_stale=allow_stale)
        stack.push_async_callback(file.close)
        with ProgressLine("checking", unit="changes") as progress:  # here, so that Ctrl-C restores the terminal
            await in_daemon_thread(lambda: file.load(text, source, progress))
        file.warn()
        yield file
