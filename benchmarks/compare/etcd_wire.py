"""gRPC to etcd: unary calls of the KV service over one HTTP/2 connection, in as few bytes as the protocol allows.

The first two calls put the names of both methods and the headers into the server's HPACK table; from then on the
headers of a call are six bytes. Answers are told apart by their frames: an answer with a message has succeeded (gRPC
answers an error with trailers only), and a read's message must be as long as the values that it has to hold.

Invariant: what is under way on a connection fits the 64 KiB that a server grants before it has read anything.
Source: RFC 9113 (frames), RFC 7541 (HPACK), gRPC over HTTP/2, etcd's rpc.proto (PutRequest, RangeRequest, TxnRequest).
"""

from __future__ import annotations

from benchmarks.compare.wire import BULK, WireError
from benchmarks.compare.workloads import VALUE_BYTES, VALUES, scan_end, scattered, values
from kvstore.cli.benchmark.workloads import Kind

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
ACK = END_STREAM = 0x1
END_HEADERS = 0x4
PADDED = 0x8
WINDOW = (1 << 31) - 1
PUT, RANGE, TXN = b"/etcdserverpb.KV/Put", b"/etcdserverpb.KV/Range", b"/etcdserverpb.KV/Txn"
WARM_KEY = b"warm"
TXN_PUTS = 128  # etcd's default bound of a transaction's operations


def varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def field(number: int, content: bytes) -> bytes:
    """Of protobuf, with a length."""
    return varint(number << 3 | 2) + varint(len(content)) + content


def put_request(key: bytes, value: bytes) -> bytes:
    return field(1, key) + field(2, value)


def range_request(key: bytes, end: bytes = b"", limit: int = 0) -> bytes:
    """Linearizable, which is etcd's default."""
    return field(1, key) + (field(2, end) + b"\x18" + varint(limit) if end else b"")


def txn_request(puts: list[bytes]) -> bytes:
    """All of these PutRequests: success (2) is a list of RequestOp, whose request_put is 2."""
    return b"".join(field(2, field(2, put)) for put in puts)


def grpc_message(body: bytes) -> bytes:
    return b"\0" + len(body).to_bytes(4, "big") + body


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


def handshake() -> bytes:
    """Open a connection with the largest receive windows."""
    settings = b"\0\x04" + WINDOW.to_bytes(4, "big")
    window = (WINDOW - 65_535).to_bytes(4, "big")
    return PREFACE + frame(SETTINGS, 0, 0, settings) + frame(WINDOW_UPDATE, 0, 0, window)


def _text(content: bytes) -> bytes:
    assert len(content) < 0x7F
    return bytes((len(content),)) + content


def headers_to_index(path: bytes, *others: bytes) -> bytes:
    """POST, http and a path that goes into the table, then others, encoded already."""
    return b"\x83\x86\x44" + _text(path) + b"".join(others)


# HPACK's dynamic table after the opening, newest first: 62 TXN, 63 PUT, 64 te, 65 type, 66 authority, 67 RANGE.
AUTHORITY = b"\x41" + _text(b"etcd")
CONTENT_TYPE = b"\x5f" + _text(b"application/grpc")
TE = b"\x40" + _text(b"te") + _text(b"trailers")
COMMON = bytes((0x80 | 66, 0x80 | 65, 0x80 | 64))
HEADERS_OF = {path: b"\x83\x86" + bytes((0x80 | at,)) + COMMON for path, at in ((TXN, 62), (PUT, 63), (RANGE, 67))}


