"""A stream to one node over a blocking socket, with plain framing and one request at a time.

Invariant: a stream whose exchange failed or was interrupted is closed, so no call reads another call's reply.
"""

import base64
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from math import inf
from time import monotonic

from kvstore import __version__
from kvstore.base.errors import Invalid
from kvstore.base.limits import KIB, MIB, STREAM_PROTOCOL, STREAM_REPLY_BYTES_MAX
from kvstore.client import forks
from kvstore.client.connection import STREAM_PATH, ConnectionLost
from kvstore.client.credentials import Credentials
from kvstore.client.network.dialling import DIAL_SECONDS
from kvstore.client.network.silence import PING_SECONDS, SILENCE_SECONDS
from kvstore.wire import framing
from kvstore.wire.framing import HEAD, HEAD_BYTES, MESSAGE, PING, PONG, framed
from kvstore.wire.stream import Hello, Ping, Pong, Reply, Request, Welcome, decode_replies, encode

READ_BYTES = 64 * KIB
HEADERS_BYTES_MAX = 16 * KIB
LOOK_SECONDS = 0.02  # how soon a silent wait notices that the event loop has given the node up
RECEIPT_SECONDS = 5.0  # between pongs during a long reply; well below the node's heartbeat interval


class Unresponsive(ConnectionLost):
    """The node did not answer pings."""


class BlockingStream:
    def __init__(self, connected: socket.socket) -> None:
        self.closed = False
        self.silence_max: Callable[[], float] = lambda: SILENCE_SECONDS
        self.on_wait: Callable[[bool], None] = lambda is_waiting: None  # a silence of PING_SECONDS begins or ends
        self.is_given_up: Callable[[], bool] = lambda: False  # asked during such a silence
        self._socket = connected
        self._buffer = bytearray()
        connected.settimeout(PING_SECONDS)

    def exchange(self, request: Request, deadline: float) -> Reply:
        """Send a request and wait for its reply. `deadline` is monotonic time. Raises ConnectionLost."""
        try:
            self._limit_wait(deadline)
            self._socket.sendall(framed(MESSAGE, encode([request])))
            while True:
                for reply in decode_replies(self._message(deadline)):
                    if type(reply) is not Pong:
                        return reply
        except BaseException as error:
            self.close()
            # An OSError without an errno may come from the program's signal handler, as in alarm-based time limits.
            if isinstance(error, Invalid) or (isinstance(error, OSError) and (error.errno or _timed_out(error))):
                raise ConnectionLost(f"the connection broke: {error}") from None
            raise

    def interrupt(self) -> None:
        """End an exchange from another thread."""
        with suppress(OSError):
            socket.SocketType.shutdown(self._socket, socket.SHUT_RDWR)  # SSLSocket's method would turn encryption off

    def close(self) -> None:
        self.closed = True
        self._socket.close()

    def _message(self, deadline: float) -> bytes:
        buffer = self._buffer
        while True:
            while len(buffer) < HEAD_BYTES:
                buffer += self._receive(deadline)
            kind, size = HEAD.unpack_from(buffer)
            if kind not in (MESSAGE, PING, PONG):
                raise ConnectionLost("the node closed the connection")
            if size > STREAM_REPLY_BYTES_MAX + MIB:
                raise ConnectionLost(f"the node announced a message of {size} bytes")
            end = HEAD_BYTES + size
            if len(buffer) < end:
                self._fill(end, deadline)
            payload = bytes(buffer[HEAD_BYTES:end])
            del buffer[:end]
            if kind == MESSAGE:  # pings need no reply: the node accepts any message as one
                return payload

    def _fill(self, size: int, deadline: float) -> None:
        """Receive the rest of a large message. The node's pings wait behind it, so they are answered in advance."""
        receipt_at = monotonic() + RECEIPT_SECONDS
        while len(self._buffer) < size:
            self._buffer += self._receive(deadline)
            if (now := monotonic()) >= receipt_at:
                receipt_at = now + RECEIPT_SECONDS
                self._socket.sendall(framed(PONG))

    def _receive(self, deadline: float) -> bytes:
        silence = pinged_at = 0.0  # count waits, not elapsed time, which would include a pause of this process
        try:
            while True:
                seconds = self._limit_wait(deadline, LOOK_SECONDS if silence else inf)
                try:
                    if data := self._socket.recv(READ_BYTES):
                        return data
                    raise ConnectionLost("the node closed the connection")
                except TimeoutError as error:
                    if not _timed_out(error):
                        raise
                if not silence:
                    self.on_wait(True)
                silence += seconds
                if silence >= self.silence_max() or self.is_given_up():
                    raise Unresponsive(f"no response for {silence:.1f} s")
                if silence - pinged_at >= PING_SECONDS * 0.9:
                    pinged_at = silence
                    self._limit_wait(deadline)
                    self._socket.sendall(framed(MESSAGE, encode([Ping(0)])))
        finally:
            if silence:
                self.on_wait(False)

    def _limit_wait(self, deadline: float, seconds_max: float = inf) -> float:
        seconds = min(deadline - monotonic(), PING_SECONDS, seconds_max)
        if seconds <= 0:
            raise ConnectionLost("no answer within the deadline")
        if seconds != self._socket.gettimeout():  # setting it is a system call
            self._socket.settimeout(seconds)
        return seconds


