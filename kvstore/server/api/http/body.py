"""Reads request bodies with size and time limits, and parses large ones in slices.

Invariant: a body takes its size from a pool until its handler ends, and again while it is parsed. If that is full,
           it gets OVERLOADED. Small bodies are not counted; the connection limit bounds them.
Invariant: a body may neither pause for BODY_SECONDS_MAX nor trickle (see wire/progress.py). If a response leaves part
           of it unread, the middleware closes the connection.
"""

import asyncio
import codecs
import json
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import msgspec
from aiohttp import web

from kvstore.base.decoding import COMPRESSORS, file_type
from kvstore.base.errors import CODES, Code, Invalid, ShareExceeded, TooLarge
from kvstore.base.limits import COST_BYTES, KIB
from kvstore.server.api.http.identity import recheck
from kvstore.server.api.http.problems import problem
from kvstore.server.resources.long_work import Slices, Steps
from kvstore.server.resources.memory import Memory
from kvstore.server.resources.pool import Hold, Pool
from kvstore.wire.progress import transfer_seconds_max

BODY_SECONDS_MAX = 30.0  # without any input
SMALL_BODY_BYTES = 8 * KIB  # is parsed within one slice

_objects_left: ContextVar[list[int]] = ContextVar("objects_left")


class _TooManyObjects(Exception):
    pass


class CountedObject(msgspec.Struct, gc=False):
    """An element of a document's array. Decoding stops at too many: 4 MiB could hold four million."""

    def __post_init__(self) -> None:
        if (left := _objects_left.get(None)) is not None:
            left[0] -= 1
            if left[0] < 0:
                raise _TooManyObjects


def decode_body[T](decode: Callable[[bytes], T], data: bytes, what: str) -> T:
    """Apply a msgspec decoder. Raises only Invalid, whatever the bytes."""
    try:
        return decode(data)
    except RecursionError:
        raise Invalid(f"malformed {what}: it is nested too deeply") from None
    except UnicodeError:
        raise Invalid(f"malformed {what}: it contains text that is not UTF-8") from None
    except msgspec.DecodeError as error:
        program = COMPRESSORS.get(file_type(data))
        cause = f"it is {program}-compressed; send it uncompressed" if program else str(error)[:300]
        raise Invalid(f"malformed {what}: {cause}") from None


def decode_json[T](decode: Callable[[bytes], T], data: bytes, what: str) -> T:
    """Like `decode_body`, for JSON that an editor may have saved with a byte order mark."""
    if not json.detect_encoding(data).startswith("utf-8"):
        raise Invalid(f"malformed {what}: it looks like UTF-16 or UTF-32; send JSON as UTF-8")
    return decode_body(decode, data.removeprefix(codecs.BOM_UTF8), what)


def decode_document(
    data: bytes,
    content_type: str,
    what: str,
    *,
    json: Any,
    packed: Any,
    objects_max: int = 0,
    float_hook: Callable[[str], Any] | None = None,
) -> Any:
    """Decode a body as the type `json` or `packed`, according to its Content-Type.

    Raises Invalid, or TooLarge as soon as it has met more than `objects_max` CountedObjects.
    """
    token = _objects_left.set([objects_max])
    try:
        if content_type in ("application/msgpack", "application/x-msgpack", "application/vnd.msgpack"):
            return decode_body(msgspec.msgpack.Decoder(packed).decode, data, what)
        if content_type in ("application/json", "application/octet-stream"):  # the latter: no Content-Type
            return decode_json(msgspec.json.Decoder(json, float_hook=float_hook).decode, data, what)
    except _TooManyObjects:
        raise TooLarge(f"the {what} has too many entries; at most {objects_max} are allowed") from None
    finally:
        _objects_left.reset(token)
    raise Invalid(f"Content-Type must be application/json or application/msgpack, not {content_type[:64]!r}")


async def send_continue(request: web.Request) -> None:
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    request.writer.output_size = 0  # the final response has not started


