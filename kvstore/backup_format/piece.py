"""Encodes and decodes pieces. A piece is one backup file, covering one key range.

Invariant: `PieceCheck` accepts a record only if its frame, block and record checksums match, and its key is in range
           and in order. Only an increment may have tombstones.
"""

import hashlib
import os
from collections.abc import Callable, Iterator
from itertools import compress
from operator import lt
from pathlib import Path

import msgspec

from kvstore.backup_format.frames import (
    Attributes,
    BackupDamaged,
    Compressor,
    Frame,
    FrameReader,
    Kind,
    LeaseGrant,
    PieceEnd,
    PieceHeader,
    block_of,
    decode_attributes,
    decode_end,
    decode_header,
    decode_leases,
    encode_end,
    encode_frame,
    encode_header,
)
from kvstore.base.errors import DamagedRecord
from kvstore.storage.keys import DATA
from kvstore.storage.records import check_all
from kvstore.storage.state.chunks import Pair, decode_chunk
from kvstore.storage.syscalls import sync_file


class PieceInfo(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A row of the manifest."""

    file: str
    sha256: str  # like file_bytes, before encryption
    file_bytes: int
    records: int
    size: int  # bytes of keys and values as stored
    header: PieceHeader
    expiring: int = 0  # records with a TTL or a lease
    leases: int = 0

    @property
    def range(self) -> tuple[bytes, bytes]:
        return self.header.start, self.header.end


class PieceCheck:
    """Validates a piece's frames in order, and returns each block's (stored key, record) pairs."""

    def __init__(self) -> None:
        self.header: PieceHeader | None = None
        self.end: PieceEnd | None = None
        self.ttls_ms: list[int] = []  # of the latest block's records; 0 = none
        self.leases: list[int] = []  # likewise
        self.grants: list[LeaseGrant] = []
        self._attributes: Attributes | None = None  # of the next block
        self._expiring = 0
        self._last_block = False
        self._blocks = 0
        self._records = 0
        self._size = 0
        self._key = b""  # the last one

    def accept(self, frame: Frame) -> list[Pair]:
        """Raises BackupDamaged."""
        if frame.kind is Kind.FAILED:
            raise BackupDamaged(f"the node aborted the stream: {frame.body.decode('utf-8', 'replace')}")
        if self.end is not None:
            raise BackupDamaged("data follows its end frame")
        if self.header is None:
            if frame.kind is not Kind.HEADER:
                raise BackupDamaged("it does not begin with a header")
            self.header = decode_header(frame.body)
            if not self.header.start < self.header.end:
                raise BackupDamaged("its range is empty")
            return []
        if frame.kind is Kind.END:
            self._accept_end(decode_end(frame.body))
            return []
        if frame.kind is Kind.HEADER:
            raise BackupDamaged("it has a second header")
        if frame.kind is Kind.LEASES:
            if self._blocks:
                raise BackupDamaged("it has leases after a block")
            self.grants += decode_leases(frame.body)
            return []
        if frame.kind is Kind.ATTRIBUTES:
            if self._attributes is not None or self._last_block:
                raise BackupDamaged("it has attributes without a block")
            self._attributes = decode_attributes(frame.body)
            return []
        return self._accept_block(block_of(frame), self.header)

    def _accept_end(self, end: PieceEnd) -> None:
        counted = PieceEnd(self._blocks, self._records, self._size)
        if not self._last_block or end != counted:
            raise BackupDamaged(
                f"its end frame declares {end.blocks} blocks and {end.records} records, but it has {counted}"
            )
        self.end = end

    def _accept_block(self, block: bytes, header: PieceHeader) -> list[Pair]:
        try:
            chunk = decode_chunk(block)
        except DamagedRecord as error:
            raise BackupDamaged(f"block {self._blocks}: {error}") from None
        if chunk.group != header.shard or chunk.number != self._blocks or self._last_block:
            raise BackupDamaged(f"expected block {self._blocks}, found block {chunk.number} of shard {chunk.group}")
        pairs = chunk.pairs()
        if pairs:
            self._accept_records(chunk.flat[::2], chunk.flat[1::2], header)
        self.ttls_ms = [0] * len(pairs) if self._attributes is None else self._attributes.ttls_ms
        if len(self.ttls_ms) != len(pairs):
            raise BackupDamaged(f"block {self._blocks} has {len(pairs)} records but {len(self.ttls_ms)} TTLs")
        self.leases = (self._attributes and self._attributes.leases) or [0] * len(pairs)
        if len(self.leases) != len(pairs):
            raise BackupDamaged(f"block {self._blocks} has {len(pairs)} records but {len(self.leases)} leases")
        self._attributes = None
        self._expiring += 2 * len(pairs) - self.ttls_ms.count(0) - self.leases.count(0)
        self._last_block = chunk.last
        self._blocks += 1
        self._records += len(pairs)
        return pairs

    def _accept_records(self, keys: list[bytes], records: list[bytes], header: PieceHeader) -> None:
        in_order = list(map(lt, [self._key, *keys], keys))
        in_order[0] &= DATA + header.start <= keys[0]
        in_order[-1] &= keys[-1] < DATA + header.end
        if not all(in_order):
            key = keys[in_order.index(False)]
            raise BackupDamaged(f"block {self._blocks}: key {key!r} is out of order or out of range")
        self._key = keys[-1]
        self._size += sum(map(len, keys)) + sum(map(len, records))
        if header.since is not None:  # without its tombstones
            keys, records = list(compress(keys, records)), list(filter(None, records))
        try:
            check_all(keys, records)
        except DamagedRecord as error:
            raise BackupDamaged(f"block {self._blocks}: {error}") from None

    def info(self, file: str, sha256: str, file_bytes: int) -> PieceInfo:
        """Raises BackupDamaged if the piece is not whole."""
        if self.header is None or self.end is None:
            raise BackupDamaged("it is truncated")
        return PieceInfo(
            file=file,
            sha256=sha256,
            file_bytes=file_bytes,
            records=self.end.records,
            size=self.end.size,
            header=self.header,
            expiring=self._expiring,
            leases=len(self.grants),
        )


class PieceEncoder:
    """Validates a piece's frames, and passes the bytes of its file to `write`."""

    def __init__(self, write: Callable[[bytes], object], *, compress: bool) -> None:
        self._sink = write
        self._sha256 = hashlib.sha256()
        self._bytes = 0
        self._compressor = Compressor(enabled=compress)
        self.check = PieceCheck()

    def add(self, frame: Frame) -> int:
        """Validate and write a frame, and return its record count. Raises BackupDamaged."""
        pairs = self.check.accept(frame)
        if frame.kind is Kind.HEADER:
            assert self.check.header is not None
            self._write(encode_header(self.check.header))
        elif frame.kind is Kind.END:
            assert self.check.end is not None
            self._write(encode_end(self.check.end))
        elif frame.kind in (Kind.ATTRIBUTES, Kind.LEASES):
            self._write(encode_frame(frame.kind, frame.body))
        else:
            self._write(self._compressor.frame(block_of(frame)))
        return len(pairs)

    def _write(self, data: bytes) -> None:
        self._sink(data)
        self._sha256.update(data)
        self._bytes += len(data)

    def info(self, name: str) -> PieceInfo:
        """Raises BackupDamaged if the piece is incomplete."""
        return self.check.info(name, self._sha256.hexdigest(), self._bytes)


class PieceDecoder:
    """Validates the bytes of a piece's file, and returns each block's pairs. Methods raise BackupDamaged."""

    def __init__(self) -> None:
        self._reader = FrameReader()
        self._sha256 = hashlib.sha256()
        self._bytes = 0
        self.check = PieceCheck()

    def feed(self, data: bytes) -> Iterator[list[Pair]]:
        """One list per frame. It is empty unless the frame is a block."""
        self._sha256.update(data)
        self._bytes += len(data)
        return map(self.check.accept, self._reader.feed(data))

    def info(self, name: str) -> PieceInfo:
        """Call it at the end of the file."""
        self._reader.finish()
        return self.check.info(name, self._sha256.hexdigest(), self._bytes)


def sync_folder(folder: Path) -> None:
    """Make names durable."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open a directory
        return
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(handle)
    finally:
        os.close(handle)
