"""The production etcd listeners, from HTTP/2 up, accepting connections from the simulated network.

It needs the `etcd` extra, so it is imported only if a workload uses the etcd API.
"""

import contextlib
import dataclasses
import socket
from collections.abc import Callable
from functools import partial
from typing import cast

from jepsen.sim.http import Served
from jepsen.sim.network import Host, Stream
from kvstore.node.etcd import NodeEtcd
from kvstore.server.api.etcd.transport.listener import EtcdSite
from kvstore.server.api.http.tls_site import AcceptedSocket
from kvstore.server.config.node import EtcdAddress, NodeConfig
from kvstore.server.metrics import Metrics


class _NoSocket:
    def setblocking(self, flag: bool) -> None: ...

    def setsockopt(self, *option: int) -> None: ...


class _Accepted(AcceptedSocket):
    def __init__(self, site: EtcdSite, stream: Stream) -> None:
        super().__init__(cast(socket.socket, _NoSocket()), stream.source)
        self._served = Served(stream, site._protocol(self, True))
        site._take_slot(self)

    def is_closing(self) -> bool:
        return self._served.is_closing()

    def abort(self) -> None:
        self._served.abort()


class SimEtcd(NodeEtcd):
    def __init__(
        self, config: NodeConfig, metrics: Metrics, exits: contextlib.AsyncExitStack, host: Callable[[], Host]
    ) -> None:
        """`host` may be called once the node is on the network."""
        super().__init__(dataclasses.replace(config, etcd_listen=()), metrics, exits)
        self.sockets = dict.fromkeys(config.etcd_listeners, cast(socket.socket, _NoSocket()))
        self._host = host

    async def _open(self, address: EtcdAddress) -> None:
        if (site := self._held.pop(address, None)) is not None:
            self._host().accept_etcd[address.keyspace] = partial(_Accepted, site)

    async def _stop_listening(self) -> None:
        self._host().accept_etcd.clear()
        await super()._stop_listening()
