"""The REST client for kvctl's administrative commands.

Invariant: a mutating request moves to the next endpoint only if it could not connect or got a definite UNAVAILABLE, so
           it never takes effect twice.
Invariant: the warnings in the answer to a change are reported, whichever command made it.
Invariant: a report waits for a slow node, but not for a frozen one (`Report`).
Invariant: every HTTP session of kvctl comes from `Rest.session`, and every URL of a discovered node from `Rest.url`.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from types import TracebackType
from typing import Any, Self, overload

import aiohttp
import msgspec

from kvstore.base import documents
from kvstore.base.origins import PROGRAM_HEADER
from kvstore.base.tasks import Tasks
from kvstore.client.connection import disconnect_hint
from kvstore.client.credentials import Credentials, tls_problem
from kvstore.client.network.tcp import ClosingConnector
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.freeze_watch import FOR_REPORTS, PROBE_SECONDS, FreezeWatch
from kvstore.remote.reporting import warn

CONNECT_SECONDS = 2.0  # a dead endpoint must not use up the whole timeout
HEAD_START_SECONDS = 0.25  # of each endpoint, before a report asks the next as well


class NotReached(Exception):
    """The endpoint did not return a complete response."""


Failure = CommandFailed | NotReached


class Rest:
    """`async with Rest(endpoints, timeout=seconds) as rest: await rest.get("/v1/status", documents.Status)`.

    An answer that is not a document of the given `kind` raises CommandFailed.
    """

    def __init__(self, endpoints: tuple[str, ...], *, timeout: float, credentials: Credentials | None = None) -> None:
        self._credentials = credentials or Credentials(endpoints)
        self.endpoints = self._given = endpoints  # tried in this order
        self._timeout = aiohttp.ClientTimeout(total=timeout, sock_connect=min(timeout, CONNECT_SECONDS))
        self._session: aiohttp.ClientSession | None = None
        self._warned: set[str] = set()
        self.freezes = FreezeWatch()

    async def __aenter__(self) -> Self:
        self._session = self.session(timeout=self._timeout)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._session is not None:
            await self._session.close()

    def url(self, address: str) -> str:
        """The base URL of the node at HOST:PORT."""
        return self._credentials.url(address)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The current endpoints, written for another client."""
        return tuple(self._credentials.endpoint(url.partition("://")[2]) for url in self.endpoints)

    def session(self, **options: Any) -> aiohttp.ClientSession:
        """A new session that sends the credentials and follows no redirect. The caller closes it."""
        credentials = self._credentials

        class Request(aiohttp.ClientRequest):
            """Uses the current CA and certificate files, because a session may outlive their rotation."""

            def __init__(self, method: str, url: Any, **keywords: Any) -> None:
                keywords["ssl"] = credentials.ssl_context_for(_address_of(url)) or True
                super().__init__(method, url, **keywords)

        return aiohttp.ClientSession(
            connector=ClosingConnector(), request_class=Request, middlewares=[self._send], **options
        )

    async def _send(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        assert request.is_ssl() or not self._credentials.uses_tls(_address_of(request.url)), "use Rest.url"
        request.headers.update({PROGRAM_HEADER: "1", **self._credentials.headers()})
        try:
            async with self.freezes.waiting_for(str(request.url.origin())):
                response = await send(request)
        except aiohttp.ClientResponseError as error:  # its repr shows the request's headers
            raise aiohttp.ClientError(f"malformed HTTP response: {error.message}") from None
        if 300 <= response.status < 400:
            response.close()
            raise bad_response(
                f"{request.url.origin()} answered with a redirect (HTTP {response.status}), which is not followed",
                reading=request.method == "GET",
            )
        return response

    async def watch_for_freezes(self) -> None:
        """Until cancelled, a request to a frozen node times out within seconds."""

        async def answers(node: str) -> bool:
            try:
                async with session.get(f"{node}/healthz"):
                    return True
            except aiohttp.ClientError, TimeoutError, OSError, CommandFailed:
                return False

        # Its own session, because waiting requests may hold all the connections of another.
        async with self.session(timeout=aiohttp.ClientTimeout(total=PROBE_SECONDS)) as session:
            await self.freezes.run(lambda: self.endpoints, answers)

    def unreachable(self, errors: Sequence[BaseException] = ()) -> CommandFailed:
        """The failure to report when no endpoint answered, given the errors of the attempts."""
        if self._credentials.expects_tls:
            for problem in filter(None, map(self._credentials.tls_failure, errors)):
                return CommandFailed("TLS_ERROR", problem, hint=failure.ACCESS_HINTS["TLS_ERROR"])
        cause = max((disconnect_hint(error, self._credentials) for error in errors), default="")
        hint = "Is the cluster running (kvstore dev)? Set its addresses with --endpoints or KVCTL_ENDPOINTS"
        if errors and all(isinstance(error, TimeoutError) for error in errors):
            cause = " in time"
        if any(isinstance(one, TimeoutError) and not isinstance(one, aiohttp.ConnectionTimeoutError) for one in errors):
            cause = cause or " in time"  # that node accepted the connection, so the addresses are right
            hint = "A node may be waiting for a quorum, or be frozen. Run kvctl status, or raise --timeout"
        return CommandFailed("UNREACHABLE", f"no node answers at {', '.join(self.endpoints)}{cause}", hint=hint)

    async def routes(self) -> documents.Routes:
        """GET /v1/routes. Its nodes become further endpoints, so that a long command outlives those that were given."""
        answer = await self.get("/v1/routes", documents.Routes)
        known = (*self._given, *(self.url(node["address"]) for node in answer["nodes"] if node["address"]))
        self.endpoints = tuple(one for one in dict.fromkeys((*self.endpoints, *known)) if one in known)
        return answer

    def try_last(self, endpoint: str) -> None:
        self.endpoints = tuple(sorted(self.endpoints, key=lambda one: one == endpoint))

    async def get[T](self, path: str, kind: type[T]) -> T:
        """From the first endpoint that answers. Raises CommandFailed."""
        problem: CommandFailed | None = None
        errors: list[BaseException] = []
        async with aclosing(self.outcomes(path, kind)) as outcomes:
            async for _, outcome in outcomes:
                if isinstance(outcome, NotReached):
                    errors.append(outcome.__cause__ or outcome)
                elif not isinstance(outcome, CommandFailed):
                    return outcome
                elif outcome.code == "NOT_FOUND":
                    raise outcome
                elif problem is None or is_unavailable(problem):
                    problem = outcome
        raise problem or self.unreachable(errors)

    async def outcomes[T](self, path: str, kind: type[T]) -> AsyncGenerator[tuple[str, T | Failure]]:
        """Each endpoint with its answer, for as long as the caller wants more."""
        for endpoint in self.endpoints:
            yield endpoint, await self._outcome(endpoint, path, kind)

    async def _outcome[T](self, endpoint: str, path: str, kind: type[T]) -> T | Failure:
        try:
            return await self.get_from(endpoint, path, kind)
        except CommandFailed as failed:
            return failed
        except NotReached as error:
            self.try_last(endpoint)
            return error

    async def get_from[T](self, endpoint: str, path: str, kind: type[T]) -> T:
        """Raises CommandFailed for a refusal, NotReached when there is no answer."""
        assert self._session is not None, "use it as a context manager"
        try:
            async with self._session.get(endpoint + path) as response:
                return await read_answer(response, kind, reading=True)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise NotReached(describe(error)) from error

    async def text_from(self, endpoint: str, path: str) -> str:
        """Fetch a text resource such as /metrics. Raises NotReached."""
        assert self._session is not None, "use it as a context manager"
        try:
            async with self._session.get(endpoint + path) as response:
                response.raise_for_status()
                return await response.text()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise NotReached(describe(error)) from error

    def warn_of(self, answer: object) -> None:
        """Report those of the answer's warnings that are new."""
        warnings = answer.get("warnings") if isinstance(answer, dict) else None
        for text in map(str, warnings if isinstance(warnings, list) else ()):
            if text not in self._warned:
                self._warned.add(text)
                warn(text)

    @overload
    async def change(self, method: str, path: str, body: Any = None) -> Any: ...
    @overload
    async def change[T](
        self, method: str, path: str, body: Any = None, *, kind: type[T], reading: bool = False
    ) -> T: ...
    async def change(
        self, method: str, path: str, body: Any = None, *, kind: Any = object, reading: bool = False
    ) -> Any:
        """Send a request once. Raises CommandFailed, with an unknown outcome if the response is lost.

        `reading` marks a request that changes no data, and so has no outcome to be unsure of.
        """
        assert self._session is not None, "use it as a context manager"
        try:
            data = None if body is None else msgspec.json.encode(body)
        except UnicodeEncodeError as error:
            raise CommandFailed("INVALID", f"bad argument: {error}", exit_code=failure.USAGE) from None
        problem: CommandFailed | None = None
        errors: list[BaseException] = []
        for endpoint in self.endpoints:
            try:
                async with self._session.request(
                    method,
                    endpoint + path,
                    data=data,
                    headers={} if body is None else {"Content-Type": "application/json"},
                ) as response:
                    answer = await read_answer(response, kind, reading=reading)
                self.warn_of(answer)
                return answer
            except CommandFailed as failed:
                if not is_unavailable(failed):
                    raise
                problem = failed
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
                errors.append(error)  # never connected: certainly not sent
                self.try_last(endpoint)
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                self.try_last(endpoint)  # it may accept and never answer
                if reading and self.freezes.was_frozen(endpoint):
                    errors.append(error)
                    continue
                message = f"no answer from {endpoint}: {describe(error)}"
                if reading:
                    raise CommandFailed("TIMEOUT", message) from None
                raise CommandFailed(
                    "TIMEOUT",
                    f"{message}; the change may have been applied",
                    hint="Check kvctl status, members or shards before retrying.",
                    exit_code=failure.UNKNOWN,
                ) from None
        raise problem or self.unreachable(errors)


class Report(Rest):
    """The client of a command that only reports, and that somebody waits for.

    If an endpoint is slow to answer, the next is asked as well, and the first answer counts. A request that only
    one node can answer ends if that node is found frozen, unless the report `is_patient`.
    """

    def __init__(
        self, endpoints: tuple[str, ...], *, timeout: float, credentials: Credentials | None = None, is_patient: bool
    ) -> None:
        super().__init__(endpoints, timeout=timeout, credentials=credentials)
        self.freezes = FreezeWatch(FOR_REPORTS)
        self._overtaken: set[str] = set()
        self._heard: set[str] = set()
        self._is_patient = is_patient
        self._tasks = Tasks()

    async def __aenter__(self) -> Self:
        if not self._is_patient:
            self._tasks.spawn(self.watch_for_freezes())
        return await super().__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._tasks.close()
        await super().__aexit__(kind, error, trace)

    @property
    def passed_over(self) -> list[str]:
        """The endpoints that kept a request waiting, and answered nothing, not even a probe."""
        late = [one for one in self._given if one in self._overtaken or self.freezes.was_frozen(one)]
        return [one for one in late if one not in self._heard]

    async def _send(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        response = await super()._send(request, send)
        self._heard.add(str(request.url.origin()))
        return response

    async def outcomes[T](self, path: str, kind: type[T]) -> AsyncGenerator[tuple[str, T | Failure]]:
        unasked, tasks = list(self.endpoints), Tasks()
        asked: dict[asyncio.Task[T | Failure], str] = {}
        try:
            while unasked or asked:
                if unasked:
                    endpoint = unasked.pop(0)
                    asked[tasks.spawn(self._outcome(endpoint, path, kind), awaited=True)] = endpoint
                seconds = HEAD_START_SECONDS if unasked else None
                await asyncio.wait(asked, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                for task in [one for one in asked if one.done()]:
                    for late in list(asked.values())[: list(asked).index(task)]:
                        self._overtaken.add(late)
                        self.try_last(late)
                    endpoint = asked.pop(task)
                    yield endpoint, task.result()
        finally:
            await tasks.close()

    async def find_endpoint(self) -> None:
        """Put an endpoint that answers first. Raises CommandFailed if there is none."""
        errors: list[BaseException] = []
        async with aclosing(self.outcomes("/healthz", object)) as outcomes:
            async for _, outcome in outcomes:
                if not isinstance(outcome, NotReached):
                    return
                errors.append(outcome.__cause__ or outcome)
        raise self.unreachable(errors)


def _address_of(url: Any) -> str:
    """HOST:PORT of one of aiohttp's URLs, whose class it does not export."""
    return f"{url.host_subcomponent}:{url.port}"


def is_unavailable(failed: CommandFailed) -> bool:
    """Whether the request had no effect, and another node may be able to serve it."""
    return failed.code == "UNAVAILABLE" and failed.exit_code != failure.UNKNOWN


async def read_answer[T](response: aiohttp.ClientResponse, kind: type[T], *, reading: bool) -> T:
    data = await response.read()
    try:
        content = msgspec.json.decode(data) if data else None
    except ValueError, RecursionError:
        if response.status < 400 and response.url.path.startswith("/v1/"):
            raise bad_response(f"{response.url} did not answer with JSON", reading=reading) from None
        content = None
    if response.status >= 400:
        raise failure.from_problem(response.status, content if isinstance(content, dict) else {}, reading=reading)
    return document_of(content, kind, str(response.url), reading=reading)


def document_of[T](content: object, kind: type[T], source: str, *, reading: bool = True) -> T:
    """Raises CommandFailed."""
    try:
        return documents.checked(content, kind)
    except msgspec.ValidationError as error:
        raise bad_response(f"cannot read the answer of {source}: {error}", reading=reading) from None


def bad_response(message: str, *, reading: bool) -> CommandFailed:
    hint = "Check that the endpoints are kvstore nodes."
    return CommandFailed("BAD_RESPONSE", message, hint=hint, exit_code=failure.FAILED if reading else failure.UNKNOWN)


def describe(error: BaseException) -> str:
    return (
        tls_problem(error)
        or re.sub(r" ssl:<[^>]*>", "", str(error))  # aiohttp names the context object
        or ("timed out" if isinstance(error, asyncio.TimeoutError) else type(error).__name__)
    )