def permission(
    bytes_max: int, *, deferred_max: int = 0
) -> Callable[[web.Request], Awaitable[web.StreamResponse | None]]:
    """An aiohttp expect_handler that accepts `Expect: 100-continue` for bodies up to `bytes_max`.

    It runs before the middleware, so it builds its own error responses. For a larger body of up to `deferred_max`,
    the handler decides after authentication, and calls `send_continue`.
    """

    async def expect(request: web.Request) -> web.StreamResponse | None:
        expectation = request.headers.get("Expect", "")
        response: web.StreamResponse
        if expectation.lower() != "100-continue":
            response = problem(CODES[Code.INVALID], f"Expect: {expectation[:40]!r} is not supported", status=417)
        elif bytes_max < (request.content_length or 0) <= deferred_max:
            return None
        elif (request.content_length or 0) > bytes_max:
            response = problem(
                CODES[Code.TOO_LARGE], f"the body has {request.content_length} bytes; at most {bytes_max} are allowed"
            )
        else:
            await send_continue(request)
            return None
        response.force_close()  # the client may send the body anyway
        return response

    return expect


class BodyReader:
    """Reads a node's request bodies into memory from a pool."""

    def __init__(self, pool: Pool | None = None, *, seconds_max: float = BODY_SECONDS_MAX) -> None:
        self._seconds_max = seconds_max
        self._pool = pool or Memory().requests  # by keyspace name; "" for routes without one
        self.count_shed: Callable[[str, int], None] = lambda keyspace, cost: None

    async def read(self, request: web.Request, bytes_max: int, what: str, *, kept: bool = True) -> bytes:
        """The whole body. Raises TooLarge, Overloaded, Invalid; ConnectionError when the client goes away.

        If it is `kept`, it stays charged for the rest of the current task. aiohttp starts one for each request.
        """
        declared = request.content_length
        if declared is not None and declared > bytes_max:
            raise TooLarge(f"the {what} has {declared} bytes; at most {bytes_max} are allowed")
        for name, decoded in (("Content-Encoding", "identity"), ("Transfer-Encoding", "chunked")):
            for encoding in request.headers.getall(name, ()):
                if encoding.strip().lower() != decoded:
                    raise Invalid(f"{name} {encoding[:40]!r} is not supported; send the {what} unencoded")
        content = request.content
        if content.is_eof():  # all of it is here already: no timer
            body = content.read_nowait(-1)
            if len(body) > bytes_max:
                raise TooLarge(f"the {what} has {len(body)} bytes; at most {bytes_max} are allowed")
        else:
            body = await self._read_slowly(request, bytes_max if declared is None else declared, bytes_max, what)
        if kept and len(body) > SMALL_BODY_BYTES and (task := asyncio.current_task()) is not None:
            hold = self._reserve(request, len(body))
            task.add_done_callback(lambda _: hold.release())
        return body

    async def require_empty(self, request: web.Request) -> None:
        """Raises Invalid for a body, whose arguments would otherwise be silently ignored."""
        try:
            await self.read(request, 0, "body")
        except TooLarge:
            raise Invalid("this request takes no body; put its arguments in the query") from None

    async def parse[T](self, request: web.Request, size: int, steps: Steps[T], slices: Slices) -> T:
        """Run the steps that parse a body of `size` bytes. Raises Overloaded, or what they raise."""
        with self._reserve(request, size):
            if size > SMALL_BODY_BYTES:
                await slices.next()  # many may arrive in one iteration
            return await slices.run(steps)

    def _reserve(self, request: web.Request, size: int) -> Hold:
        keyspace = request.match_info.get("keyspace", "")
        if size <= SMALL_BODY_BYTES:
            return Hold(self._pool, keyspace)
        if (hold := self._pool.take(keyspace, size)) is None:
            self.count_shed(keyspace, 1 + size // COST_BYTES)
            raise ShareExceeded("too many large request bodies are being uploaded")
        return hold

    async def _read_slowly(self, request: web.Request, reserve: int, bytes_max: int, what: str) -> bytes:
        if request.transport is None:  # aiohttp tells only the handlers that had started by then
            raise ConnectionResetError("the client has left")
        body, loop = bytearray(), asyncio.get_running_loop()
        began = loop.time()
        try:
            with self._reserve(request, reserve):
                async with asyncio.timeout(self._seconds_max) as timeout:
                    while chunk := await request.content.readany():
                        body += chunk
                        if len(body) > bytes_max:
                            raise TooLarge(f"the {what} has more than {bytes_max} bytes")
                        if not timeout.expired():
                            latest = began + transfer_seconds_max(len(body), self._seconds_max)
                            timeout.reschedule(min(loop.time() + self._seconds_max, latest))
        except TimeoutError:
            seconds = loop.time() - began
            raise Invalid(f"the {what} did not arrive in time: {len(body)} bytes in {seconds:.0f} s") from None
        recheck(request)  # a slow upload must not outlast its credentials
        return bytes(body)
