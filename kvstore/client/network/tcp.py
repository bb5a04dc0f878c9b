"""An aiohttp connector that leaves no TLS connection behind.

aiohttp stops tracking a connection once it begins to close, but a TLS shutdown then waits for the peer. If the event
loop ends first, the socket leaks, and uvloop fails to close.
"""

import asyncio
import socket
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import aiohttp

from kvstore.client.forks import make_socket
from kvstore.wire.host_names import DaemonResolver

_POLL_SECONDS = 0.001
_POLLS_MAX = 100


class ClosingConnector(aiohttp.TCPConnector):
    def __init__(self, **options: Any) -> None:
        sockets: WeakSet[socket.socket] = WeakSet()

        def tracked_socket(address_info: tuple[Any, ...]) -> socket.socket:
            sockets.add(made := make_socket(address_info))
            return made

        super().__init__(socket_factory=tracked_socket, resolver=DaemonResolver(), **options)
        self._made_sockets = sockets

    async def close(self, *, abort_ssl: bool = False) -> None:
        await super().close(abort_ssl=abort_ssl)
        for one in self._made_sockets:
            with suppress(OSError):  # already closed
                one.shutdown(socket.SHUT_RDWR)
        for _ in range(_POLLS_MAX):  # each transport reads the end of its stream, and closes its socket
            if all(one.fileno() < 0 for one in self._made_sockets):
                break
            await asyncio.sleep(_POLL_SECONDS)
