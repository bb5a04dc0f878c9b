"""Connects production clients and servers over the simulated network.

Invariant: messages pass as bytes through the production codecs, so the two sides share no objects.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

import aiohttp
from aiohttp import web

from jepsen.sim.http import accept, request
from jepsen.sim.loop import EPOCH_SECONDS
from jepsen.sim.network import CLIENTS, Host, Network, Stream
from kvstore.base.clock import Clock
from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.base.origins import PROGRAM_HEADER
from kvstore.client.connection import ConnectionLost
from kvstore.node.http import NodeHttp
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.api.stream.session import StreamSession
from kvstore.server.api.stream.socket import STREAMS
from kvstore.server.config.node import NodeConfig
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import Memory
from kvstore.server.router.forward import Forwarder, Link
from kvstore.server.service.authenticator import Caller
from kvstore.wire import stream as stream_frames
from kvstore.wire.stream import Hello, Welcome

PUT_SECONDS = 60.0  # the client gives up sooner


class SimConnection:
    """The client's side of one stream."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._arrived: deque[bytes] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._lost = False
        self._closed = False
        stream.on_message_at_client = self._on_message
        stream.on_end_at_client = self._on_end

    def send_at_once(self, message: bytes) -> bool:
        if self._lost or self._closed:
            return False
        self._stream.send_up(message)
        return True

    async def send(self, message: bytes) -> None:
        if not self.send_at_once(message):
            raise ConnectionLost("the connection has ended")

    async def receive(self) -> bytes:
        while not self._arrived:
            if self._lost or self._closed:
                raise ConnectionLost("the node closed the connection")
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        return self._arrived.popleft()

    async def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        if not self._closed:
            self._closed = True
            self._stream.end_by_client()
            self._wake()

    def _on_message(self, message: bytes) -> None:
        if not self._closed:
            self._arrived.append(message)
            self._wake()

    def _on_end(self) -> None:
        self._lost = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


async def dial(network: Network, address: str, caller: Host | None = None) -> SimConnection:
    """Open a connection from a client, or from the node `caller`. Raises ConnectionLost."""
    source = CLIENTS if caller is None else caller.node
    try:
        host = await network.reach(source, address)
    except Unavailable as error:
        raise ConnectionLost(error.message) from None
    if host.accept is None:
        raise ConnectionLost(f"{address} refuses connections")
    if caller is None:
        stream = Stream(network, host)
    else:
        stream = Stream(network, host, source=source, context=caller.process.context)
        caller.opened[stream] = None
    connection = SimConnection(stream)
    host.process.run(host.accept, stream)
    return connection


class SimConnector:
    """One client's connector."""

    def __init__(self, network: Network) -> None:
        self._network = network

    async def dial(self, address: str) -> SimConnection:
        return await dial(self._network, address)

    async def put(self, address: str, path: str) -> tuple[int, bytes]:
        headers = {PROGRAM_HEADER: "1"}
        try:
            return await request(self._network, address, "PUT", path, headers=headers, seconds=PUT_SECONDS)
        except ConnectionError as error:
            raise ConnectionLost(str(error)) from None

    async def close(self) -> None: ...

    def time(self) -> float:
        """The wall clock of the client's machine."""
        return EPOCH_SECONDS + self._network.loop.time()


class _Served:
    """The node's side of one stream; the counterpart of server/api/stream/socket."""

    def __init__(self, stream: Stream, make: Callable[[Callable[[], None]], StreamSession]) -> None:
        self._stream = stream
        self._arrived: deque[bytes] = deque()
        self._scheduled = False
        self._over = False
        self.session = make(self._wake)
        stream.on_message_at_server = self._on_message
        stream.on_end_at_server = self._on_end

    def _wake(self) -> None:
        if not self._scheduled and not self._over:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._work)

    def _on_message(self, message: bytes) -> None:
        self._arrived.append(message)
        self._wake()

    def _on_end(self) -> None:
        self._over = True
        self.session.lost()

    def _work(self) -> None:
        self._scheduled = False
        session = self.session
        while self._arrived and not session.paused and session.closing is None and not self._over:
            session.receive(self._arrived.popleft())
            while session.has_more:
                session.process_backlog()
        while not self._over and (message := session.take()) is not None:
            self._stream.send_down(message)
        if session.closing is not None and not self._over:
            self._over = True
            session.lost()
            self._stream.end_by_server()


