"""gRPC's encoding on HTTP/2: message frames, compression, timeouts and status trailers."""

import struct
import zlib
from collections.abc import Generator
from urllib.parse import quote

from google.protobuf.message import DecodeError

from kvstore.base.limits import KIB
from kvstore.server.api.etcd.request_fields import FIELD_BYTES, containers, count_fields, parse
from kvstore.server.api.etcd.rpc import Message, RpcError, Status

PREFIX_BYTES = 5
STEP_BYTES = 16 * KIB  # decompressed in one step, or parsed uncounted if the message has no nested fields
TINY_BYTES = 256  # too few to become more than a few KiB of objects
JOINED_BYTES = 64 * KIB  # a response of up to this size is sent as one piece
ENCODINGS = (b"identity", b"gzip", b"deflate")
RESPONSE_HEADERS = ((b":status", b"200"), (b"content-type", b"application/grpc"))
OK_TRAILERS = ((b"grpc-status", b"0"),)

_PREFIX = struct.Struct(">BI")
_UNIT_SECONDS = {b"H": 3_600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_UNESCAPED = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_STATUS_TEXT_BYTES_MAX = 2_000  # clients limit trailers to 8 KiB, and escaping can triple the size


def is_grpc(headers: dict[bytes, bytes]) -> bool:
    kind = headers.get(b"content-type", b"")
    return kind == b"application/grpc" or kind.partition(b";")[0] in (b"application/grpc", b"application/grpc+proto")


def encode(message: Message) -> bytes:
    data: bytes = message if type(message) is bytes else message.SerializeToString()
    return _PREFIX.pack(0, len(data)) + data


def encode_pieces(pieces: list[bytes]) -> list[bytes]:
    """The frame of a message that is serialized in pieces."""
    size = sum(map(len, pieces))
    pieces = [_PREFIX.pack(0, size), *pieces]
    return pieces if size > JOINED_BYTES else [b"".join(pieces)]


def frame_size(data: bytes | bytearray, bytes_max: int) -> int:
    """The size of the frame that starts `data`, or of a prefix if even that is incomplete. Raises RpcError."""
    if len(data) < PREFIX_BYTES:
        return PREFIX_BYTES
    size: int = _PREFIX.unpack_from(data)[1]
    if size > bytes_max:
        text = f"grpc: received message larger than max ({size} vs. {bytes_max})"
        raise RpcError(Status.RESOURCE_EXHAUSTED, text)
    return PREFIX_BYTES + size


def decode_small(kind: Message, frame: bytes) -> Message | None:
    """The message if this is one small, whole frame. Its fields are not counted, so do not keep it: it may be large."""
    size = len(frame) - PREFIX_BYTES
    if not 0 <= size <= STEP_BYTES or _PREFIX.unpack_from(frame) != (0, size):
        return None
    try:
        return kind.FromString(frame[PREFIX_BYTES:])
    except DecodeError, UnicodeDecodeError:
        return None


def decode_cheap(kind: Message, frame: bytes, encoding: bytes, bytes_max: int) -> tuple[Message, int] | None:
    """The result of `decode`, or None if that takes more than one step."""
    size = len(frame) - PREFIX_BYTES
    if not frame[0] and (size <= TINY_BYTES or (size <= STEP_BYTES and not containers(kind.DESCRIPTOR))):
        try:
            return kind.FromString(frame[PREFIX_BYTES:]), size
        except DecodeError, UnicodeDecodeError:
            pass  # it may only be deeply nested
    try:
        next(decode(kind, frame, encoding, bytes_max))
    except StopIteration as finished:
        decoded: tuple[Message, int] = finished.value
        return decoded
    return None


def decode(kind: Message, frame: bytes, encoding: bytes, bytes_max: int) -> Generator[None, None, tuple[Message, int]]:
    """The message in a complete frame, and the memory to charge for it. Yields between steps. Raises RpcError."""
    data = (yield from _decompress(frame, encoding, bytes_max)) if frame[0] else frame[PREFIX_BYTES:]
    try:
        fields = yield from count_fields(kind, data)
        return (yield from parse(kind, data)), len(data) + FIELD_BYTES * fields
    except (DecodeError, UnicodeDecodeError) as error:
        raise _malformed(error) from None


def _malformed(error: Exception) -> RpcError:
    return RpcError(Status.INTERNAL, f"grpc: error unmarshalling request: {error}")


def _decompress(frame: bytes, encoding: bytes, bytes_max: int) -> Generator[None, None, bytes]:
    if frame[0] != 1 or encoding == b"identity":
        raise RpcError(Status.INTERNAL, "grpc: the compression flag does not match grpc-encoding")
    if encoding not in ENCODINGS:
        raise RpcError(Status.UNIMPLEMENTED, "grpc: unsupported grpc-encoding; use gzip, deflate or identity")
    inflater = zlib.decompressobj(zlib.MAX_WBITS + (16 if encoding == b"gzip" else 0))
    data, at = bytearray(), PREFIX_BYTES
    while True:
        if not (compressed := inflater.unconsumed_tail):
            compressed, at = frame[at : at + STEP_BYTES], at + STEP_BYTES
        try:
            data += (piece := inflater.decompress(compressed, STEP_BYTES))
        except zlib.error as error:
            raise RpcError(Status.INTERNAL, f"grpc: cannot decompress the message: {error}") from None
        if len(data) > bytes_max:
            text = f"grpc: received message after decompression larger than max ({bytes_max})"
            raise RpcError(Status.RESOURCE_EXHAUSTED, text)
        if inflater.eof or not (compressed or piece):
            break
        yield
    if not inflater.eof or inflater.unused_data or at < len(frame):
        raise RpcError(Status.INTERNAL, "grpc: cannot decompress the message: wrong length")
    return bytes(data)


def timeout_seconds(value: bytes) -> float:
    """Parse grpc-timeout. Raises RpcError."""
    digits, unit = value[:-1], _UNIT_SECONDS.get(value[-1:])
    if unit is None or len(digits) > 8 or not digits.isdigit():
        raise RpcError(Status.INTERNAL, "malformed grpc-timeout")
    return int(digits) * unit


def error_trailers(error: RpcError) -> tuple[tuple[bytes, bytes], ...]:
    text = error.message.encode(errors="replace")[:_STATUS_TEXT_BYTES_MAX].decode(errors="ignore").strip()
    return (b"grpc-status", b"%d" % error.status), (b"grpc-message", quote(text, _UNESCAPED).encode())
