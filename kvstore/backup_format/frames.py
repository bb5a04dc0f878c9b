"""The bytes of a piece, the same on the wire and in its file: a header, blocks of records, an end.

    frame   kind (1) | length of the body (4, big-endian) | body | crc32 of all before it (4, little-endian)
    H       header: MessagePack map, see PieceHeader
    B       block: a snapshot chunk from kvstore/storage/state/chunks, whose records carry their own checksums
    Z       a block, compressed by zlib
    A       attributes of the next block's records: MessagePack map, see Attributes; omitted if they have none
    L       leases whose home is in the range: MessagePack [[id, TTL in ms, owner], ...]; only before the first block
    E       end: MessagePack [blocks, records, bytes of keys and values as stored]
    F       failure: the node's error message

An *increment* is a piece with only the keys that changed between two cuts. An empty record in it is a tombstone.

Invariant: a piece is H, then blocks numbered 0, 1, ..., then E; everything else is an incomplete or a damaged one.
Invariant: decoding gives frames within FRAME_BYTES_MAX or raises BackupDamaged, whatever the bytes.
"""

import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated
from zlib import crc32

import msgspec

from kvstore.base.limits import MIB, TTL_MS_MAX
from kvstore.operations.leases import LEASE_TTL_MS_MAX

FORMAT = 1
INCREMENT_FORMAT = 2  # so that no older reader takes an increment for all keys of its range
FRAME_BYTES_MAX = 8 * MIB  # a full chunk plus one maximum-size value
COMPRESS_LEVEL = 1
COMPRESSED_BELOW = 0.9  # store a block uncompressed unless it shrinks below this ratio
SKIPPED_BLOCKS = 15  # after an incompressible block, since the next ones are likely the same

_HEAD = struct.Struct(">BI")
_CRC_BYTES = 4


class BackupDamaged(Exception):
    """Backup data is corrupt, incomplete or in an unsupported format."""


class Kind(IntEnum):
    HEADER = ord("H")
    BLOCK = ord("B")
    COMPRESSED = ord("Z")
    ATTRIBUTES = ord("A")
    LEASES = ord("L")
    END = ord("E")
    FAILED = ord("F")


