"""The HTTP side of a listener: every RPC as JSON under /v3, and the version, health and metrics routes.

Serve it with aiohttp's `handler_cancellation`, so that a watch or a wait for a lock ends when its client leaves.

Invariant: credentials are checked before a body is read, and a public method takes only a small one.
Invariant: a keyspace decodes one costly request at a time. Large requests and responses are charged to pools.
"""

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from http import HTTPStatus
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from kvstore.base.errors import Forbidden, KVError, StorageFault
from kvstore.base.limits import KIB, MIB
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.endpoint import Endpoint
from kvstore.server.api.etcd.maintenance import CLUSTER_VERSION, SERVER_VERSION
from kvstore.server.api.etcd.metrics import Exporter
from kvstore.server.api.etcd.read_again import WAIT_SECONDS_MAX, only_reads
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status
from kvstore.server.api.etcd.transport import gateway_json
from kvstore.server.api.etcd.transport.gateway_stream import SMALL_REQUEST_BYTES_MAX, JsonStream, encode_response
from kvstore.server.api.http.body import BodyReader
from kvstore.server.api.http.browser_guard import BrowserGuard
from kvstore.server.api.http.connection import charge_response, claim_share, close_on_eof, disconnect
from kvstore.server.api.http.in_flight import IN_FLIGHT, InFlight
from kvstore.server.api.http.sockets import undelivered_bytes
from kvstore.server.api.middleware import Fatal
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import UNMETERED_BYTES, Memory, response_lane
from kvstore.server.resources.pool import BEGUN, BULK, Hold, Pool
from kvstore.server.resources.waiting_reads import NoRoom

logger = logging.getLogger(__name__)

PREFIXES = ("/v3", "/v3beta", "/v3alpha")
PARSED_VALUE_BYTES = 256
PARSED_BYTES_MAX = 1 * MIB  # the objects of the largest transaction, apart from its keys and values
WHOLE_BYTES = 256 * KIB  # a longer response is written while it is encoded
COPIES = 3  # of a response that is encoded in one piece: itself, its JSON, and that in the transport
STOP_SECONDS = 1.0  # for unary calls in flight to finish

