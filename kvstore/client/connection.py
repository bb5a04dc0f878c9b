"""The client's transport interface and its WebSocket implementation.

Other modules do not depend on HTTP, so tests and simulations can supply their own `Connector`.

Invariant: every network failure is raised as `ConnectionLost`. Messages arrive complete and in order, or not at all.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
from collections.abc import Iterable, Sequence
from typing import Protocol

import aiohttp

from kvstore.base.at_once import hand_over, room
from kvstore.base.errors import Invalid
from kvstore.base.limits import MIB, STREAM_REPLY_BYTES_MAX
from kvstore.client.forks import make_socket
from kvstore.client.resolver import DaemonResolver

STREAM_PATH = "/v1/stream"
CLOSE_SECONDS_MAX = 0.5  # limit for the closing handshake


class ConnectionLost(Exception):
    """The connection could not be established, or was lost."""


class Connection(Protocol):
    """One stream of messages to one node, used by one reader and one writer."""

    async def send(self, message: bytes) -> None:
        """Send a message, waiting for buffer space. Raises ConnectionLost."""

    def send_at_once(self, message: bytes) -> bool:
        """Try to send without waiting. False means not sent: use `send`. May always return False."""

    async def receive(self) -> bytes:
        """The next message; raises ConnectionLost at the end of the stream."""

    async def close(self) -> None:
        """Never raises, takes at most CLOSE_SECONDS_MAX; a second call does nothing."""


class Connector(Protocol):
    """Makes connections; owned and closed by one client."""

    async def dial(self, address: str) -> Connection:
        """`address` is HOST:PORT. Raises ConnectionLost. The caller bounds the time by cancelling."""

    async def close(self) -> None: ...


class WebSocketConnection:
    """A binary WebSocket of aiohttp."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._full: asyncio.Future[None] | None = None  # done when the socket accepts data again

    def send_at_once(self, message: bytes) -> bool:
        if self._full is not None and not self._full.done():
            return False
        try:
            self._full = hand_over(self._socket.send_bytes(message))
        except (aiohttp.ClientError, OSError, RuntimeError):
            return False  # `send` raises the error
        return True

    async def send(self, message: bytes) -> None:
        try:
            if self._full is not None:
                await room(self._full)
            await self._socket.send_bytes(message)
        except (aiohttp.ClientError, OSError, RuntimeError) as error:
            raise ConnectionLost(f"sending failed: {error}") from error

    async def receive(self) -> bytes:
        try:
            message = await self._socket.receive()
        except (aiohttp.ClientError, OSError, RuntimeError) as error:
            raise ConnectionLost(f"receiving failed: {error}") from error
        if message.type is aiohttp.WSMsgType.BINARY:
            data: bytes = message.data
            return data
        if message.type is aiohttp.WSMsgType.TEXT:
            raise ConnectionLost("the node sent a text message; expected binary")
        if message.type is aiohttp.WSMsgType.ERROR:
            raise ConnectionLost(f"the connection broke: {message.data}")
        raise ConnectionLost(f"the node closed the connection (code {self._socket.close_code})")

    async def close(self) -> None:
        try:
            await self._socket.close()
        except (aiohttp.ClientError, OSError, RuntimeError):
            return  # already closed


class WebSocketConnector:
    """Dials `ws://HOST:PORT/v1/stream`."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None  # made on the loop that dials

    async def dial(self, address: str) -> WebSocketConnection:
        if self._session is None:
            tcp = aiohttp.TCPConnector(limit=0, ttl_dns_cache=10, resolver=DaemonResolver(), socket_factory=make_socket)
            self._session = aiohttp.ClientSession(connector=tcp)
        try:
            socket = await self._session.ws_connect(
                f"ws://{address}{STREAM_PATH}",
                timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS_MAX),
                max_msg_size=STREAM_REPLY_BYTES_MAX + MIB,  # the bound is on results; their envelope comes on top
                compress=0,
                autoping=True,
            )
        except aiohttp.WSServerHandshakeError as error:
            raise ConnectionLost(f"the node refused the stream: HTTP {error.status}") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise ConnectionLost(f"cannot connect: {error}") from error
        return WebSocketConnection(socket)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


class InvalidEndpoint(Invalid, ValueError):
    """An endpoint is not of the form HOST:PORT or http://HOST:PORT."""


# USER:PASSWORD@ is sent as basic authentication, for a proxy in front of the nodes.
_ENDPOINT = re.compile(
    r"(?i:http://)?(?P<address>(?:[^\s/?#@\[\]]+@)?"
    r"(?:[\w-]{1,63}(?:\.[\w-]{1,63})*\.?|\[(?P<ipv6>[\w:.%-]+)\]):(?P<port>[0-9]{1,5}))/*"
)


def parse_address(endpoint: str) -> str:
    """HOST:PORT of an endpoint written as HOST:PORT or http://HOST:PORT. Raises InvalidEndpoint."""
    text = endpoint.strip()
    problem = f"an endpoint must be HOST:PORT or http://HOST:PORT, not {endpoint!r}"
    if text.lower().startswith(("https://", "wss://")):
        raise InvalidEndpoint(f"TLS is not supported: {problem}")
    match = _ENDPOINT.fullmatch(text)
    if match is None or not 0 < int(match["port"]) < 65_536:
        raise InvalidEndpoint(problem)
    if match["ipv6"]:
        try:
            ipaddress.IPv6Address(match["ipv6"])
        except ValueError:
            raise InvalidEndpoint(problem) from None
    return match["address"]


def parse_endpoints(endpoints: str | Sequence[str]) -> tuple[str, ...]:
    """Addresses in the order given, without repetition; a string may hold several, separated by commas."""
    texts = list(endpoints) if isinstance(endpoints, Iterable) and not isinstance(endpoints, str) else [endpoints]
    if not all(isinstance(text, str) for text in texts):
        raise InvalidEndpoint(f"endpoints must be a string or a list of strings like 'HOST:PORT', not {endpoints!r}")
    addresses = tuple(dict.fromkeys(parse_address(part) for text in texts for part in text.split(",") if part.strip()))
    if not addresses:
        raise InvalidEndpoint("at least one endpoint is needed")
    return addresses
