"""Partitions nodes in this process. There are no proxies: nodes connect directly, as in production.

Invariant: while two nodes are separated, no TCP connection or datagram passes between them. Only the crash probe, which
           carries no data, still connects, so neither takes the other for dead.
"""

import errno
import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from kvstore.node import Node
from kvstore.server.config.node import NodeConfig
from kvstore.server.gossip.endpoint import Endpoint, UdpEndpoint, bind_datagrams
from kvstore.server.transport.peer_dialer import PeerDialer

Group = str | Iterable[str]


def check_node(name: str, nodes: Collection[str]) -> None:
    if name not in nodes:
        raise ValueError(f"unknown node {name!r}; the nodes are {', '.join(nodes)}")


def sides_of(groups: Sequence[Group], nodes: Collection[str]) -> dict[str, int]:
    """Number the named nodes by their group. The remaining nodes form one more group. Raises ValueError."""
    sides: dict[str, int] = {}
    for number, group in enumerate(groups):
        for name in [group] if isinstance(group, str) else group:
            check_node(name, nodes)
            if sides.setdefault(name, number) != number:
                raise ValueError(f"{name} is in more than one group")
    if len({sides.get(name) for name in nodes}) < 2:
        raise ValueError("a partition needs nodes on at least two sides")
    return sides


class Links:
    """Which nodes can reach each other. `addresses` is the cluster's live table of HOST:PORT by name."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        self.sides: dict[str, int] = {}  # other nodes share one more side
        self.isolated: set[str] = set()
        self.sockets: WeakKeyDictionary[socket.socket, tuple[str, str]] = WeakKeyDictionary()  # source, address
        self._addresses = addresses

    def separates(self, one: str, other: str) -> bool:
        apart = one in self.isolated or other in self.isolated or self.sides.get(one) != self.sides.get(other)
        return apart and one != other

    def blocks(self, source: str, address: str) -> bool:
        return self.separates(source, next((name for name, at in self._addresses.items() if at == address), ""))

    def enforce(self) -> None:
        """End the open connections between separated nodes."""
        for one, link in list(self.sockets.items()):
            if self.blocks(*link):
                with suppress(OSError):  # already closed
                    one.shutdown(socket.SHUT_RDWR)


class PartitionableNode(Node):
    def __init__(self, config: NodeConfig, links: Links, **options: Any) -> None:
        super().__init__(config, **options)
        self._links = links

    def make_dialer(self) -> PeerDialer:
        return _Dialer(self, self._links)

    def make_endpoint(self) -> Endpoint:
        return _Endpoint(self._datagrams or bind_datagrams(self.config.listen), self.name, self._links)


class _Dialer(PeerDialer):
    def __init__(self, node: Node, links: Links) -> None:
        super().__init__(node.tls)
        self._name = node.name
        self._links = links

    def make_socket(self, info: tuple[int, int, int, str, tuple[object, ...]]) -> socket.socket:
        link = self._name, f"{info[4][0]}:{info[4][1]}"
        if self._links.blocks(*link):
            raise OSError(errno.EHOSTUNREACH, "the test cluster is partitioned")
        made = super().make_socket(info)
        self._links.sockets[made] = link
        return made


class _Endpoint(UdpEndpoint):
    def __init__(self, bound: socket.socket, name: str, links: Links) -> None:
        super().__init__(bound)
        self._name = name
        self._links = links

    def send(self, address: str, datagram: bytes) -> None:
        if not self._links.blocks(self._name, address):
            super().send(address, datagram)
