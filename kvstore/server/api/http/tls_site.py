"""Serves TLS and plaintext on one port, by peeking at each connection's first byte.

The site accepts sockets itself, because an asyncio server neither peeks nor exposes connections during the handshake.
And uvloop's accepts one per iteration of the loop, so the new connections of a busy node would wait for many seconds.

Invariant: a socket holds a connection slot from the moment it is accepted.
Invariant: the first byte and the handshake each have the header timeout. At most HANDSHAKES_MAX handshakes run at once;
           a new one evicts the oldest, so stalled handshakes cannot lock peers out.
Invariant: a silent connection gets neither data nor a reset, which crash detection would take for a dead process.
"""

import asyncio
import logging
import socket
import ssl
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from kvstore.server.api.http.connection import Connection
from kvstore.server.api.http.server import BoundedServer
from kvstore.server.api.http.sockets import keep_alive
from kvstore.server.config.node import Phase
from kvstore.server.transport.quiet_log import QuietLog

if TYPE_CHECKING:
    from kvstore.server.transport.tls import NodeTls

logger = logging.getLogger(__name__)

HANDSHAKES_MAX = 1_024
ACCEPTS_PER_TURN = 8  # handshakes use CPU on the event loop that also runs Raft
PLAINTEXT_ACCEPTS_PER_TURN = 128  # on a node without TLS
ACCEPT_RETRY_SECONDS = 0.1
_TLS_HANDSHAKE_RECORD = b"\x16"


class AcceptedSocket:
    """Holds a connection's slot, before and after it has a transport."""

    def __init__(self, raw: socket.socket, host: str) -> None:
        self.raw = raw
        self.host = host
        self._aborted = False

    def is_closing(self) -> bool:
        return self._aborted or self.raw.fileno() < 0

    def abort(self) -> None:
        """Whoever is reading the socket sees the end of the stream and closes it."""
        self._aborted = True
        with suppress(OSError):
            self.raw.shutdown(socket.SHUT_RDWR)


class TlsSite(web.BaseSite):
    """Takes ownership of a socket that is already listening. Without TLS files it serves only plaintext."""

    def __init__(self, runner: web.AppRunner, listener: socket.socket) -> None:
        super().__init__(runner)
        server = runner.server
        assert isinstance(server, BoundedServer)
        self._bounded, self._state, self._tls = server, server.state, server.state.tls
        self._listener = listener
        listener.setblocking(False)
        keep_alive(listener)
        self._loop = asyncio.get_running_loop()
        self._opening: dict[asyncio.Task[None], AcceptedSocket] = {}
        self._handshakes: dict[AcceptedSocket, None] = {}  # oldest first
        self._log = QuietLog(logger)

    @property
    def name(self) -> str:
        return "TLS listener"

    async def start(self) -> None:
        await super().start()
        self.start_accepting()

    async def stop(self) -> None:
        self.stop_accepting()
        self._listener.close()
        await super().stop()
        if self._opening:
            await asyncio.wait(self._opening)

    def stop_accepting(self) -> None:
        """Leave new connections in the backlog, and close those that have no protocol yet."""
        self._loop.remove_reader(self._listener.fileno())
        for accepted in self._opening.values():
            accepted.abort()

    def start_accepting(self) -> None:
        if self._listener.fileno() >= 0:
            self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(PLAINTEXT_ACCEPTS_PER_TURN if self._tls is None else ACCEPTS_PER_TURN):
            try:
                raw, address = self._listener.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:  # out of descriptors or memory; the listener stays readable
                self._log.warn("accept", f"cannot accept connections: {error}", now=self._loop.time())
                self._loop.remove_reader(self._listener.fileno())
                self._loop.call_later(ACCEPT_RETRY_SECONDS, self.start_accepting)
                return
            accepted = AcceptedSocket(raw, address[0])
            has_client_slot = self._take_slot(accepted)
            task = self._loop.create_task(self._open(accepted, has_client_slot))
            self._opening[task] = accepted
            task.add_done_callback(self._opening.pop)
            if not has_client_slot:
                return  # let an evicted socket close before taking another descriptor

    def _take_slot(self, accepted: AcceptedSocket) -> bool:
        return self._state.slots.accept(accepted)

    def _protocol(self, accepted: AcceptedSocket, has_client_slot: bool) -> asyncio.Protocol:
        return Connection(self._bounded, self._state, slot=accepted, has_client_slot=has_client_slot)

    def _context(self, tls: NodeTls) -> ssl.SSLContext:
        return tls.contexts.server

    async def _open(self, accepted: AcceptedSocket, has_client_slot: bool) -> None:
        factory = partial(self._protocol, accepted, has_client_slot)
        handed_over = False
        try:
            accepted.raw.setblocking(False)
            accepted.raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            first = None if self._tls is None else await self._peek(accepted.raw)
            if first == b"" or accepted.is_closing():
                return
            handed_over = True  # the transport closes the socket, even if the handshake fails
            if first == _TLS_HANDSHAKE_RECORD and self._tls is not None:
                await self._handshake(accepted, factory, self._context(self._tls))
            else:
                self._note_plaintext(accepted)
                await self._loop.connect_accepted_socket(factory, accepted.raw)
        except OSError as error:
            self._state.slots.release(accepted)
            if isinstance(error, TimeoutError):
                self._state.metrics.connections_cut += 1
        finally:
            if not handed_over:
                self._state.slots.release(accepted)
                accepted.raw.close()

    def _note_plaintext(self, accepted: AcceptedSocket) -> None:
        if self._tls is None:
            return
        self._state.slots.count_plaintext(accepted)
        if self._tls.mode is Phase.SEND:  # in `accept`, every peer still uses plaintext
            text = f"{accepted.host} connected without TLS, which --tls-mode require will refuse"
            self._log.warn("plaintext", text, now=self._loop.time())

    async def _peek(self, raw: socket.socket) -> bytes:
        readable = asyncio.Event()
        self._loop.add_reader(raw.fileno(), readable.set)
        try:
            async with asyncio.timeout(self._state.header_seconds):
                await readable.wait()
        finally:
            self._loop.remove_reader(raw.fileno())
        return raw.recv(1, socket.MSG_PEEK)

    async def _handshake(
        self, accepted: AcceptedSocket, factory: partial[asyncio.Protocol], context: ssl.SSLContext
    ) -> None:
        if len(self._handshakes) >= HANDSHAKES_MAX:
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.abort()
        self._handshakes[accepted] = None
        try:
            await self._loop.connect_accepted_socket(
                factory,
                accepted.raw,
                ssl=context,
                ssl_handshake_timeout=self._state.header_seconds,
                ssl_shutdown_timeout=self._state.stall_seconds,
            )
        except OSError as error:
            self._state.metrics.tls_handshakes_failed += 1
            text = f"TLS handshake with {accepted.host} failed: {str(error) or 'the connection closed'}"
            self._log.warn(type(error).__name__, text, now=self._loop.time())
            raise
        finally:
            self._handshakes.pop(accepted, None)
