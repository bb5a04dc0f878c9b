"""The client's transport interface and its WebSocket implementation.

Other modules do not depend on HTTP, so tests and simulations can supply their own `Connector`.

Invariant: every network failure is raised as `ConnectionLost`. Messages arrive complete and in order, or not at all.
"""

import ipaddress
import math
import re
from collections.abc import Callable, Iterable, Sequence
from typing import NoReturn, Protocol

import aiohttp

from kvstore.base.errors import Forbidden, Invalid, NotActive, Unauthenticated
from kvstore.base.limits import KIB, MIB, STREAM_REPLY_BYTES_MAX
from kvstore.base.origins import PROGRAM_HEADER
from kvstore.client.credentials import Credentials, InvalidCredentials, TLSError
from kvstore.client.network.tcp import ClosingConnector
from kvstore.wire.channel import Channel, ChannelClosed, as_channel
from kvstore.wire.framing import OFFER, naming
from kvstore.wire.handshake import record_response, recorded_responses
from kvstore.wire.plain_channel import dialed_channel

STREAM_PATH = "/v1/stream"
CLOSE_SECONDS_MAX = 0.5  # limit for the closing handshake
TLS_REQUIRED = "requires TLS"  # in a node's 400 response to a plaintext request
DENIALS = (Unauthenticated, Forbidden, TLSError)
"""Connection failures that waiting does not resolve."""
_MESSAGE_BYTES_MAX = STREAM_REPLY_BYTES_MAX + MIB  # the bound is on results; their envelope comes on top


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
    """Makes connections; owned and closed by one client. For `create_keyspace`, it also needs a method like
    `WebSocketConnector.put`."""

    async def dial(self, address: str) -> Connection:
        """`address` is HOST:PORT. Raises ConnectionLost or one of DENIALS. The caller bounds the time by cancelling."""

    async def close(self) -> None: ...


class WebSocketConnection:
    """A stream that began with a WebSocket handshake, in either framing. `response` owns the socket."""

    def __init__(
        self, socket: Channel | aiohttp.ClientWebSocketResponse, response: aiohttp.ClientResponse | None = None
    ) -> None:
        self.channel = as_channel(socket)
        self.response = response

    @property
    def progress_at(self) -> float:
        return self.channel.progress_at

    def send_at_once(self, message: bytes) -> bool:
        return self.channel.writable and self.channel.send(message)

    async def send(self, message: bytes) -> None:
        await self.channel.wait_writable()
        if not self.channel.send(message):
            raise ConnectionLost("sending failed: the connection was closed")

    async def receive(self) -> bytes:
        try:
            return await self.channel.receive()
        except ChannelClosed as error:
            raise ConnectionLost(str(error)) from error

    async def close(self) -> None:
        try:
            await self.channel.close()
        finally:
            if self.response is not None:
                self.response.close()


def progress_at(connection: Connection | None) -> float:
    """The loop time when a message was last seen on its way, in either direction. Connections need not report it."""
    return getattr(connection, "progress_at", -math.inf)


async def deliver(connection: Connection, on_message: Callable[[bytes], None]) -> NoReturn:
    """Pass every message to `on_message` until cancelled. Raises ConnectionLost, or what `on_message` raises."""
    if type(connection) is WebSocketConnection:  # a subclass may override `receive`
        try:
            await connection.channel.run(on_message)
        except ChannelClosed as error:
            raise ConnectionLost(str(error)) from error
    while True:
        on_message(await connection.receive())


