"""Directed links between nodes and clients, implemented by switch.py (proxies) or router.py (namespaces).

Invariant: a change has taken effect when `changed` returns, including on open connections.
Invariant: administrative traffic (`operators_from`) uses no link and is never cut.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

PORT = 7_400
ETCD_PORT = 7_410  # of the first etcd listener
CLIENT = "client"
"""The source name for traffic that does not come from a node."""


@dataclass(slots=True)
class Link:
    """One direction between two nodes. Times are in seconds."""

    cut_by: set[object] = field(default_factory=set)
    """The faults that cut this link. It recovers when the last one heals."""
    delay: float = 0.0
    jitter: float = 0.0
    loss: float = 0.0  # fraction of packets lost; proxied TCP is delayed as if retransmitted instead
    doubled: float = 0.0  # fraction of packets duplicated; does not affect proxied TCP

    @property
    def cut(self) -> bool:
        return bool(self.cut_by)

    @property
    def plain(self) -> bool:
        return not (self.cut or self.delay or self.jitter or self.loss or self.doubled)


class Network(ABC):
    """The network between nodes.

    Start it, add nodes, `open` each once its process runs, then modify `link(a, b)` to inject faults.
    """

    flags: Sequence[str] = ()
    """The `kvstore serve` flags that a node needs to listen on this network."""
    carries_packets = False
    """True if the network forwards IP packets instead of proxying byte streams."""
    operators_from: tuple[str, int] | None = None
    """The source address of the harness's administrative requests, or None for any."""
    more_ports: Sequence[int] = ()
    """TCP ports that every node serves besides PORT. Set them before the first node starts."""

    def __init__(self) -> None:
        self._links: dict[tuple[str, str], Link] = {}

    def link(self, source: str, target: str) -> Link:
        return self._links.setdefault((source, target), Link())

    @abstractmethod
    async def changed(self) -> None:
        """Apply changes to the links. Call it after modifying one."""

    async def heal(self) -> None:
        self._links.clear()
        await self.changed()

    @abstractmethod
    def addresses(self, number: int) -> tuple[str, str]:
        """Return the listen and advertised HOST:PORT of the node with this number, counted from 1."""

    def before_exec(self, name: str) -> Callable[[], None]:
        """Return the function that a node's process runs between fork and exec."""
        return lambda: None

    @abstractmethod
    async def start(self) -> None:
        """Set up the network. Call this first."""

    @abstractmethod
    async def add(self, name: str, *, listens: tuple[str, int], known_as: tuple[str, int]) -> None: ...

    @abstractmethod
    async def open(self, name: str, pid: int) -> None:
        """Called when the node's process has started."""

    @abstractmethod
    def shut(self, name: str) -> None:
        """Called when the node's process has exited."""

    @abstractmethod
    async def close(self) -> None:
        """Tear down the network."""
