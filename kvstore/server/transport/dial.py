"""Opens a peer connection: TCP, TLS if configured, WebSocket upgrade and handshake.

Invariant: leaving the `async with` block releases the connection, even if the peer is unresponsive.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

import aiohttp

from kvstore.server.transport.frames import WEBSOCKET_BYTES_MAX
from kvstore.server.transport.hello import HelloError, Identity, Purpose, greet_as_dialer, refuse
from kvstore.server.transport.peer_dialer import PLAINTEXT, PeerDialer
from kvstore.server.transport.protocol import PeerHello
from kvstore.server.transport.settings import TransportSettings
from kvstore.wire.channel import Channel
from kvstore.wire.framing import OFFER
from kvstore.wire.plain_channel import dialed_channel

PATHS = {
    Purpose.RAFT: "/v1/peer/raft",
    Purpose.SNAPSHOT: "/v1/peer/snapshot",
    Purpose.GOSSIP: "/v1/peer/gossip",
}
PEER_HEADER = "Kv-Peer"
"""Marks a forwarding stream, so that a node at its client connection limit still accepts it."""
PACKET_BYTES_MAX = 9_600  # fills a jumbo frame
PADDING = {f"Kv-Padding-{number}": "-" * (PACKET_BYTES_MAX // 2) for number in (1, 2)}  # a header has at most 8 kB
"""Makes a link that drops full-sized packets fail to connect, so that it counts as cut. Otherwise it would pass every
probe, and stall at the first large message after each reconnection."""
_UNACKNOWLEDGED_MS_MAX = 10_000  # then the kernel drops unsent data; otherwise a close lingers for minutes


class TlsFailed(ConnectionError):
    """The peer does not serve TLS, or its certificate was rejected."""


@dataclass(slots=True)
class Dialed:
    websocket: aiohttp.ClientWebSocketResponse  # Raft connections must use `channel` instead
    channel: Channel
    hello: PeerHello
    sockets: list[socket.socket]

    def cut(self) -> None:
        """End the connection now; what is still queued in the kernel is lost."""
        _shut(self.sockets)


@asynccontextmanager
async def dial(
    address: str,
    *,
    node: str,
    purpose: Purpose,
    identity: Identity,
    secrets: Sequence[bytes],
    settings: TransportSettings,
    heartbeat: float | None = None,
    dialer: PeerDialer = PLAINTEXT,
) -> AsyncIterator[Dialed]:
    """An authenticated connection to `node` at HOST:PORT. Raises HelloError, ConnectionError; the latter also when
    it takes longer than settings.hello_seconds_max."""
    sockets: list[socket.socket] = []
    responses: list[aiohttp.ClientResponse] = []
    session = _recording_session(dialer, sockets, responses)
    websocket: aiohttp.ClientWebSocketResponse | None = None
    try:
        try:
            async with asyncio.timeout(settings.hello_seconds_max):
                websocket = await session.ws_connect(
                    dialer.url(address, PATHS[purpose]),
                    ssl=dialer.ssl,
                    headers={**PADDING, **(OFFER if purpose is Purpose.RAFT and settings.plain_framing else {})},
                    max_msg_size=WEBSOCKET_BYTES_MAX,
                    timeout=aiohttp.ClientWSTimeout(ws_close=settings.farewell_seconds_max),
                    heartbeat=heartbeat,
                    autoping=purpose is not Purpose.RAFT,  # its channel must see pongs
                )
                set_socket_options(websocket)
                channel = dialed_channel(
                    websocket,
                    responses[-1],
                    message_bytes_max=WEBSOCKET_BYTES_MAX,
                    linger_seconds=settings.farewell_seconds_max,
                )
                try:
                    hello = await greet_as_dialer(channel, identity, secrets, node=node, purpose=purpose)
                except HelloError as error:
                    if not error.remote:
                        await refuse(channel, error.fault, error.text, seconds_max=settings.farewell_seconds_max)
                    raise
        except TimeoutError:
            raise ConnectionError(
                f"the handshake with {address} timed out after {settings.hello_seconds_max} s"
            ) from None
        except aiohttp.ClientSSLError as error:
            raise TlsFailed(f"TLS with {address} failed: {error.__cause__ or error}") from error
        except (aiohttp.ClientError, ValueError, OSError) as error:
            raise ConnectionError(f"{address}: {error}") from error
        yield Dialed(websocket, channel, hello, sockets)
    finally:
        _shut(sockets)
        responses.clear()  # they refer to the session, which refers to this list
        try:
            if websocket is not None:
                await websocket.close()  # without a socket, this only releases the connection
                let_go(websocket)
        finally:  # also runs on a second cancellation
            await session.close()


def _recording_session(
    dialer: PeerDialer, sockets: list[socket.socket], responses: list[aiohttp.ClientResponse]
) -> aiohttp.ClientSession:
    """A session for one connection. It records what `ws_connect` does not expose."""

    def make_socket(info: tuple[int, int, int, str, tuple[object, ...]]) -> socket.socket:
        sockets.append(dialer.make_socket(info))
        return sockets[-1]

    async def record(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        responses.append(await send(request))
        return responses[-1]

    return aiohttp.ClientSession(
        connector=dialer.connector(limit=1, force_close=True, use_dns_cache=False, socket_factory=make_socket),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None),
        middlewares=[record],
    )


def set_socket_options(websocket: aiohttp.ClientWebSocketResponse | aiohttp.web.WebSocketResponse) -> None:
    """Set TCP_NODELAY, so that messages do not wait for earlier ACKs, and bound lingering."""
    raw = websocket.get_extra_info("socket")
    if raw is None or raw.family not in (socket.AF_INET, socket.AF_INET6):
        return
    try:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_MS_MAX)
    except OSError:
        pass  # already closed; the next use reports it


def packet_bytes(channel: Channel) -> int:
    """The data that fills one of the connection's packets. 0 if that is unknown, or huge as on loopback."""
    raw = channel.get_extra_info("socket")
    try:
        size: int = 0 if raw is None else raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
    except OSError:
        return 0
    return size if size <= PACKET_BYTES_MAX else 0


def let_go(websocket: aiohttp.ClientWebSocketResponse | aiohttp.web.WebSocketResponse) -> None:
    """Break the reference cycle of a closed WebSocket.

    aiohttp keeps the final error, whose traceback refers to the WebSocket, leaving about 50 objects for the GC.
    """
    error = websocket.exception()
    while error is not None:
        error.__traceback__ = None
        error = error.__context__


def _shut(sockets: list[socket.socket]) -> None:
    """Shut down the raw sockets, since neither the loop nor the WebSocket can discard queued data."""
    for one in sockets:
        try:
            one.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # closed, or never connected