def _timed_out(error: OSError) -> bool:
    """Whether the socket raised this timeout. One that a signal handler raises ends in the handler's frame."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__") in (__name__, "ssl"):
        trace = trace.tb_next
    return isinstance(error, TimeoutError) and trace is None


def dial(address: str, credentials: Credentials, keyspace: str = "") -> tuple[BlockingStream, Welcome]:
    """Connect to HOST:PORT. Raises ConnectionLost, also if the node or a proxy declines plain framing."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    try:
        connected = _connect(host, int(port))
        try:
            if (context := credentials.ssl_context_for(address)) is not None:
                connected = context.wrap_socket(connected, server_hostname=host, do_handshake_on_connect=False)
                forks.track(connected)
                connected.do_handshake()
            _upgrade(connected, {"Host": address, **credentials.headers(), **framing.naming(keyspace)})
            stream = BlockingStream(connected)
            hello = Hello(STREAM_PROTOCOL, f"kvstore-python/{__version__}")
            welcome = stream.exchange(hello, monotonic() + DIAL_SECONDS)
            if type(welcome) is not Welcome:
                raise ConnectionLost("the node rejected the handshake")
        except BaseException:
            connected.close()
            raise
    except (OSError, ValueError) as error:
        raise ConnectionLost(f"cannot connect: {error}") from None
    return stream, welcome


def _connect(host: str, port: int) -> socket.socket:
    for address_info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        made = None
        try:
            made = forks.make_socket(address_info)
            made.settimeout(DIAL_SECONDS)
            made.connect(address_info[4])
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return made
        except OSError:
            if made is not None:
                made.close()
    raise ConnectionLost("cannot connect")


def _upgrade(connected: socket.socket, headers: dict[str, str]) -> None:
    key = base64.b64encode(os.urandom(16)).decode()
    websocket = {"Upgrade": "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": key}
    fields = "".join(f"{name}: {value}\r\n" for name, value in (headers | websocket | framing.OFFER).items())
    connected.sendall(f"GET {STREAM_PATH} HTTP/1.1\r\n{fields}\r\n".encode())
    response, deadline = b"", monotonic() + DIAL_SECONDS
    while b"\r\n\r\n" not in response:
        response += (data := connected.recv(HEADERS_BYTES_MAX))
        if not data or len(response) > HEADERS_BYTES_MAX or monotonic() > deadline:
            raise ConnectionLost("the node did not complete the handshake")
    status, *lines = response.decode("latin-1").split("\r\n")
    if not status.startswith("HTTP/1.1 101") or not framing.accepted(dict(one.partition(": ")[::2] for one in lines)):
        raise ConnectionLost("the node declined plain framing")
