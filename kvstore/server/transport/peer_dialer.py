"""Chooses the socket, scheme and TLS context of every connection from this node to another.

Invariant: a node that sends TLS never falls back to plaintext.
"""

import socket
from ssl import SSLContext
from typing import TYPE_CHECKING, Any

import aiohttp

from kvstore.server.config.node import Phase
from kvstore.wire.host_names import DaemonResolver

if TYPE_CHECKING:
    from kvstore.server.transport.tls import NodeTls


class PeerDialer:
    """Pass both `url(...)` and `ssl` with each aiohttp request: the context changes when certificates reload."""

    def __init__(self, tls: NodeTls | None = None) -> None:
        self._tls = None if tls is None or tls.mode is Phase.ACCEPT else tls

    def url(self, address: str, path: str) -> str:
        return f"{'http' if self._tls is None else 'https'}://{address}{path}"

    def connector(self, **options: Any) -> aiohttp.TCPConnector:
        return aiohttp.TCPConnector(**{"socket_factory": self.make_socket, "resolver": DaemonResolver(), **options})

    def make_socket(self, info: tuple[int, int, int, str, tuple[object, ...]]) -> socket.socket:
        """The `socket_factory` of every connector, so that a test cluster's dialer can cut the connections."""
        return socket.socket(info[0], info[1], info[2])

    @property
    def ssl(self) -> SSLContext | bool:
        return True if self._tls is None else self._tls.contexts.client  # True is aiohttp's default


PLAINTEXT = PeerDialer()
