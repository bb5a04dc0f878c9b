"""Tracks request boundaries on a connection with httptools, and picks out candidates for the fast path.

The scanner never rejects anything: bytes that it does not return as a request go to aiohttp unchanged.

Invariant: a request is returned only if the chunk holds all of it and nothing of another request. Withholding that
           chunk therefore leaves aiohttp's parser at a request boundary.
Invariant: a returned request is within aiohttp's limits, has a `Host`, and repeats no header.
Invariant: after an upgrade or a syntax error, no request is returned again.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import httptools

HEAD_BYTES_MAX = 8_000  # without the target
HEADERS_MAX = 100
LARGE_HEAD_BYTES = 16_000  # with the target; holds a percent-encoded long key


@dataclass(slots=True)
class ScannedRequest:
    """A complete HTTP/1.1 request on a connection that stays open."""

    method: str
    path: str
    headers: dict[str, str]  # only those that the scanner was asked for
    body: bytes


class _Callbacks:
    """What httptools reported. Separate from the scanner, which would form a reference cycle with its parser."""

    __slots__ = ("begun", "body", "complete", "fields", "head_bytes", "large_heads", "target")

    def __init__(self) -> None:
        self.begun = 0
        self.complete = 0
        self.target = b""
        self.fields: list[tuple[bytes, bytes]] = []
        self.body = b""
        self.head_bytes = 0
        self.large_heads: dict[int, int] = {}

    def on_message_begin(self) -> None:
        self.begun += 1
        self.head_bytes = 0

    def on_url(self, target: bytes) -> None:
        self.target = target
        self.head_bytes += len(target)

    def on_header(self, name: bytes, value: bytes) -> None:
        self.fields.append((name.lower(), value))
        self.head_bytes = size = self.head_bytes + len(name) + len(value)
        if size > LARGE_HEAD_BYTES:
            self.large_heads[self.begun] = size

    def on_body(self, body: bytes) -> None:
        self.body = body  # one call per chunk, except with Transfer-Encoding

    def on_message_complete(self) -> None:
        self.complete += 1


class RequestScanner:
    """`wanted` maps lower-case header names to the spelling under which they are returned."""

    __slots__ = ("_parser", "_seen", "_wanted", "begun", "large_heads")

    def __init__(self, wanted: Mapping[bytes, str]) -> None:
        self._wanted = wanted
        self._seen = _Callbacks()
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self._seen)
        self.begun = 0  # requests whose first byte has been seen
        self.large_heads = self._seen.large_heads  # bytes so far, by request number; the caller removes them

    @property
    def complete(self) -> int:
        """The requests whose last byte has been seen, or 0 after an upgrade or a syntax error."""
        return 0 if self._parser is None else self._seen.complete

    def feed(self, data: bytes) -> ScannedRequest | None:
        """Call this with every chunk of the connection, in order."""
        parser, seen = self._parser, self._seen
        if parser is None:
            return None
        before = seen.begun
        at_boundary = before == seen.complete
        try:
            parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self._parser = None
            return None
        finally:
            self.begun = seen.begun
            pairs, body = seen.fields, seen.body
            seen.fields, seen.body = [], b""
        if not at_boundary or not seen.begun == seen.complete == before + 1:
            return None
        method, fields = parser.get_method(), dict(pairs)
        if (
            len(data) - len(body) - len(seen.target) > HEAD_BYTES_MAX
            or seen.head_bytes > LARGE_HEAD_BYTES
            or not len(fields) == len(pairs) <= HEADERS_MAX
            or not data.startswith(b"%b %b HTTP/1.1\r\n" % (method, seen.target))
            or b"host" not in fields
            or b"transfer-encoding" in fields
            or b"proxy-connection" in fields
            or fields.get(b"connection", b"keep-alive").lower() != b"keep-alive"
        ):
            return None
        wanted, headers = self._wanted, {}
        for name, value in pairs:
            if name in wanted:
                if value != value.strip():  # parsers differ on trailing whitespace
                    return None
                headers[wanted[name]] = value.decode("utf-8", "surrogateescape")
        return ScannedRequest(method.decode(), seen.target.decode("latin-1"), headers, body)
