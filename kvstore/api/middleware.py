"""Around every request: errors become problem documents, broken invariants end the process, answers are counted.

Invariant: a KVError becomes the problem of its code; an AssertionError or StorageFault goes to `fatal` and is raised
           on; a client that went away gets nothing; anything else is a bug, logged once with its traceback, and
           answered 500 with an unknown outcome.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.api.browser_guard import BrowserGuard
from kvstore.api.in_flight import InFlight
from kvstore.api.rest.conditions import refuse_unsupported
from kvstore.api.rest.problems import ProblemResponse, internal_problem, problem, problem_of
from kvstore.base.errors import CODES, Code, KVError, StorageFault
from kvstore.base.metrics import Metrics

logger = logging.getLogger(__name__)

Fatal = Callable[[BaseException], None]

_METHODS = frozenset({"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "PATCH"})


def edge(
    *,
    metrics: Metrics,
    fatal: Fatal,
    in_flight: InFlight,
    guard: BrowserGuard | None = None,
    now: Callable[[], float] = time.perf_counter,
) -> Middleware:
    """The one middleware of the application. `now` times requests; uvloop's clock has only milliseconds."""
    guard = guard or BrowserGuard()

    @web.middleware
    async def around(request: web.Request, handler: Handler) -> web.StreamResponse:
        with in_flight.counted(request):
            return await answer(request, handler)

    async def answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        started = now()
        try:
            guard.check(request.headers)
            refuse_unsupported(request)
            preflight = guard.preflight(request)
            response = await handler(request) if preflight is None else preflight
        except web.HTTPException as error:
            response = _http_problem(error)
            error.__traceback__ = None  # which holds the request, and that holds the error: a cycle for each
        except Exception as error:
            if _went_away(request, error):
                logger.debug("client of %s %s disconnected: %s", request.method, request.path, error)
                raise ConnectionResetError("the client disconnected") from error
            response = problem_for(error, f"{request.method} {request.path}", fatal)
        if not request.content.is_eof() and response.status != 101:
            response.force_close()  # the rest of the body is not worth reading
        metrics.count_http(
            method=request.method if request.method in _METHODS else "other",
            route=_route_of(request),
            status=response.status,
            code=response.code.name if type(response) is ProblemResponse else "OK",
            seconds=None if _goes_on(response) else now() - started,
        )
        return response

    return around


def problem_for(error: Exception, what: str, fatal: Fatal) -> ProblemResponse:
    """The answer to a request, `what`, that ended so. Raises a broken invariant on. To be called while handling it."""
    if isinstance(error, KVError):
        return problem_of(error)
    if isinstance(error, AssertionError | StorageFault):
        logger.critical("broken invariant in %s", what, exc_info=True)
        fatal(error)
        raise error
    logger.exception("bug in %s", what)
    return internal_problem()


def _goes_on(response: web.StreamResponse) -> bool:
    """Whether it was a stream: how long somebody looked is no latency."""
    return response.status == 101 or response.content_type == "text/event-stream"


def _went_away(request: web.Request, error: Exception) -> bool:
    """Whether the error is the client's connection that ended, or a body that broke off."""
    transport = request.transport
    gone = transport is None or transport.is_closing()
    return isinstance(error, web.RequestPayloadError) or (gone and isinstance(error, ConnectionError))


def _route_of(request: web.Request) -> str:
    resource = request.match_info.route.resource
    return "unknown" if resource is None else resource.canonical


def _http_problem(error: web.HTTPException) -> web.StreamResponse:
    """HTTP's own refusals: no such path, no such method, a body over the limit."""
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
