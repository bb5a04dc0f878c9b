"""The middleware: checks the origin and access, converts errors to problem documents and counts responses.

Invariant: a KVError becomes the problem for its code. An AssertionError or StorageFault goes to `fatal` and is
           re-raised. A disconnected client gets no response. Any other exception is logged and returns 500 with an
           unknown outcome.
"""

import logging
import time
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.base.errors import CODES, Code, KVError, StorageFault
from kvstore.base.limits import Limits
from kvstore.server.api.access import AccessControl
from kvstore.server.api.http.browser_guard import BrowserGuard
from kvstore.server.api.http.connection import charge_response, read_again
from kvstore.server.api.http.in_flight import WAITED, InFlight
from kvstore.server.api.http.problems import ProblemResponse, internal_problem, problem, problem_of
from kvstore.server.api.idempotency import check_key
from kvstore.server.api.rest.arguments import IDEMPOTENCY_HEADER, timeout_of
from kvstore.server.api.rest.conditions import refuse_unsupported
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.resources.waiting_reads import NoRoom

logger = logging.getLogger(__name__)

Fatal = Callable[[BaseException], None]

_METHODS = frozenset({"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "PATCH"})


def edge(
    *,
    metrics: Metrics,
    fatal: Fatal,
    in_flight: InFlight,
    guard: BrowserGuard | None = None,
    access: AccessControl | None = None,
    now: Callable[[], float] = time.perf_counter,
) -> Middleware:
    """The one middleware of the application. `now` times requests; uvloop's clock has only milliseconds."""
    guard = guard or BrowserGuard()

    @web.middleware
    async def around(request: web.Request, handler: Handler) -> web.StreamResponse:
        with in_flight.counted(request):
            return await respond(request, handler)

    async def respond(request: web.Request, handler: Handler) -> web.StreamResponse:
        started = now()
        try:
            guard.check(request.headers, request.method, request.path, request.transport)
            refuse_unsupported(request)
            if IDEMPOTENCY_HEADER in request.headers:
                check_key(request)
            preflight = guard.preflight(request)
            if preflight is None:
                dropped = 0
                try:
                    response = await (handler(request) if access is None else access.handle(request, handler))
                    _charge(request, response)
                except NoRoom as no_room:
                    dropped = no_room.size
                    del response
                if dropped:
                    response = await _read_again(request, handler, access, dropped, now() - started)
            else:
                response = preflight
        except web.HTTPException as error:
            response = _http_problem(error)
            error.__traceback__ = None  # break the cycle error -> traceback -> request -> error
        except Exception as error:
            if _disconnected(request, error):
                logger.debug("client of %s %s disconnected: %s", request.method, request.path, error)
                if request.transport is not None:
                    request.transport.close()
                return web.Response(status=400)  # never sent; aiohttp would log an exception as a server error
            response = problem_for(error, f"{request.method} {_route_of(request)}", fatal)
        if not request.content.is_eof() and response.status != 101:
            response.force_close()  # the rest of the body is not worth reading
        metrics.count_http(
            method=request.method if request.method in _METHODS else "other",
            route=_route_of(request),
            status=response.status,
            code=response.code.name if type(response) is ProblemResponse else "OK",
            seconds=None if _is_stream(response) or WAITED in request else now() - started,
        )
        return response

    return around


async def _read_again(
    request: web.Request, handler: Handler, access: AccessControl | None, size: int, spent: float
) -> web.StreamResponse:
    """Repeat a GET once there is memory for its response."""

    async def attempt() -> web.StreamResponse:
        response = await (handler(request) if access is None else access.handle(request, handler))
        _charge(request, response)
        return response

    query = {name: text.encode() for name, text in request.query.items() if name == "timeout_ms"}
    seconds = timeout_of(request, query, Limits()) / 1_000 - spent
    return await read_again(request.transport, request.match_info["keyspace"], size, seconds, attempt)


def _charge(request: web.Request, response: web.StreamResponse) -> None:
    if type(response) is web.Response and type(body := response.body) is bytes and len(body) > UNMETERED_BYTES:
        keyspace = request.match_info.get("keyspace", "")
        charge_response(request.transport, keyspace, len(body), read=bool(keyspace) and request.method == "GET")


def problem_for(error: Exception, what: str, fatal: Fatal) -> ProblemResponse:
    """The response for the failed request `what`. Re-raises fatal errors. Call it from an `except` block."""
    if isinstance(error, KVError):
        return problem_of(error)
    if isinstance(error, AssertionError | StorageFault):
        logger.critical("broken invariant in %s", what, exc_info=True)
        fatal(error)
        raise error
    logger.exception("bug in %s", what)
    return internal_problem()


def _is_stream(response: web.StreamResponse) -> bool:
    """Whether the response is an open-ended stream, whose duration is not a latency."""
    return response.status == 101 or response.content_type == "text/event-stream"


def _disconnected(request: web.Request, error: Exception) -> bool:
    """Whether the error comes from a closed connection or a truncated body."""
    transport = request.transport
    gone = transport is None or transport.is_closing()
    return isinstance(error, web.RequestPayloadError) or (gone and isinstance(error, ConnectionError))


def _route_of(request: web.Request) -> str:
    resource = request.match_info.route.resource
    return "unknown" if resource is None else resource.canonical


def _http_problem(error: web.HTTPException) -> web.StreamResponse:
    """Convert aiohttp's own errors, such as an unknown path, a wrong method or an oversized body."""
    status = error.status
    if status == 404:
        return problem(CODES[Code.NOT_FOUND], "no such path; see GET /openapi.json")
    if status == 405:
        allowed = error.headers.get("Allow", "")
        return problem(
            CODES[Code.INVALID], f"the method is not allowed here; allowed: {allowed}", status=405,
            headers={"Allow": allowed},
        )  # fmt: skip
    if status == 413:
        return problem(CODES[Code.TOO_LARGE], "the request is too large")
    if status < 400:
        raise error
    return problem(CODES[Code.INVALID], (error.text or error.reason)[:200], status=status)
