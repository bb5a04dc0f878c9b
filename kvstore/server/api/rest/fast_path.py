"""Serves plain single-key requests for locally led shards without creating a task.

connection.Connection passes a scanned request to `begin`, which submits it to the local leader. The reply callback
writes directly to the connection. aiohttp's task, Request, middleware and Response would cost several times as much as
the operation. Conditional, forwarded and malformed requests go to kv.KeyEndpoint, so the hard cases are implemented
once.

Invariant: responses equal KeyEndpoint's byte for byte, apart from the date. A test compares them.
Invariant: if `begin` returns False, it had no effect.
Invariant: an accepted request gets one response within its deadline, and is counted as in the middleware.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping

from kvstore.base.errors import Code, KVError
from kvstore.base.limits import DEADLINE_MS_DEFAULT, Limits
from kvstore.base.origins import RESTORE_HEADER
from kvstore.base.tasks import Tasks
from kvstore.operations import Delete, Found, Get, Mismatch, Put, check_key
from kvstore.server.api.http.browser_guard import GUARD_HEADERS, BrowserGuard
from kvstore.server.api.http.connection import Send, charge_response, read_again
from kvstore.server.api.http.identity import identify
from kvstore.server.api.http.in_flight import InFlight
from kvstore.server.api.http.rendered import (
    ABSENT,
    HeadEnd,
    Rendered,
    delete_answer,
    found_answer,
    put_answer,
    refused_answer,
    rendered,
)
from kvstore.server.api.http.request_scanner import ScannedRequest
from kvstore.server.api.middleware import Fatal, problem_for
from kvstore.server.api.rest.arguments import (
    IDEMPOTENCY_HEADER,
    ISSUED_AT_HEADER,
    NO_SESSION,
    TIMEOUT_HEADER,
    Session,
    decode_percent,
    session_of,
    timeout_of,
)
from kvstore.server.api.rest.call import single
from kvstore.server.api.rest.conditions import UNSUPPORTED_ON_WRITES
from kvstore.server.api.rest.kv import mismatch
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.resources.waiting_reads import NoRoom
from kvstore.server.service.authenticator import Authenticator
from kvstore.server.service.idempotency import checked_result
from kvstore.server.service.protocol import DataService, Resume
from kvstore.wire.stream import Refused, Results

logger = logging.getLogger(__name__)

PREFIX = "/v1/kv/"
ROUTE = "/v1/kv/{keyspace}/{key}"

OWN_HEADERS = frozenset({TIMEOUT_HEADER, IDEMPOTENCY_HEADER, ISSUED_AT_HEADER})
SLOW_HEADERS = frozenset(
    {
        "If-Match",
        "If-None-Match",
        "Content-Encoding",
        "Expect",
        "Upgrade",
        "Origin",
        RESTORE_HEADER,
        *UNSUPPORTED_ON_WRITES,
    }
)
"""A request with one of these is left to aiohttp, as is one whose `Accept` is not `*/*`."""
WANTED_HEADERS = {
    name.lower().encode(): name for name in (*OWN_HEADERS, *SLOW_HEADERS, *GUARD_HEADERS, "Accept", "Authorization")
}


class KeyRequest:
    """A request in flight on the fast path."""

    __slots__ = ("began", "keyspace", "method", "operation", "path", "send", "service", "timeout_ms", "transport")

    def __init__(
        self,
        path: DataPath,
        method: str,
        keyspace: str,
        operation: Put | Delete | Get,
        timeout_ms: int,
        send: Send,
        began: float,
        transport: asyncio.BaseTransport | None,
        service: DataService,
    ) -> None:
        self.path = path
        self.method = method
        self.keyspace = keyspace
        self.operation = operation
        self.timeout_ms = timeout_ms
        self.send: Send | None = send  # None once answered
        self.began = began  # by the data path's clock
        self.transport = transport
        self.service = service  # acts for the caller

    def reply(self, answer: Results | Refused | Resume) -> None:
        self.path.on_reply(self, answer)


class DataPath:
    """One node's `connection.FastPath`."""

    wanted_headers: Mapping[bytes, str] = WANTED_HEADERS

    def __init__(
        self,
        service: DataService,
        authenticator: Authenticator | None = None,
        *,
        limits: Limits,
        metrics: Metrics,
        in_flight: InFlight,
        fatal: Fatal,
        guard: BrowserGuard | None = None,
        now: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._guard = guard or BrowserGuard()
        self._service = service
        self._authenticator = authenticator if authenticator is not None and authenticator.enabled else None
        self._limits = limits
        self._metrics = metrics
        self._in_flight = in_flight
        self._fatal = fatal
        self._end = HeadEnd()
        self._now = now
        self._tasks = Tasks()  # retries through the router, and reads that wait for memory

    def begin(self, message: ScannedRequest, send: Send, transport: asyncio.BaseTransport | None = None) -> bool:
        """Try to accept a request. If this returns True, `send` gets the response, possibly synchronously."""
        method = message.method
        if method == "PUT":
            if len(message.body) > self._limits.value_bytes_max:
                return False
        elif (method != "GET" and method != "DELETE") or message.body:
            return False
        path = message.path
        if not path.startswith(PREFIX) or "?" in path or "#" in path:
            return False
        headers = message.headers
        if not SLOW_HEADERS.isdisjoint(headers) or headers.get("Accept", "*/*") != "*/*":
            return False
        keyspace, _, text = path[len(PREFIX) :].partition("/")
        session, timeout_ms = NO_SESSION, DEADLINE_MS_DEFAULT
        service = self._service
        try:
            self._guard.check(headers, method, path, transport)
            if self._authenticator is not None:
                caller = identify(self._authenticator, headers, transport)
                if not self._authenticator.principal(caller).has_grant(keyspace, "read"):
                    return False  # the middleware reports this, and failed authentication
                service = service.acting_for(caller)
            key = decode_percent(text, "key")
            check_key(key)
            if not OWN_HEADERS.isdisjoint(headers):
                timeout_ms = timeout_of(message, {}, self._limits)
                if method != "GET":
                    session = session_of(message, keyspace, self._service.time_corrections)
        except KVError:
            return False
        operation: Put | Delete | Get
        if method == "PUT":
            operation = Put(session.seq, key, message.body)
        else:
            operation = Get(0, key) if method == "GET" else Delete(session.seq, key)
        request = KeyRequest(self, method, keyspace, operation, timeout_ms, send, self._now(), transport, service)
        return self._start(request, service, session)

    def _start(self, request: KeyRequest, service: DataService, session: Session) -> bool:
        keyspace, operation = request.keyspace, request.operation
        self._in_flight.enter()
        try:
            if service.submit(
                keyspace,
                [operation],
                request.reply,
                timeout_ms=request.timeout_ms,
                session=session.id,
                low=session.low,
                issued_at=session.issued_at,
            ):
                if type(operation) is Get:
                    service.begin_reads_soon()
            elif (refused := service.throttled(keyspace)) is not None:
                self._finish(request, refused)
            else:
                self._in_flight.leave()
                return False
        except Exception as error:
            self._answer(request, self._problem(request, error))
        return True

    def on_reply(self, request: KeyRequest, answer: Results | Refused | Resume) -> None:
        if callable(answer):
            self._tasks.spawn(self._resume(request, answer))
        else:
            self._finish(request, answer)

    async def _resume(self, request: KeyRequest, resume: Resume) -> None:
        left_ms = request.timeout_ms - int((self._now() - request.began) * 1_000)
        try:
            last = await resume(max(1, left_ms))
        except Exception as error:
            self._answer(request, self._problem(request, error))
        else:
            self._finish(request, last)

    def _finish(self, request: KeyRequest, answer: Results | Refused) -> None:
        try:
            done = self._rendered(request, answer)
        except NoRoom as no_room:
            self._tasks.spawn(self._read_again(request, no_room.size))
            return
        except Exception as error:
            done = self._problem(request, error)
        self._answer(request, done)

    async def _read_again(self, request: KeyRequest, size: int) -> None:
        def left_ms() -> int:
            return max(1, request.timeout_ms - int((self._now() - request.began) * 1_000))

        async def attempt() -> Rendered:
            assert type(request.operation) is Get
            results, _, _ = await request.service.query(request.keyspace, [request.operation], timeout_ms=left_ms())
            return self._rendered(request, Results(0, 0, results))

        try:
            done = await read_again(request.transport, request.keyspace, size, left_ms() / 1_000, attempt)
        except Exception as error:
            done = self._problem(request, error)
        self._answer(request, done)

    def _rendered(self, request: KeyRequest, answer: Results | Refused) -> Rendered:
        """Render a reply. Raises KVError if the operation itself failed."""
        if type(answer) is Refused:
            return refused_answer(answer)
        assert type(answer) is Results
        result = single(answer.results)
        if type(request.operation) is Get:
            if result is None:
                return ABSENT
            assert type(result) is Found, f"a get was answered by {type(result).__name__}"
            if len(result.value) > UNMETERED_BYTES:
                charge_response(request.transport, request.keyspace, len(result.value), read=True)
            return found_answer(result)
        if type(result) is not int and not isinstance(request.operation, Get):
            result = single([checked_result(request.operation, result)])
        if type(result) is Mismatch:
            raise mismatch(result)
        assert type(result) is int, f"a write was answered by {type(result).__name__}"
        return put_answer(result) if type(request.operation) is Put else delete_answer(result)

    def _problem(self, request: KeyRequest, error: Exception) -> Rendered:
        """Render an error. Re-raises fatal errors."""
        try:
            return rendered(problem_for(error, f"{request.method} {PREFIX}{request.keyspace}", self._fatal))
        except BaseException:
            self._in_flight.leave()
            raise

    def _answer(self, request: KeyRequest, done: Rendered) -> None:
        send = request.send
        assert send is not None, "a request was answered twice"
        request.send = None
        self._in_flight.leave()
        self._metrics.count_http(
            method=request.method,
            route=ROUTE,
            status=done.status,
            code=done.code,
            seconds=self._now() - request.began,
        )
        send(b"".join((done.head, self._end.now(), done.body)), done.code == Code.OVERLOADED.name)
