"""Fuzzes the scanner: it agrees with aiohttp about a request, and never takes part of a body for one."""

import asyncio
import random
from itertools import accumulate, pairwise
from unittest.mock import Mock

from aiohttp.http import HttpRequestParser

from kvstore.server.api.http.connection import REQUEST_LINE_BYTES_MAX
from kvstore.server.api.http.request_scanner import RequestScanner
from kvstore.server.api.rest.fast_path import WANTED_HEADERS

GET = b"GET /v1/kv/default/k HTTP/1.1\r\nHost: x\r\n\r\n"
HEAD = b"PUT /v1/kv/default/k HTTP/1.1\r\nHost: x\r\nIdempotency-Key: 7\r\n"
PUT = (HEAD + b"Content-Length: %d\r\n\r\n" % len(GET), GET)
CHUNKED = (HEAD + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n" % len(GET), GET, b"\r\n0\r\n\r\n")
INSERTS = (
    *(bytes([byte]) for byte in b"\0\t\n\r :,%019\x7f\x80\xff"),
    *(b"\r\n" + one for one in (b"", b" x", b"host: y", b"Connection: close", b"Content-Length: 0", b"Accept:")),
    b"",
    b"x" * 9_000,
    b"x" * 33_000,
)


def test_only_a_chunk_that_is_exactly_one_request_is_returned() -> None:
    rng = random.Random(1)
    for _ in range(1_000):
        requests = rng.choices([(GET,), PUT, CHUNKED], k=5)
        parts = [part for request in requests for part in request]
        data = b"".join(parts)
        spans = pairwise(accumulate((sum(map(len, request)) for request in requests), initial=0))
        plain = {span for span, request in zip(spans, requests, strict=True) if request is not CHUNKED}
        cuts = {0, len(data), rng.randrange(len(data)), *rng.sample(list(accumulate(map(len, parts))), 4)}
        scanner = RequestScanner(WANTED_HEADERS)
        for start, end in pairwise(sorted(cuts)):
            assert (scanner.feed(data[start:end]) is not None) == ((start, end) in plain)
        assert scanner.begun == len(requests)


async def test_aiohttp_reads_every_returned_request_the_same_way() -> None:
    rng, protocol, compared = random.Random(2), Mock(), 0
    for _ in range(10_000):
        data = rng.choice([GET, b"".join(PUT)])
        for _ in range(rng.randint(1, 2)):
            at = rng.randrange(len(data) + 1)
            data = data[:at] + rng.choice(INSERTS) + data[at + rng.randint(0, 1) :]
        request = RequestScanner(WANTED_HEADERS).feed(data)
        if request is None or not request.path.startswith("/v1/kv/"):
            continue
        parser = HttpRequestParser(protocol, asyncio.get_running_loop(), 1 << 16, max_line_size=REQUEST_LINE_BYTES_MAX)
        ((head, body),), _, _ = parser.feed_data(data)
        assert (head.method, head.path, head.should_close) == (request.method, request.path, False), data
        assert (body.is_eof(), body.read_nowait(-1)) == (True, request.body), data
        assert {name: head.headers[name] for name in WANTED_HEADERS.values() if name in head.headers} == request.headers
        compared += 1
    assert compared > 500
