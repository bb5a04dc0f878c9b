"""Reads the pieces of a backup or an archive as rows, checking each against its manifest, and writes rows as a piece.

Invariant: reading ends normally only if the file is exactly the one that the manifest describes.
Invariant: `fetch_ahead` holds at most `parallel` files of PREFETCH_BYTES_MAX each.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

from kvstore.backup_format import frames
from kvstore.backup_format.changes import Row, blocks_of
from kvstore.backup_format.frames import Attributes, BackupDamaged, Compressor, LeaseGrant, PieceEnd, PieceHeader
from kvstore.backup_format.piece import PieceDecoder, PieceInfo
from kvstore.backups.backup.store import Store
from kvstore.base.limits import MIB, SNAPSHOT_CHUNK_BYTES
from kvstore.storage.protocol import Record
from kvstore.storage.records import encode_data
from kvstore.storage.state.chunks import RECORDS_MAX, encode_chunk

PREFETCH_BYTES_MAX = 1 * MIB  # for a larger file, the latency of its request hardly matters
PARALLEL = 8  # requests, for a remote store
RECORD_BYTES_MIN = len(encode_data(b"", Record(b"", 0, 0, 0)))

Advance = Callable[[int, int], None]
"""Reports progress: the number and stored bytes of the records that were just read."""


def no_progress(_records: int, _size: int) -> None:
    return


class PieceFile:
    """Raises BackupDamaged, which names the file, and the store's errors."""

    def __init__(self, store: Store, piece: PieceInfo) -> None:
        self.piece = piece
        self.grants: list[LeaseGrant] = []  # once its first block has been read
        self.fetched: Future[list[bytes]] | None = None
        self._store = store

    def stream(self) -> Iterator[bytes]:
        left = self.piece.file_bytes
        for data in self._store.read(self.piece.file):
            if (left := left - len(data)) < 0:
                raise BackupDamaged("it is longer than its manifest says")
            yield data

    def blocks(self, advance: Advance = no_progress) -> Iterator[list[Row]]:
        name = self.piece.file
        decoder = PieceDecoder()
        check, self.grants = decoder.check, decoder.check.grants
        try:
            for data in self.stream() if self.fetched is None else self.fetched.result():
                for pairs in decoder.feed(data):
                    if check.header != self.piece.header:
                        raise BackupDamaged("it holds another piece than its manifest describes")
                    if pairs:
                        keys, records = zip(*pairs, strict=True)
                        if min(filter(None, map(len, records)), default=RECORD_BYTES_MIN) < RECORD_BYTES_MIN:
                            raise BackupDamaged("a record is too short")
                        advance(len(pairs), sum(map(len, keys)) + sum(map(len, records)))
                        yield list(zip(keys, records, check.ttls_ms, check.leases, strict=True))
            found = decoder.info(name)
        except FileNotFoundError:
            raise BackupDamaged(f"{name} is missing") from None
        except BackupDamaged as error:
            raise BackupDamaged(str(error) if name in str(error) else f"{name}: {error}") from None
        if found != self.piece:
            raise BackupDamaged(f"{name} does not match its manifest entry")

    def check(self, advance: Advance = no_progress) -> None:
        for _ in self.blocks(advance):
            pass


def read_info(store: Store, name: str) -> PieceInfo:
    """Check a piece that no manifest describes yet. Raises BackupDamaged and the store's errors."""
    decoder = PieceDecoder()
    for data in store.read(name):
        for _ in decoder.feed(data):
            pass
    return decoder.info(name)


def fetch_ahead(store: Store, pieces: Iterable[PieceInfo], parallel: int) -> Generator[PieceFile]:
    """Download small files while earlier ones are in use. With `parallel` 1, no thread is started."""
    files = (PieceFile(store, piece) for piece in pieces)
    if parallel <= 1:
        yield from files
        return
    pool = ThreadPoolExecutor(parallel, "fetch")
    try:
        ahead: deque[PieceFile] = deque()
        for file in files:
            if file.piece.file_bytes <= PREFETCH_BYTES_MAX:
                file.fetched = pool.submit(list, file.stream())
            ahead.append(file)
            if len(ahead) >= parallel:
                yield ahead.popleft()
        yield from ahead
    finally:
        pool.shutdown(cancel_futures=True)


def write_piece(
    store: Store, name: str, header: PieceHeader, rows: Iterable[Row], grants: Sequence[LeaseGrant] = ()
) -> PieceInfo:
    """`rows` must be in order and within the header's range. Nothing is stored if their iteration fails."""
    sha256, compressor = hashlib.sha256(), Compressor(enabled=True)
    file_bytes = blocks = records = size = expiring = 0
    with store.upload(name) as upload:

        def write(frame: bytes) -> None:
            nonlocal file_bytes
            upload.write(frame)
            sha256.update(frame)
            file_bytes += len(frame)

        write(frames.encode_header(header))
        for first in range(0, len(grants), RECORDS_MAX):
            write(frames.encode_leases(list(grants[first : first + RECORDS_MAX])))
        for block in blocks_of(rows, SNAPSHOT_CHUNK_BYTES, RECORDS_MAX):
            ttls_ms, leases = [row[2] for row in block], [row[3] for row in block]
            if lifetimes := 2 * len(block) - ttls_ms.count(0) - leases.count(0):
                write(frames.encode_attributes(Attributes(ttls_ms=ttls_ms, leases=leases if any(leases) else None)))
            write(compressor.frame(encode_chunk(header.shard, blocks, [row[:2] for row in block], last=False)))
            blocks += 1
            records += len(block)
            size += sum([len(row[0]) + len(row[1]) for row in block])
            expiring += lifetimes
        write(compressor.frame(encode_chunk(header.shard, blocks, [], last=True)))
        write(frames.encode_end(PieceEnd(blocks + 1, records, size)))
        upload.commit()
    return PieceInfo(
        file=name,
        sha256=sha256.hexdigest(),
        file_bytes=file_bytes,
        records=records,
        size=size,
        header=header,
        expiring=expiring,
        leases=len(grants),
    )
