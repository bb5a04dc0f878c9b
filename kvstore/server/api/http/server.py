"""Runs the HTTP application with bounded connections, and shuts it down gracefully.

A connection must send its first request head within HEADER_SECONDS_MAX and later ones within KEEPALIVE_SECONDS, and is
closed if it reads nothing for WRITE_STALL_SECONDS. This applies to REST, streams and peers alike.

Read next: connection (one connection), connection_slots (how many there may be).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, cast

from aiohttp import web

from kvstore.base.errors import CODES, Code
from kvstore.base.limits import CONNECTIONS_MAX, HEADER_SECONDS_MAX
from kvstore.server.api.http.connection import BoundedHandler, Connection, FastPath, ServerState
from kvstore.server.api.http.connection_slots import ConnectionSlots
from kvstore.server.api.http.in_flight import IN_FLIGHT
from kvstore.server.api.http.open_files import budget_for, open_files_limit
from kvstore.server.api.http.problems import ProblemResponse, problem
from kvstore.server.api.http.refusal_pace import RefusalPace
from kvstore.server.api.http.sse import keep_reconnecting
from kvstore.server.config.node import Phase
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import Memory, connection_bytes
from kvstore.server.router.forward import SIGNATURE_HEADER
from kvstore.server.transport.dial import PEER_HEADER

if TYPE_CHECKING:
    from kvstore.server.transport.tls import NodeTls

KEEPALIVE_SECONDS = 75.0  # longer than usual proxies and clients keep an idle connection
WRITE_STALL_SECONDS = 30.0
LINGER_SECONDS = 5.0  # time spent discarding a rejected body, so that the sender can read the response
DRAIN_SECONDS = 5.0  # time to finish requests at shutdown; equals the default deadline
_PEER_HEADERS = (PEER_HEADER, SIGNATURE_HEADER)
_PLAINTEXT_HINT = "Clients need the CA certificate (kvctl --ca-file). Nodes need --tls-mode send or require."


@dataclass(frozen=True, slots=True, kw_only=True)
class FrontEnd:
    """What the server needs from an application that serves data, which stores it under FRONT_END."""

    fast_path: FastPath
    refusals: RefusalPace  # shared with the application's streams
    drain_streams: Callable[[float], Awaitable[None]]  # closes them within that many seconds


FRONT_END = web.AppKey("front_end", FrontEnd)


class BoundedServer(web.Server):
    """The protocol factory: serves the application of `plain` through a `Connection`."""

    def __init__(self, app: web.Application, plain: web.Server, state: ServerState) -> None:
        super().__init__(
            partial(_handle, app, plain, state),
            request_factory=plain.request_factory,
            handler_cancellation=plain.handler_cancellation,
        )
        self.state = state

    def __call__(self) -> Connection:  # type: ignore[override]  # the loop accepts any protocol
        return Connection(self, self.state)


async def _handle(
    app: web.Application, plain: web.Server, state: ServerState, request: web.BaseRequest
) -> web.StreamResponse:
    response = await _admit(app, plain, state, request)
    if type(response) is ProblemResponse:
        keep_reconnecting(request, response)
    return response


async def _admit(
    app: web.Application, plain: web.Server, state: ServerState, request: web.BaseRequest
) -> web.StreamResponse:
    """Pass a request to the application if its connection has a slot or can get one."""
    slots = state.slots
    connection = cast(BoundedHandler, request.protocol).front
    if (refusal := _tls_refusal(state.tls, connection, request)) is not None:
        refusal.force_close()
        return refusal
    if connection is None:  # the client has already left and holds no descriptor
        return await plain.request_handler(request)
    connection.handler_started()
    if connection.has_client_slot or slots.claim_client(connection.slot):
        connection.has_client_slot = True
        return await plain.request_handler(request)
    if slots.claim_reserved(connection.slot, request):
        response = await plain.request_handler(request)
    else:
        detail = f"this node has reached its limit of {slots.clients_max} client connections"
        response = problem(CODES[Code.OVERLOADED], detail)
        await app.on_response_prepare.send(cast(web.Request, request), response)  # a page needs the CORS headers
    response.force_close()  # an idle connection must not occupy a reserved slot
    return response


def _tls_refusal(tls: NodeTls | None, connection: Connection | None, request: web.BaseRequest) -> web.Response | None:
    """Invariant: when TLS is required, no plaintext request is served, and only a node may act as a peer."""
    if tls is None or tls.mode is not Phase.REQUIRE:
        return None
    if connection is None or connection.plaintext_refused:  # a closed connection can no longer be checked
        return problem(CODES[Code.INVALID], "this node requires TLS: use https://", extra={"hint": _PLAINTEXT_HINT})
    as_peer = request.path.startswith("/v1/peer/") or any(name in request.headers for name in _PEER_HEADERS)
    if as_peer and not tls.is_peer(connection.transport):
        hint = "Create one with kvctl certs node."
        return problem(CODES[Code.FORBIDDEN], "peer requests require a node certificate", extra={"hint": hint})
    return None


class ApiRunner(web.AppRunner):
    """A `web.AppRunner` with bounded connections. Use it like aiohttp's: `setup`, a `TlsSite`, `cleanup`.

    It also runs applications that `build_app` did not make, such as the one used during bootstrap.
    """

    def __init__(
        self,
        app: web.Application,
        *,
        metrics: Metrics,
        memory: Memory | None = None,
        connections_max: int = CONNECTIONS_MAX,
        header_seconds: float = HEADER_SECONDS_MAX,
        stall_seconds: float = WRITE_STALL_SECONDS,
        linger_seconds: float = LINGER_SECONDS,
        shutdown_timeout: float = 5.0,
        tls: NodeTls | None = None,
        slots: ConnectionSlots | None = None,
        handler_cancellation: bool = False,
    ) -> None:
        """Pass another runner's `slots` to share its connection limit."""
        super().__init__(
            app, access_log=None, shutdown_timeout=shutdown_timeout, handler_cancellation=handler_cancellation
        )
        budget, memory = budget_for(open_files_limit(), connections_max), memory or Memory()
        self.slots = slots or ConnectionSlots(
            budget, metrics, memory.connections, connection_bytes(tls=tls is not None)
        )
        self._shutdown_seconds = shutdown_timeout
        self._bounded: BoundedServer | None = None
        front_end = app.get(FRONT_END)
        self._shared = state = ServerState(
            fast_path=None if front_end is None else front_end.fast_path,
            slots=self.slots,
            refusals=RefusalPace() if front_end is None else front_end.refusals,
            metrics=metrics,
            memory=memory,
            header_seconds=header_seconds,
            keepalive_seconds=KEEPALIVE_SECONDS,
            stall_seconds=stall_seconds,
            linger_seconds=linger_seconds,
            tls=tls,
        )
        if front_end is not None:
            metrics.add_gauge("kvstore_http_connections", lambda: {"open": len(state.connections)})
            metrics.add_gauge("kvstore_http_connections_limit", lambda: {"": self.slots.clients_max})

    @property
    def server(self) -> web.Server | None:
        """The protocol factory that sites listen with."""
        return self._bounded

    async def setup(self) -> None:
        await super().setup()
        plain = super().server
        assert plain is not None
        self._bounded = BoundedServer(self.app, plain, self._shared)

    async def drain(self) -> None:
        """Stop listening, answer the requests in flight for up to DRAIN_SECONDS, and close client connections.

        Call it while the Raft groups still run. Peer WebSockets stay open, because the answers depend on them."""
        for site in self.sites:
            await site.stop()
        if self._bounded is None:
            return
        now = asyncio.get_running_loop().time
        deadline = now() + DRAIN_SECONDS
        if FRONT_END in self.app:
            await self.app[FRONT_END].drain_streams(DRAIN_SECONDS)
        self.dismiss_connections()
        await self.shutdown()
        if IN_FLIGHT in self.app:
            await self.app[IN_FLIGHT].wait_none(deadline - now())

    def dismiss_connections(self) -> None:
        """Close each once its request in flight is answered."""
        for connection in list(self._shared.connections):
            connection.drain()

    async def cleanup(self) -> None:
        """Drain, then close everything."""
        await self.drain()
        if (server := self._bounded) is not None:
            await asyncio.sleep(0)  # lets the handlers of just-accepted connections start
            server.pre_shutdown()
            await server.shutdown(self._shutdown_seconds)
            self._bounded = None
        if self._shared.tls is not None:
            await self._end_tls_shutdowns()
        await super().cleanup()

    async def _end_tls_shutdowns(self) -> None:
        """A closed TLS transport waits for the other side's close_notify, which an idle client never sends."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._shutdown_seconds):
                while self._shared.connections:
                    await asyncio.sleep(0.01)  # lets the last responses reach the kernel
                    for connection in list(self._shared.connections):
                        connection.slot.abort()
