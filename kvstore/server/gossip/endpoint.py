"""The node's UDP socket. Reads in bounded batches; drops and counts datagrams that cannot be sent.

It avoids asyncio's datagram transport, which has an unbounded send queue and allocates 256 KiB per read.

Invariant: network errors never raise; `errors` counts them by name.
Invariant: it yields to the loop after BATCH datagrams, and queues only WAITING_MAX per address that is being resolved.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from typing import Protocol

from kvstore.base.errors import StartRefused
from kvstore.server.config.node import split_address
from kvstore.server.gossip.authentication import DATAGRAM_BYTES_MAX
from kvstore.server.gossip.resolver import Resolver, Target

BATCH = 64
WAITING_MAX = 8
RECEIVE_BUFFER_BYTES = 1 << 20  # requested size; Linux caps it at net.core.rmem_max, usually 208 KiB
_SKIPPED = (BlockingIOError, InterruptedError)


class Endpoint(Protocol):
    """The driver's socket interface, which tests can replace."""

    errors: dict[str, int]  # by the error's name

    def open(self, on_datagram: Callable[[bytes, Target], None], on_batch: Callable[[], None]) -> None:
        """Start calling `on_datagram` for each datagram and `on_batch` after each batch."""

    def send(self, address: str, datagram: bytes) -> None: ...
    async def close(self) -> None: ...


def bind_datagrams(listen: str) -> socket.socket:
    """A UDP socket at HOST:PORT. Raises StartRefused."""
    host, port = split_address(listen)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    one = socket.socket(family, socket.SOCK_DGRAM)
    try:
        one.bind((host, port))  # without SO_REUSEADDR, which would let two nodes have the same port
    except OSError as error:
        one.close()
        raise StartRefused(
            f"can't use UDP port {listen}: {error.strerror}; gossip needs the same port for UDP as for TCP"
        ) from error
    return one


class UdpEndpoint:
    """Takes over a bound socket."""

    def __init__(self, bound: socket.socket) -> None:
        self.errors: dict[str, int] = {}
        self._socket = bound
        bound.setblocking(False)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self._loop = asyncio.get_running_loop()
        self._resolver = Resolver(bound.family, on_done=self._on_looked_up)
        self._waiting: dict[str, list[bytes]] = {}
        self._on_datagram: Callable[[bytes, Target], None] | None = None
        self._on_batch: Callable[[], None] | None = None

    def open(self, on_datagram: Callable[[bytes, Target], None], on_batch: Callable[[], None]) -> None:
        self._on_datagram = on_datagram
        self._on_batch = on_batch
        self._loop.add_reader(self._socket.fileno(), self._read)

    def send(self, address: str, datagram: bytes) -> None:
        target = self._resolver.get(address)
        if target is not None:
            self._send_to(target, datagram)
        elif self._resolver.is_pending(address):
            waiting = self._waiting.setdefault(address, [])
            if len(waiting) < WAITING_MAX:
                waiting.append(datagram)
        else:
            self._count("unresolved")

    async def close(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
        self._socket.close()
        await self._resolver.close()
        self._waiting.clear()

    def _on_looked_up(self, address: str, target: Target | None) -> None:
        for datagram in self._waiting.pop(address, ()):
            if target is None:
                self._count("unresolved")
            else:
                self._send_to(target, datagram)

    def _send_to(self, target: Target, datagram: bytes) -> None:
        try:
            self._socket.sendto(datagram, target)
        except OSError as error:
            self._count(_name(error))

    def _read(self) -> None:
        assert self._on_datagram is not None
        assert self._on_batch is not None
        try:
            for _ in range(BATCH):
                # Read one extra byte to detect oversized datagrams.
                datagram, source = self._socket.recvfrom(DATAGRAM_BYTES_MAX + 1)
                self._on_datagram(datagram, source)
        except _SKIPPED:
            pass  # nothing more for now
        except OSError as error:
            self._count(_name(error))
        finally:
            self._on_batch()

    def _count(self, name: str) -> None:
        self.errors[name] = self.errors.get(name, 0) + 1


def _name(error: OSError) -> str:
    """The errno name, used as a metric label of bounded cardinality."""
    return errno.errorcode.get(error.errno or 0, "other").lower()