class EtcdWire:
    """See Wire. `bulk_total` is the number of keys of a bulk load."""

    def __init__(self, bulk_total: int = 0) -> None:
        self.ready = False
        self.refused: set[int] = set()
        self._bulk_total = bulk_total
        self._values = values()
        self._tickets: dict[int, int] = {}  # by stream
        self._least: dict[int, int] = {}  # bytes that the answer must still have, by stream
        self._stream = 1
        self._rest = b""
        self._received = 0  # bytes of DATA that the server has not been told as read
        self._head = {path: _head(block) for path, block in HEADERS_OF.items()}

    def opening(self) -> bytes:
        """Calls each method once: a read, which is answered once there is a leader; a put without a key, which is
        refused before it gets anywhere, so that nothing is written; and an empty transaction."""
        calls = (
            (headers_to_index(RANGE, AUTHORITY, CONTENT_TYPE, TE), range_request(WARM_KEY), 1),
            (headers_to_index(PUT, *(bytes((0x80 | at,)) for at in (65, 64, 63))), put_request(b"", b""), 0),
            (headers_to_index(TXN, *(bytes((0x80 | at,)) for at in (66, 65, 64))), txn_request([]), 1),
        )
        # The indices of the others count from the newest entry: after RANGE, authority, content-type, te have gone in,
        # authority is 64, and 65 once the path of the same block, which stands before it, has gone in as well.
        return handshake() + b"".join(
            self._call(_head(block), body, ticket=-1, least=least) for block, body, least in calls
        )

    def request(self, ticket: int, kind: int, key: bytes, number: int) -> bytes:
        if kind == Kind.READ:
            return self._call(self._head[RANGE], range_request(key), ticket=ticket, least=VALUE_BYTES)
        if kind == Kind.SCAN:
            body = range_request(key, scan_end(key, number), number)
            return self._call(self._head[RANGE], body, ticket=ticket, least=VALUE_BYTES * number)
        if kind == BULK:
            keys = scattered(self._bulk_total, int(key), number)
            body = txn_request([put_request(key, self._values[key[-1] % VALUES]) for key in keys])
            return self._call(self._head[TXN], body, ticket=ticket, least=1)
        return self._call(self._head[PUT], put_request(key, self._values[key[-1] % VALUES]), ticket=ticket, least=1)

    def _call(self, head: tuple[bytes, bytes], body: bytes, *, ticket: int, least: int) -> bytes:
        stream = self._stream
        self._stream = stream + 2
        self._tickets[stream] = ticket
        self._least[stream] = least
        name = stream.to_bytes(4, "big")
        size = len(body)
        data = (size + 5).to_bytes(3, "big") + b"\0\x01" + name + b"\0" + size.to_bytes(4, "big") + body
        return head[0] + name + head[1] + data

    def feed(self, data: bytes, done: list[int]) -> bytes:
        buffer = self._rest + data if self._rest else data
        at, end, back = 0, len(buffer), b""
        while end - at >= 9:
            head = int.from_bytes(buffer[at : at + 9], "big")
            size, kind, flags, stream = head >> 48, head >> 40 & 0xFF, head >> 32 & 0xFF, head & WINDOW
            if end - at < 9 + size:
                break
            if kind == DATA:
                self._received += size
                self._least[stream] -= size
            elif kind != HEADERS:
                back += control_reply(kind, flags, buffer[at + 9 : at + 9 + size])
            if flags & END_STREAM and kind <= HEADERS:
                self._ended(stream, done)
            at += 9 + size
        self._rest = buffer[at:]
        if self._received > WINDOW // 4:
            back += frame(WINDOW_UPDATE, 0, 0, self._received.to_bytes(4, "big"))
            self._received = 0
        return back

    def _ended(self, stream: int, done: list[int]) -> None:
        ticket = self._tickets.pop(stream)
        short = self._least.pop(stream) > 0
        if ticket < 0:
            if short:
                raise WireError("etcd refused the first call")
            self.ready = not self._tickets
            return
        if short:
            self.refused.add(ticket)
        done.append(ticket)


def control_reply(kind: int, flags: int, payload: bytes) -> bytes:
    """The reply to a frame other than DATA and HEADERS. Raises WireError."""
    if kind in (RST_STREAM, GOAWAY):
        raise WireError(f"etcd ended {'a call' if kind == RST_STREAM else 'the connection'}: {payload!r}")
    if kind == SETTINGS and not flags & ACK:
        return frame(SETTINGS, ACK, 0, b"")
    if kind == PING and not flags & ACK:
        return frame(PING, ACK, 0, payload)
    return b""  # window updates: see the invariant


def _head(block: bytes) -> tuple[bytes, bytes]:
    """A HEADERS frame before and behind its stream."""
    return len(block).to_bytes(3, "big") + bytes((HEADERS, END_HEADERS)), block