_UNREAD = errors.EtcdError(Status.UNAVAILABLE, "kvstore: response dropped: this keyspace has too much unread data")
_ENDLESS = frozenset({"watch", "lock/lock", "election/campaign", "election/observe"})  # end when their client leaves
_JSON = {"Content-Type": "application/json"}
_TIMEOUT = re.compile(r"([0-9]{1,8})([HMSmun])")
_UNIT_SECONDS = {"H": 3_600, "M": 60, "S": 1, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_HTTP_STATUS = {
    Status.CANCELLED: 408,
    Status.INVALID_ARGUMENT: 400,
    Status.DEADLINE_EXCEEDED: 504,
    Status.NOT_FOUND: 404,
    Status.PERMISSION_DENIED: 403,
    Status.RESOURCE_EXHAUSTED: 429,
    Status.FAILED_PRECONDITION: 412,
    Status.OUT_OF_RANGE: 400,
    Status.UNIMPLEMENTED: 501,
    Status.UNAVAILABLE: 503,
    Status.UNAUTHENTICATED: 401,
}


def build_app(
    endpoint: Endpoint, exporter: Exporter, *, guard: BrowserGuard, memory: Memory, metrics: Metrics, fatal: Fatal
) -> web.Application:
    in_flight = InFlight()

    @web.middleware
    async def around(request: web.Request, handler: Handler) -> web.StreamResponse:
        with in_flight.counted(request):
            response: web.StreamResponse | None = _answer_browser(guard, request)
            if response is None:
                response = await handler(request)
        if not request.content.is_eof():
            response.force_close()  # the rest of the body is not worth reading
        return response

    gateway = _Gateway(endpoint, memory, metrics, fatal)
    app = web.Application(middlewares=(around,))
    app[IN_FLIGHT] = in_flight
    app.on_response_prepare.append(guard.add_headers)
    app.on_shutdown.append(gateway.stop)
    for method in endpoint.methods.values():
        handler = partial(gateway.unary if method.streaming is None else gateway.streaming, method)
        app.add_routes(web.post(f"{prefix}/{route}", handler) for prefix in PREFIXES for route in method.routes)
    app.router.add_get("/version", _version)
    app.router.add_get("/health", partial(_health, endpoint))
    app.router.add_get("/livez", _live)
    app.router.add_get("/readyz", partial(_ready, endpoint))
    app.router.add_get("/metrics", partial(_scrape, endpoint, exporter))
    return app


def _answer_browser(guard: BrowserGuard, request: web.Request) -> web.Response | None:
    try:
        guard.check(request.headers, request.method, request.path, request.transport)
    except Forbidden as error:
        return _error_response(RpcError(Status.PERMISSION_DENIED, f"kvstore: {error.message}"))
    return guard.preflight(request)


class _Gateway:
    def __init__(self, endpoint: Endpoint, memory: Memory, metrics: Metrics, fatal: Fatal) -> None:
        self._endpoint = endpoint
        self._memory = memory
        self._bodies = BodyReader(memory.requests)
        self._metrics = metrics
        self._fatal = fatal
        self._running: dict[asyncio.Timeout, Method] = {}
        self._stopping = False
        self._decoding: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def stop(self, _: web.Application) -> None:
        self._stopping = True
        now = asyncio.get_running_loop().time()
        for deadline, method in self._running.items():
            if not deadline.expired():
                deadline.reschedule(now if method.streaming else now + STOP_SECONDS)

    async def unary(self, method: Method, request: web.Request) -> web.StreamResponse:
        streamed = web.StreamResponse(headers=_JSON)
        try:
            async with self._calling(method, request) as call:
                return await self._handle(method, call, request, streamed)
        except RpcError as error:
            if not streamed.prepared:
                return _error_response(error)
        if request.transport is not None:
            request.transport.abort()  # so that the client cannot take the truncated body for a whole one
        return streamed

    async def _handle(
        self, method: Method, call: Call, request: web.Request, streamed: web.StreamResponse
    ) -> web.StreamResponse:
        bytes_max = SMALL_REQUEST_BYTES_MAX if method.public else call.limits.message_bytes * 3 // 2  # base64
        body = await self._bodies.read(request, bytes_max, "request", kept=False)
        slices, decoding = call.slices(), gateway_json.decode(method.request, body)
        if gateway_json.is_cheap(body):
            return await self._serve(method, call, await slices.run(decoding), request, streamed)
        objects = min(PARSED_BYTES_MAX, 32 * len(body), PARSED_VALUE_BYTES * sum(map(body.count, b",:[{")))
        size = 2 * len(body) + objects  # the body, its values and their objects
        with _take(self._memory.requests, call, size, BULK, errors.TOO_MANY_REQUESTS) as hold:
            async with self._decoding.setdefault("" if method.public else call.keyspace, asyncio.Lock()):
                await slices.next()
                message = await slices.run(decoding)
            del body
            hold.resize(message.ByteSize() + objects)  # or the smallest pool would have no room to forward it
            return await self._serve(method, call, message, request, streamed)

    async def _serve(
        self, method: Method, call: Call, message: Message, request: web.Request, streamed: web.StreamResponse
    ) -> web.StreamResponse:
        """A read that finds no memory for its response waits for it, and is repeated."""
        memory, reads = self._memory, only_reads(message)

        async def attempt() -> web.StreamResponse:
            assert method.unary is not None
            result = await method.unary(call, message)
            if (size := _size_of(result)) <= UNMETERED_BYTES:
                return await _respond(call, encode_response(method, result), request, streamed)
            charged = size * (1 if isinstance(result, Composed) else COPIES)
            if reads:
                memory.reads.require(call.keyspace, charged, response_lane(size))
            elif size > WHOLE_BYTES and isinstance(result, Composed):
                _take(memory.responses, call, size, BEGUN, _UNREAD).release()
            with Hold(memory.responses, call.keyspace, charged) as hold:
                memory.stalled.watch(hold, partial(disconnect, request), partial(_progress, request))
                try:
                    return await _respond(call, encode_response(method, result), request, streamed)
                finally:
                    memory.stalled.discard(hold)

        try:
            return await attempt()
        except NoRoom as error:
            if not reads:
                memory.responses.shed += 1
                raise errors.shed(call) from None
            size = error.size
        seconds = None if "Grpc-Timeout" in request.headers else WAIT_SECONDS_MAX
        return await memory.reads.again(call.keyspace, size, seconds, attempt)

    async def streaming(self, method: Method, request: web.Request) -> web.StreamResponse:
        assert method.streaming is not None
        response = web.StreamResponse(headers=_JSON)
        try:
            async with self._calling(method, request) as call:
                stream = JsonStream(method, call, request, response, self._memory.gateway)
                await stream.serve(method.streaming(call, stream))
        except RpcError as error:
            code = HTTPStatus(_HTTP_STATUS.get(error.status, 500))
            body = {"grpc_code": error.status, "http_code": code, "message": error.message, "http_status": code.phrase}
            if not response.prepared:
                response.set_status(code)
            with contextlib.suppress(ConnectionError):
                await response.prepare(request)
                await response.write(msgspec.json.encode({"error": body}) + b"\n")
        return response

    @contextlib.asynccontextmanager
    async def _calling(self, method: Method, request: web.Request) -> AsyncIterator[Call]:
        """Authenticate, enforce the deadline and count the call. Errors leave the block as RpcError."""
        headers, started, status = request.headers, time.perf_counter(), Status.CANCELLED
        token = headers.get("Authorization", "")
        if not token or token.startswith("Basic "):  # the latter is meant for a proxy
            token = headers.get("Grpc-Metadata-Token") or headers.get("Grpc-Metadata-Authorization", "")
        require_leader = headers.get("Grpc-Metadata-Hasleader") == "true"
        call = None
        if not _ENDLESS.isdisjoint(method.routes):
            close_on_eof(request)
        try:
            if self._stopping:
                raise errors.STOPPED()
            async with asyncio.timeout(_timeout_seconds(request)) as deadline:
                self._running[deadline] = method
                try:
                    call = self._endpoint.call(method, token, request.transport, require_leader=require_leader)
                    if not method.public and not claim_share(request, call.keyspace):
                        raise errors.shed(call)
                    yield call
                finally:
                    del self._running[deadline]
            status = Status.OK
        except Exception as error:
            translated = self._translate(error, method)
            status = translated.status
            raise translated from None
        finally:
            seconds = None if method.streaming else time.perf_counter() - started
            self._metrics.count_etcd(method.path.rpartition("/")[2], status.name, seconds)
            if call is not None:
                call.counts.finish(status.name, seconds)

    def _translate(self, error: Exception, method: Method) -> RpcError:
        match error:
            case KVError() | RpcError():
                return errors.rpc_error(error)
            case TimeoutError() if self._stopping:  # an interrupted write may still be applied
                return errors.STOPPED() if method.streaming else errors.TIMED_OUT()
            case TimeoutError():
                return RpcError(Status.DEADLINE_EXCEEDED, "context deadline exceeded")
            case ConnectionError() | web.RequestPayloadError():
                return RpcError(Status.CANCELLED, "context canceled")
        logger.error("bug in %s", method.path, exc_info=error)
        if isinstance(error, AssertionError | StorageFault):
            self._fatal(error)
        return RpcError(Status.INTERNAL, "kvstore: internal error; the request may have been applied")


def _size_of(result: Message) -> int:
    if isinstance(result, Composed):
        return result.size()
    return len(result) if isinstance(result, bytes) else int(result.ByteSize())


def _progress(request: web.Request) -> object:
    return request.writer.output_size, undelivered_bytes(request.transport)


def _take(pool: Pool, call: Call, size: int, lane: int, refusal: errors.EtcdError) -> Hold:
    if (hold := pool.take(call.keyspace, size, lane)) is None:
        call.shed()
        raise refusal()
    return hold


async def _respond(
    call: Call, pieces: Iterator[bytes], request: web.Request, streamed: web.StreamResponse
) -> web.StreamResponse:
    slices, body = call.slices(), bytearray()
    for piece in pieces:
        if len(body) > WHOLE_BYTES:
            await streamed.prepare(request)
            await streamed.write(bytes(body))
            body.clear()
        if body:
            await slices.pause()
        body += piece
    if not streamed.prepared:
        charge_response(request.transport, call.keyspace, len(body), read=False)
        return web.Response(body=bytes(body), headers=_JSON)
    await streamed.write_eof(bytes(body))
    return streamed


def _timeout_seconds(request: web.Request) -> float | None:
    if not (text := request.headers.get("Grpc-Timeout")):
        return None
    if not (found := _TIMEOUT.fullmatch(text)):
        raise RpcError(Status.INVALID_ARGUMENT, "kvstore: malformed Grpc-Timeout header")
    return int(found[1]) * _UNIT_SECONDS[found[2]]


def _json_response(document: object, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(document), status=status, headers=_JSON)


def _error_response(error: RpcError) -> web.Response:
    document = {"error": error.message, "message": error.message, "code": error.status}
    return _json_response(document, _HTTP_STATUS.get(error.status, 500))


async def _version(_: web.Request) -> web.Response:
    return _json_response({"etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION})


async def _health(endpoint: Endpoint, request: web.Request) -> web.Response:
    reason = ""
    excluded = request.query.getall("exclude", ())
    if kinds := [one.kind for one in endpoint.alarms.active(endpoint.keyspace) if one.kind not in excluded]:
        reason = f"ALARM {kinds[0]}"
    elif request.query.get("serializable") != "true":
        reason = await endpoint.maintenance.read_problem(endpoint.keyspace)
    return _json_response({"health": "false", "reason": reason}, 503) if reason else _json_response({"health": "true"})


async def _scrape(endpoint: Endpoint, exporter: Exporter, request: web.Request) -> web.Response:
    try:
        body = await endpoint.scrape(exporter, request.query.get("keyspace", ""), request.headers, request.transport)
    except RpcError as error:
        return _error_response(error)
    except KVError as error:
        return web.Response(text=f"{error.message}\n", status=error.info.http_status)
    return web.Response(body=body, headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})


async def _live(_: web.Request) -> web.Response:
    return web.Response(text="ok\n")


async def _ready(endpoint: Endpoint, _: web.Request) -> web.Response:
    if reason := await endpoint.maintenance.read_problem(endpoint.keyspace):
        return web.Response(text=f"[-]linearizable_read failed: {reason}\n", status=503)
    return web.Response(text="ok\n")