class NoListener:
    """A stub listener that opens no socket."""

    def close(self) -> None: ...


class SimServer(NodeHttp):
    """The production server, accepting connections from the simulated network.

    Client streams bypass WebSockets, which would dominate the run time.
    """

    def __init__(
        self,
        network: Network,
        host: Host,
        config: NodeConfig,
        clock: Clock,
        metrics: Metrics,
        memory: Memory,
        *,
        founding_state: Callable[[], dict[str, object]],
    ) -> None:
        super().__init__(
            config, cast(socket.socket, NoListener()), clock, metrics, memory, founding_state=founding_state
        )
        self._host = host
        self._served: list[_Served] = []
        self.gossip: Callable[[str, Any], Any] | None = None  # handles gossip requests from peers
        host.answer = self._answer

    async def listen(self, runner: web.AppRunner) -> None:
        self._host.accept_http = partial(accept, runner)
        if STREAMS not in runner.app:
            return
        session = runner.app[STREAMS].session

        def accept_client(stream: Stream) -> None:
            self._served = [one for one in self._served if not one.session.closed]
            make = session if stream.source == CLIENTS else partial(session, caller=Caller(peer=True))
            self._served.append(_Served(stream, make))

        self._host.accept = accept_client

    async def _answer(self, path: str, body: Any) -> Any:
        """Handle a gossip request. Raises KVError."""
        if self.gossip is None:
            raise Unavailable("the node does not take part in gossip now")
        return self.gossip(path, body)

    async def drain(self) -> None:
        """Reject new requests, and close the streams once in-flight requests finish."""
        self._host.accept = self._host.accept_http = None
        for one in self._served:
            if not one.session.closed:
                one.session.drain()
        await super().drain()

    async def close(self) -> None:
        self._host.accept = self._host.accept_http = None
        await super().close()


class _ForwardSocket:
    """The part of the WebSocket interface that `router.forward.Link` uses."""

    def __init__(self, connection: SimConnection) -> None:
        self._connection = connection

    async def send_bytes(self, data: bytes) -> None:
        try:
            await self._connection.send(data)
        except ConnectionLost as error:
            raise ConnectionResetError(str(error)) from None

    async def receive(self) -> aiohttp.WSMessage:
        try:
            data = await self._connection.receive()
        except ConnectionLost:
            return aiohttp.WSMessage(aiohttp.WSMsgType.CLOSED, None, None)
        return aiohttp.WSMessage(aiohttp.WSMsgType.BINARY, data, None)

    async def close(self) -> None:
        await self._connection.close()


class SimForwarder(Forwarder):
    """Forwards requests one hop over a simulated stream."""

    def __init__(self, network: Network, host: Host, timeout_scale: float) -> None:
        super().__init__(timeout_scale=timeout_scale)
        self._network = network
        self._host = host

    async def _open(self, address: str) -> Link:
        try:
            connection = await dial(self._network, address, self._host)
            await connection.send(stream_frames.encode([Hello(STREAM_PROTOCOL, "kvstore-node")]))
            welcome = stream_frames.decode_replies(await connection.receive())[0]
        except ConnectionLost as error:
            raise ConnectionResetError(str(error)) from None
        if not isinstance(welcome, Welcome):
            raise Invalid("no welcome")
        return Link(cast(aiohttp.ClientWebSocketResponse, _ForwardSocket(connection)))


class SimPeers(PeerClient):
    """Sends peer requests over the simulated network."""

    def __init__(self, network: Network, host: Host, clock: Clock, timeout_scale: float) -> None:
        super().__init__(secrets=(), clock=clock, timeout_scale=timeout_scale)
        self._network = network
        self._host = host

    async def is_listening(self, address: str, *, seconds: float) -> bool:
        """The simulated network does not tell a frozen process from an unreachable one."""
        return False

    async def send(
        self, address: str, method: str, path: str, body: bytes, *, headers: Mapping[str, str], seconds: float
    ) -> tuple[int, bytes]:
        host = self._host
        return await request(
            self._network,
            address,
            method,
            path,
            body,
            headers=headers,
            seconds=seconds + 2 * self._network.latency_model.latency_seconds_max,  # connecting is not charged
            source=host.node,
            context=host.process.context,
        )
