"""Holds the input of a paused node's connections. It attaches from outside, so that servers need no hook for it.

Invariant: held input is delivered once and in order on `release`. Beyond one read, it waits in the kernel.
"""

import asyncio
from contextlib import ExitStack
from typing import cast

from kvstore.node import Node
from kvstore.node.http import NodeHttp
from kvstore.server.api.http.server import BoundedServer
from kvstore.server.api.http.tls_site import TlsSite


class _HeldInput(asyncio.Protocol):
    """Stands in for a transport's protocol."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self._protocol = cast(asyncio.Protocol, transport.get_protocol())
        self._data = b""
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        self._data += data
        self.transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def release(self) -> None:
        if not self.transport.is_closing() and self.transport.get_protocol() is self:
            self.transport.set_protocol(self._protocol)
            if self._data:
                self.transport.resume_reading()
                self._protocol.data_received(self._data)


class Pause:
    """Covers the client stream, REST and the etcd API, on open and new connections."""

    def __init__(self, node: Node) -> None:
        http = cast(NodeHttp, node.http)
        self._etcd = node.etcd
        self.runners = [*http.runners, *(node.etcd.runners if node.etcd else ())]
        self._held: list[_HeldInput] = []
        self._undo = ExitStack()
        for site in [site for runner in self.runners for site in runner.sites if isinstance(site, TlsSite)]:
            site.stop_accepting()
            self._undo.callback(site.start_accepting)
        self.hold_open_connections()

    def hold_open_connections(self) -> None:
        for runner in self.runners:
            for connection in cast(BoundedServer, runner.server).state.connections:
                self._hold(connection.transport)
        if self._etcd is not None and self._etcd.http2 is not None:
            for http2 in self._etcd.http2.connections:
                self._hold(http2.transport)

    def _hold(self, transport: asyncio.Transport) -> None:
        if not transport.is_closing() and not isinstance(transport.get_protocol(), _HeldInput):
            self._held.append(_HeldInput(transport))

    def release(self, *, deliver: bool) -> None:
        self._undo.close()
        for held in self._held:
            if deliver:
                held.release()
            elif not held.transport.is_closing():
                held.transport.abort()