class WebSocketConnector:
    """Dials a node's `/v1/stream`. With `plain_framing=False`, the stream always remains a WebSocket."""

    def __init__(
        self, credentials: Credentials | None = None, *, plain_framing: bool = True, keyspace: str = ""
    ) -> None:
        self._offer = naming(keyspace) | (OFFER if plain_framing else {})
        self._credentials = credentials or Credentials()
        self._session: aiohttp.ClientSession | None = None  # made on the loop that dials

    async def dial(self, address: str) -> WebSocketConnection:
        headers = self._credentials.headers()
        try:
            return await self._upgrade(address, headers)
        except Unauthenticated:
            if (current := self._credentials.headers()) == headers:
                raise
        return await self._upgrade(address, current)  # the token file changed during the attempt

    async def put(self, address: str, path: str) -> tuple[int, bytes]:
        """Make a PUT request without a body, and return the status and the body. Raises ConnectionLost."""
        credentials = self._credentials
        try:
            async with self._http().put(
                credentials.url(address) + path,
                headers={PROGRAM_HEADER: "1", "Connection": "close", **credentials.headers()},
                ssl=credentials.ssl_context_for(address) or True,
                allow_redirects=False,
                middlewares=(),
            ) as response:
                return response.status, await response.read()
        except (aiohttp.ClientError, OSError, InvalidCredentials) as error:  # not chained, as it holds the headers
            raise ConnectionLost(f"the request failed: {error}") from None

    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            tcp = ClosingConnector(limit=0, ttl_dns_cache=10)
            self._session = aiohttp.ClientSession(connector=tcp, middlewares=[_check_upgrade, record_response])
        return self._session

    async def _upgrade(self, address: str, headers: dict[str, str], *, dropped: bool = False) -> WebSocketConnection:
        credentials = self._credentials
        responses = recorded_responses()
        try:
            socket = await self._http().ws_connect(
                credentials.url(address) + STREAM_PATH,
                headers=headers | self._offer,
                ssl=credentials.ssl_context_for(address) or True,
                timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS_MAX),
                max_msg_size=_MESSAGE_BYTES_MAX,
                compress=0,
                autoping=False,  # the channel answers pings, and must see pongs
            )
            channel = dialed_channel(
                socket, responses[-1], message_bytes_max=_MESSAGE_BYTES_MAX, linger_seconds=CLOSE_SECONDS_MAX
            )
        except ChannelClosed as error:
            raise ConnectionLost(str(error)) from None
        except aiohttp.WSServerHandshakeError as error:  # never chained: aiohttp's errors hold the request's headers
            raise self._refusal(error.status, has_token=bool(headers)) from None
        except InvalidCredentials as error:  # unpickled where the files are missing
            raise TLSError(error.message) from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            if problem := credentials.tls_failure(error):
                raise (TLSError if credentials.expects_tls else ConnectionLost)(problem) from None
            if not (hint := disconnect_hint(error, credentials)):
                raise ConnectionLost(f"cannot connect: {error}") from None
            if dropped:
                raise TLSError(f"the node disconnects after the TLS handshake{hint}") from None
            return await self._upgrade(address, headers, dropped=True)  # a crashed node completes no second handshake
        return WebSocketConnection(channel, responses.pop())

    def _refusal(self, status: int, *, has_token: bool) -> Exception:
        if status == 401:
            if has_token:
                return Unauthenticated("the token is wrong, expired or revoked")
            if self._credentials.has_certificate:
                return Unauthenticated("the client certificate's name is not registered, or has expired")
            return Unauthenticated("the node requires a token or a client certificate")
        if status == 403:
            return Forbidden("the node refused the stream: HTTP 403")
        cause = " (too many connections or failed authentication attempts)" if status == 429 else ""
        return ConnectionLost(f"the node refused the stream: HTTP {status}{cause}")

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


async def _check_upgrade(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Handles the responses that `ws_connect` would follow, or report without their body."""
    response = await send(request)
    if 300 <= response.status < 400 and (request.is_ssl() or "Authorization" in request.headers):
        response.close()  # it could lead to a plaintext address beyond loopback
        raise ConnectionLost(f"redirects are not followed: HTTP {response.status}")
    if response.status == 400:
        async with response:
            if TLS_REQUIRED.encode() in await response.content.read(4 * KIB):
                raise TLSError("the node requires TLS: use https:// and the cluster's CA file")
        raise ConnectionLost("the node refused the stream: HTTP 400")
    if response.status == 503:
        async with response:
            is_inactive = NotActive.reason.encode() in await response.content.read(4 * KIB)
        cause = ", because its site is not active or is closed; see kvctl standby status" if is_inactive else ""
        raise ConnectionLost(f"the node refused the stream: HTTP 503{cause}")
    return response


def disconnect_hint(error: BaseException, credentials: Credentials) -> str:
    """In TLS 1.3 a node rejects a client certificate after the client's handshake, which looks like any disconnect."""
    dropped = isinstance(error, (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, ConnectionResetError))
    if dropped and credentials.has_certificate and not isinstance(error, aiohttp.ClientConnectorError):
        return " (the client certificate may be expired, or signed by a CA that the node does not trust)"
    return ""


class InvalidEndpoint(Invalid, ValueError):
    """An endpoint is not of the form HOST:PORT or http[s]://HOST:PORT."""


# USER:PASSWORD@ is sent as basic authentication, for a proxy in front of the nodes.
_ENDPOINT = re.compile(
    r"(?i:https?://)?(?P<address>(?:[^\s/?#@\[\]]+@)?"
    r"(?:[\w-]{1,63}(?:\.[\w-]{1,63})*\.?|\[(?P<ipv6>[\w:.%-]+)\]):(?P<port>[0-9]{1,5}))/*"
)


def parse_address(endpoint: str) -> str:
    """HOST:PORT of an endpoint written as HOST:PORT or http[s]://HOST:PORT. Raises InvalidEndpoint."""
    text = endpoint.strip()
    problem = f"an endpoint must be HOST:PORT or http[s]://HOST:PORT, not {endpoint!r}"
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
    return tuple(dict.fromkeys(map(parse_address, split_endpoints(endpoints))))


def split_endpoints(endpoints: str | Sequence[str]) -> list[str]:
    """The individual endpoints, as written."""
    texts = list(endpoints) if isinstance(endpoints, Iterable) and not isinstance(endpoints, str) else [endpoints]
    if not all(isinstance(text, str) for text in texts):
        raise InvalidEndpoint(f"endpoints must be a string or a list of strings like 'HOST:PORT', not {endpoints!r}")
    parts = [part.strip() for text in texts for part in text.split(",") if part.strip()]
    if not parts:
        raise InvalidEndpoint("at least one endpoint is needed")
    return parts
