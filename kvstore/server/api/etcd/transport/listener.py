"""One etcd port: TLS or plaintext, then HTTP/2 or HTTP/1, chosen by each connection's first bytes.

Invariant: every connection holds one of the node's client slots, and never a slot reserved for peers.
Invariant: when TLS is required, no plaintext request is served.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, cast

from kvstore.server.api.etcd.rpc import RpcError, Status
from kvstore.server.api.etcd.transport.grpc_server import GrpcServer, refuse
from kvstore.server.api.etcd.transport.grpc_wire import is_grpc
from kvstore.server.api.etcd.transport.http2 import Exchange, Http2Connection, Http2Server
from kvstore.server.api.etcd.transport.json_bridge import JsonBridge
from kvstore.server.api.http.connection import ServerState
from kvstore.server.api.http.server import ApiRunner
from kvstore.server.api.http.tls_site import AcceptedSocket, TlsSite
from kvstore.server.config.node import Phase

if TYPE_CHECKING:
    from kvstore.server.transport.tls import NodeTls

_HTTP2_START = b"PRI "


class EtcdSite(TlsSite):
    """`runner` serves the JSON gateway. Unless `is_open`, every connection is closed at once."""

    def __init__(
        self,
        runner: ApiRunner,
        listener: socket.socket,
        grpc: GrpcServer,
        http2: Http2Server,
        is_open: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(runner, listener)
        self._is_open = is_open
        self._grpc = grpc
        self._http2 = http2
        self._undecided: set[AcceptedSocket] = set()

    async def stop(self) -> None:
        await super().stop()
        for accepted in self._undecided:
            accepted.abort()
        while self._undecided:  # noqa: ASYNC110 (each closes when it next reads)
            await asyncio.sleep(0.001)

    def stop_accepting(self) -> None:
        super().stop_accepting()
        for accepted in self._undecided:
            accepted.abort()

    def _take_slot(self, accepted: AcceptedSocket) -> bool:
        if self._is_open():
            if self._state.slots.claim_client(accepted):
                return True
            self._state.slots.count_refusal()
        accepted.abort()
        return False

    def _context(self, tls: NodeTls) -> ssl.SSLContext:
        return tls.contexts.server_h2

    def _protocol(self, accepted: AcceptedSocket, has_client_slot: bool) -> asyncio.Protocol:
        return _Undecided(accepted, self._state, self._undecided, partial(self._choose, accepted))

    def _choose(self, accepted: AcceptedSocket, transport: asyncio.Transport, start: bytes) -> asyncio.Protocol:
        if not start.startswith(_HTTP2_START):
            return super()._protocol(accepted, True)
        if self._tls is not None and self._tls.mode is Phase.REQUIRE and not transport.get_extra_info("ssl_object"):
            return Http2Connection(self._http2, accepted, self._refuse_plaintext)
        return Http2Connection(self._http2, accepted, self._route)

    def _route(self, connection: Http2Connection, stream_id: int, headers: dict[bytes, bytes]) -> Exchange:
        if is_grpc(headers):
            return self._grpc.accept(connection, stream_id, headers)
        if not connection.is_full():
            return JsonBridge(connection, stream_id, headers, self._bounded)
        exchange = Exchange(connection, stream_id)
        connection.send(exchange, ((b":status", b"429"),), b"", ())
        return exchange

    def _refuse_plaintext(self, connection: Http2Connection, stream_id: int, headers: dict[bytes, bytes]) -> Exchange:
        if not is_grpc(headers):
            return self._route(connection, stream_id, headers)  # the HTTP/1 server refuses it
        error = RpcError(Status.FAILED_PRECONDITION, "kvstore: this node requires TLS: use https://")
        return refuse(connection, stream_id, error)


class _Undecided(asyncio.Protocol):
    """Reads the first bytes, then hands the transport to the protocol that they select."""

    _timer: asyncio.TimerHandle | None = None

    def __init__(
        self,
        accepted: AcceptedSocket,
        state: ServerState,
        undecided: set[AcceptedSocket],
        choose: Callable[[asyncio.Transport, bytes], asyncio.Protocol],
    ) -> None:
        self._accepted = accepted
        self._state = state
        self._undecided = undecided
        self._choose = choose
        self._start = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._undecided.add(self._accepted)
        self._timer = asyncio.get_running_loop().call_later(self._state.header_seconds, self._accepted.abort)

    def data_received(self, data: bytes) -> None:
        self._start += data
        if len(self._start) >= len(_HTTP2_START):
            self._leave()
            protocol = self._choose(self._transport, self._start)
            self._transport.set_protocol(protocol)
            protocol.connection_made(self._transport)
            protocol.data_received(self._start)

    def connection_lost(self, exc: Exception | None) -> None:
        self._leave()
        self._state.slots.release(self._accepted)

    def _leave(self) -> None:
        self._undecided.discard(self._accepted)
        if self._timer is not None:
            self._timer.cancel()
