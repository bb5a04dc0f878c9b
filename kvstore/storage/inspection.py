"""Lets the scrub check a file that is in use, a step at a time.

An inspection holds a read transaction, so that LMDB reuses none of the pages that it reads. It does not read through
that transaction: its steps read the disk themselves, on any thread.

Invariant: once `lost` is set, pages may have been reused, and the results of the inspection mean nothing.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from kvstore.base.limits import MIB
from kvstore.storage.file_check import KEPT_FILES
from kvstore.storage.inventory.audit import Audited, Source, TransactionSource, audit, blocks, read_listed_to
from kvstore.storage.inventory.blocks import BOUND_BYTES_MAX
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.lmdb_file import DATA_FILE
from kvstore.storage.lmdb_pages import BadPage, Meta, PageFile, Tree, check_allocation

META_READS = 3  # a commit may rewrite a meta page while it is read
LEAVES_IN_ONE_TRANSACTION_BYTES = 64 * MIB  # reading more would keep too many pages from being reused


class Inspection:
    """The methods that check raise FileDamaged and OSError."""

    def __init__(self, reader: Reader, folder: Path | None, on_close: Callable[[Inspection], None]) -> None:
        self._reader = reader
        self._folder = folder
        self._on_close = on_close
        self.layout = reader.layout
        self.transaction = reader.txn.id()
        self.reads_disk = folder is not None  # otherwise it is simulated, and must run on the loop
        self.read_bytes = 0
        self.lost = False

    def __enter__(self) -> Inspection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if not self.lost:
            self.lost = True
            self._reader.close()
            self._on_close(self)

    def check_records(self, low: bytes, bytes_max: int, damaged_values: Collection[bytes] = ()) -> Audited:
        with self._source() as (source, listed_to):
            return audit(source, self.layout, listed_to, low, bytes_max=bytes_max, damaged_values=damaged_values)

    def check_allocation(self, bytes_max: int) -> Iterator[None]:
        """See `lmdb_pages.check_allocation`. Each step reads about `bytes_max`."""
        if self._folder is None:
            return
        with self._pages() as (file, meta):
            overflow = meta.main.leaf_pages * meta.page_bytes <= LEAVES_IN_ONE_TRANSACTION_BYTES
            for _ in check_allocation(file, meta, overflow=overflow and meta.main.overflow_pages > 0):
                if file.read_bytes >= bytes_max:
                    self.read_bytes += file.read_bytes
                    file.read_bytes = 0
                    yield

    def links(self) -> Iterator[bytes]:
        """The links of `long_keys`."""
        with self._source() as (source, listed_to):
            for block in blocks(source, self.layout, b"", listed_to):
                yield from (key for key in block.keys if len(key) > BOUND_BYTES_MAX)

    @contextmanager
    def _source(self) -> Iterator[tuple[Source, bytes]]:
        """The newest committed state, and its `listed_to`."""
        if self._folder is None:
            yield TransactionSource(self._reader), self._reader.listed_to
            return
        with self._pages() as (file, meta):
            tree = Tree(file, meta)
            yield tree, read_listed_to(tree, meta.transaction, self.layout, shared=False)

    @contextmanager
    def _pages(self) -> Iterator[tuple[PageFile, Meta]]:
        assert self._folder is not None
        with PageFile(self._folder / DATA_FILE, direct=True) as file:
            try:
                yield file, self._meta(file)
            except BadPage as error:
                raise self.layout.broken(error) from error
            finally:
                self.read_bytes += file.read_bytes

    def _meta(self, file: PageFile) -> Meta:
        for _ in range(META_READS - 1):
            try:
                return self._current(file.checked_meta())
            except BadPage:
                pass
        return self._current(file.checked_meta())

    def _current(self, meta: Meta) -> Meta:
        if meta.transaction < self.transaction:
            raise BadPage(self.transaction % 2, "has lost its last write")
        return meta


class Inspections:
    """The open inspections of one store, which must `close` them before it moves or replaces its map."""

    def __init__(self, begin: Callable[[], Reader], folder: Path | None) -> None:
        self._begin = begin
        self._folder = folder
        self._open: list[Inspection] = []

    def open(self) -> Inspection:
        """Raises FileDamaged."""
        self._open.append(Inspection(self._begin(), self._folder, self._open.remove))
        return self._open[-1]

    def close(self) -> None:
        while self._open:
            self._open[-1].close()

    def discard_damaged_file(self) -> None:
        """Delete the files that earlier repairs replaced. Raises OSError."""
        if self._folder is not None:
            for name in reversed(KEPT_FILES):  # the first one stands for all
                (self._folder / name).unlink(missing_ok=True)