class PieceHeader(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Describes a piece: a shard's records in [start, end) at one applied index.

    Invariant: the encoding of a header without `since` never changes, because the checksums of manifests cover it.
    """

    format: int = msgspec.field(default_factory=lambda: FORMAT)  # unlike a plain default, this is never omitted
    cluster: str
    node: str  # name
    keyspace: int
    keyspace_name: str
    start: bytes  # full keys
    end: bytes
    shard: int
    version: int  # of the shard's epoch
    revision: int  # of the shard
    index: int  # applied
    term: int
    stamp: int  # ms; the shard's clock
    taken_ms: int  # Unix time of the node
    since: int | None = None  # in an increment, the revision of the earlier cut


LeaseId = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]  # negative only in an etcd keyspace


class Attributes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """What a block's keys have besides their records.

    Invariant: no reader ignores an attribute. Unknown fields are refused.
    """

    ttls_ms: list[Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)]]  # the time left per record; 0 = no TTL
    leases: list[LeaseId] | None = None  # per record; 0 = none


class LeaseGrant(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    id: LeaseId
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=LEASE_TTL_MS_MAX)]
    owner: str

    def __post_init__(self) -> None:
        if not self.id:
            raise ValueError("a lease id cannot be 0")


class PieceEnd(msgspec.Struct, array_like=True, frozen=True):
    blocks: int
    records: int
    size: int


@dataclass(frozen=True, slots=True)
class Frame:
    kind: Kind
    body: bytes


_encode = msgspec.msgpack.Encoder().encode
_headers = msgspec.msgpack.Decoder(PieceHeader)
_attributes = msgspec.msgpack.Decoder(Attributes)
_leases = msgspec.msgpack.Decoder(list[LeaseGrant])
_ends = msgspec.msgpack.Decoder(PieceEnd)


def encode_frame(kind: Kind, body: bytes) -> bytes:
    assert len(body) <= FRAME_BYTES_MAX
    head = _HEAD.pack(kind, len(body))
    return b"".join((head, body, crc32(body, crc32(head)).to_bytes(_CRC_BYTES, "little")))


def encode_header(header: PieceHeader) -> bytes:
    return encode_frame(Kind.HEADER, _encode(header))


def encode_attributes(attributes: Attributes) -> bytes:
    return encode_frame(Kind.ATTRIBUTES, _encode(attributes))


def encode_leases(leases: list[LeaseGrant]) -> bytes:
    return encode_frame(Kind.LEASES, _encode(leases))


def encode_end(end: PieceEnd) -> bytes:
    return encode_frame(Kind.END, _encode(end))


def decode_header(body: bytes) -> PieceHeader:
    """Raises BackupDamaged if the header is corrupt or its format is unsupported."""
    try:
        header = _headers.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"its header can't be decoded: {error}") from None
    if header.format != (expected := FORMAT if header.since is None else INCREMENT_FORMAT):
        raise BackupDamaged(f"it has format {header.format}; this program reads {expected}")
    if header.since is not None and not 0 <= header.since <= header.revision:
        raise BackupDamaged(f"it holds the changes from revision {header.since} to {header.revision}")
    return header


def decode_attributes(body: bytes) -> Attributes:
    """Raises BackupDamaged."""
    try:
        return _attributes.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"its attributes are corrupt or need a newer kvctl: {error}") from None


def decode_leases(body: bytes) -> list[LeaseGrant]:
    """Raises BackupDamaged."""
    try:
        return _leases.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"its leases can't be decoded: {error}") from None


def decode_end(body: bytes) -> PieceEnd:
    """Raises BackupDamaged."""
    try:
        return _ends.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"its end frame can't be decoded: {error}") from None


class FrameReader:
    """An incremental frame decoder. Buffers at most one frame plus the latest input."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Yield the frames that `data` completes. Raises BackupDamaged."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _HEAD.size:
            kind, length = _HEAD.unpack_from(buffer)
            if length > FRAME_BYTES_MAX:
                raise BackupDamaged(f"a frame declares {length:,} bytes, which exceeds the limit")
            size = _HEAD.size + length + _CRC_BYTES
            if len(buffer) < size:
                return
            covered = bytes(memoryview(buffer)[: size - _CRC_BYTES])
            expected = int.from_bytes(buffer[size - _CRC_BYTES : size], "little")
            del buffer[:size]
            if crc32(covered) != expected:
                raise BackupDamaged("a frame does not match its checksum")
            try:
                frame = Frame(Kind(kind), covered[_HEAD.size :])
            except ValueError:
                raise BackupDamaged(f"a frame has the unknown kind {kind}") from None
            yield frame

    def finish(self) -> None:
        """Raises BackupDamaged if the input ended inside a frame."""
        if self._buffer:
            raise BackupDamaged("it ends inside a frame")


class Compressor:
    """Encodes blocks, compressing them if that saves enough space."""

    __slots__ = ("_skip", "enabled")

    def __init__(self, *, enabled: bool) -> None:
        self.enabled = enabled
        self._skip = 0  # blocks that are kept as they are before the next try

    def frame(self, block: bytes) -> bytes:
        if not self.enabled or self._skip:
            self._skip = max(0, self._skip - 1)
            return encode_frame(Kind.BLOCK, block)
        packed = zlib.compress(block, COMPRESS_LEVEL)
        if len(packed) < COMPRESSED_BELOW * len(block):
            return encode_frame(Kind.COMPRESSED, packed)
        self._skip = SKIPPED_BLOCKS
        return encode_frame(Kind.BLOCK, block)


def block_of(frame: Frame) -> bytes:
    """The block in a B or Z frame. Raises BackupDamaged."""
    if frame.kind is Kind.BLOCK:
        return frame.body
    assert frame.kind is Kind.COMPRESSED
    inflate = zlib.decompressobj()
    try:
        block = inflate.decompress(frame.body, FRAME_BYTES_MAX)
    except zlib.error as error:
        raise BackupDamaged(f"a block can't be decompressed: {error}") from None
    if not inflate.eof or inflate.unused_data:
        raise BackupDamaged("a compressed block is truncated, oversized or has trailing data")
    return block
