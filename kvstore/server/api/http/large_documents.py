"""Sends the results of a write, which cannot be refused for their size because it has been applied.

JSON escapes a control character with six bytes, so 8 MiB of results can become 48 MiB.

Invariant: large results are encoded only as fast as their reader takes them, and are charged while they wait for it.
"""

from collections.abc import Iterator
from typing import Any

import msgspec
from aiohttp import web

from kvstore.base.limits import KIB, MIB
from kvstore.server.api.http.connection import push
from kvstore.server.api.http.encoding import Format, document, format_of, headers_of

SMALL_BYTES = MIB  # results that are encoded in one call, whatever they contain
PIECE_BYTES = 32 * KIB

_encode = msgspec.json.Encoder().encode


async def results_document(
    request: web.Request, keyspace: str, body: dict[str, Any], weight: int, *, etag: int = 0
) -> web.StreamResponse:
    """Like `document`. `weight` is the size of the results in `body`."""
    if weight <= SMALL_BYTES or format_of(request) is not Format.JSON:
        return document(request, body, etag=etag)
    response, encoded = web.StreamResponse(headers=headers_of(Format.JSON, etag)), bytearray()
    held = 2 * weight  # the results, and their text
    await response.prepare(request)
    for piece in json_pieces(body):
        if len(encoded) > PIECE_BYTES:
            await push(request, response, keyspace, bytes(encoded), held)
            encoded.clear()
        encoded += piece
    await push(request, response, keyspace, bytes(encoded), held)
    return response


def json_pieces(value: Any) -> Iterator[bytes]:
    """The parts of its JSON. Each has at most PIECE_BYTES characters of each string, before escapes."""
    if not _is_divisible(value):
        yield _encode(value)
    elif isinstance(value, str):
        yield b'"'
        for start in range(0, len(value), PIECE_BYTES):
            yield _encode(value[start : start + PIECE_BYTES])[1:-1]
        yield b'"'
    elif isinstance(value, list):
        for index, one in enumerate(value):
            yield b"," if index else b"["
            yield from json_pieces(one)
        yield b"]"
    else:
        for index, (name, one) in enumerate(value.items()):
            yield (b"," if index else b"{") + _encode(name) + b":"
            yield from json_pieces(one)
        yield b"}"


def _is_divisible(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_is_divisible, value.values()))
    return bool(value) if isinstance(value, list) else isinstance(value, str) and len(value) > PIECE_BYTES
