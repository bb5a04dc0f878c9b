"""Posts to the shards of a keyspace, for a restore, an import from etcd or a standby.

Invariant: every request is idempotent, so it is repeated even if its outcome is unknown.
Invariant: a request is given up only after STUCK_SECONDS in which no other succeeded, beyond the longest wait that the
           keyspace's rate limit asked for.
"""

import io
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any
from urllib.parse import quote

import aiohttp
import msgspec

from kvstore.base import documents
from kvstore.base.errors import RateLimited
from kvstore.base.text import visible
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note
from kvstore.remote.rest import CONNECT_SECONDS, Rest, describe, read_answer
from kvstore.remote.shard_routes import RouteIndex, parse_routes
from kvstore.system.retries import doubling, retry
from kvstore.wire.progress import transfer_seconds_max

STUCK_SECONDS = 60.0
SILENT_SECONDS = 5.0  # without progress, before the cause is reported
TIMEOUT_MS = 20_000
ANSWER_SECONDS = TIMEOUT_MS / 1_000 + 5.0
ROUTES_SECONDS = 1.0
UNREACHED_SECONDS = 60.0  # how long to avoid an unreachable node
FINAL = ("INVALID", "TOO_LARGE", "FORBIDDEN", "UNAUTHENTICATED", "BAD_RESPONSE")


class Uploader:
    """For one keyspace. Requests may run concurrently."""

    def __init__(
        self,
        rest: Rest,
        session: aiohttp.ClientSession,
        keyspace: str,
        *,
        answer_seconds: float | None = None,
        path: str = "/v1/restore",
    ) -> None:
        self._path = path
        self._rest = rest
        self._session = session
        self._keyspace = keyspace
        self._answer_seconds = answer_seconds or ANSWER_SECONDS
        self._index = RouteIndex([], keyspace)
        self._routes_until = 0.0
        self._unreached: dict[str, float] = {}  # endpoint -> until when it is not tried
        self._slow = False  # a request has timed out, perhaps while it was still being uploaded
        self._turn = 0  # round-robin index into the user's endpoints
        self._progress_at = 0.0  # when a request last succeeded
        self._limited = False  # the user was told of the rate limit
        self._waiting = False  # the current lack of progress was reported

    async def post(
        self,
        key: bytes,
        fields: Sequence[object] | msgspec.Struct,
        *,
        final: Collection[str] = (),
        method: str = "POST",
        query: str = "",
    ) -> dict[str, Any]:
        """Send `fields` to the shard of `key`, and return its answer. Raises CommandFailed.

        The codes in FINAL and `final` are not retried. PUT and DELETE, which set and remove the mark, have no fields.
        `query` has further parameters, each beginning with &.
        """
        body = msgspec.msgpack.encode(fields) if fields else b""

        async def attempt() -> dict[str, Any]:
            return await self._send(await self._endpoint(key), body, method, query)

        return await self.retry(attempt, final=final)

    async def retry[T](self, attempt: Callable[[], Awaitable[T]], *, final: Collection[str] = ()) -> T:
        """Repeat an idempotent request to the keyspace, as `post` does."""
        begun, owed = time.monotonic(), 0.0

        def goes_on(failed: CommandFailed) -> bool:
            nonlocal owed
            if failed.fields.get("reason") == RateLimited.reason:
                owed = max(owed, failed.fields["retry_after_ms"] / 1_000)
                self._note_limit(failed)
            else:
                self._routes_until = 0.0
            idle = time.monotonic() - max(begun, self._progress_at) - owed
            if failed.code in FINAL or failed.code in final or idle > STUCK_SECONDS:
                return False
            if idle > SILENT_SECONDS and not self._waiting:
                self._waiting = True
                note(f"keyspace {self._keyspace}: retrying for up to {STUCK_SECONDS:g} s: {visible(failed.message)}")
            return True

        # The pause is not the whole wait that a rate limit asks for: an operator may raise the limit meanwhile.
        answer = await retry(attempt, CommandFailed, when=goes_on, pause=lambda _, count: doubling(count, 0.05, 1.0))
        self._progress_at, self._waiting = time.monotonic(), False
        return answer

    def _note_limit(self, failed: CommandFailed) -> None:
        if not self._limited:
            self._limited = True
            raise_it = f"kvctl keyspaces set {self._keyspace} --rate-limit N"
            note(f"keyspace {self._keyspace}: waiting, because {failed.message}; to go faster, run {raise_it}")

    async def _send(self, endpoint: str, body: bytes, method: str, query: str) -> dict[str, Any]:
        url = f"{endpoint}{self._path}/{quote(self._keyspace, safe='')}?timeout_ms={TIMEOUT_MS}{query}"
        seconds = transfer_seconds_max(len(body), self._answer_seconds) if self._slow else self._answer_seconds
        timeout = aiohttp.ClientTimeout(total=seconds, connect=CONNECT_SECONDS)
        try:
            async with self._session.request(
                method, url, data=io.BytesIO(body), headers={"Content-Type": "application/msgpack"}, timeout=timeout
            ) as response:
                answer: dict[str, Any] = await read_answer(response, dict[str, Any], reading=False)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            timed_out = isinstance(error, TimeoutError) and not isinstance(error, aiohttp.ConnectionTimeoutError)
            self._slow |= timed_out
            self._unreached[endpoint] = time.monotonic() + UNREACHED_SECONDS
            message = f"no answer from {url}: {describe(error)}"
            raise CommandFailed("TIMEOUT" if timed_out else "UNREACHABLE", message) from None
        return answer

    async def _endpoint(self, key: bytes) -> str:
        """The leader if it is known and reachable; otherwise any endpoint, which forwards the request."""
        if time.monotonic() > self._routes_until:
            self._routes_until = time.monotonic() + ROUTES_SECONDS
            try:
                self._index = RouteIndex(
                    parse_routes(await self._rest.get("/v1/routes", documents.Routes)), self._keyspace
                )
            except CommandFailed:
                self._routes_until = 0.0
        route = self._index.find(key)
        leader = self._rest.url(route.leader) if route is not None and route.leader else ""
        if leader and self._unreached.get(leader, 0.0) < time.monotonic():
            return leader
        self._turn += 1
        return self._rest.endpoints[self._turn % len(self._rest.endpoints)]
