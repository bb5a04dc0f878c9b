"""What nodes and clients reach each other by: links, one for each direction of each pair, that can be broken.

Who carries what is sent is another matter: `jepsen.real.switch` (processes on loopback, no root) or `jepsen.real.router` (a
network namespace for each node).

Invariant: a change of links has its effect when `changed` returns, for connections that are open, too.
Invariant: operators (`operators_from`) are on no link: nothing cuts them off.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

PORT = 7_400
CLIENT = "client"
"""The name of the source that is none of the nodes."""


@dataclass(slots=True)
class Link:
    """One direction between two nodes. Times are in seconds."""

    cut_by: set[object] = field(default_factory=set)
    """Whoever cuts it, by whatever that is known: it carries again when the last one has let go."""
    delay: float = 0.0
    jitter: float = 0.0
    loss: float = 0.0  # share of packets; where TCP is carried and not made here, of segments that are sent again
    doubled: float = 0.0  # share of packets that come twice; of datagrams only, where TCP is carried

    @property
    def cut(self) -> bool:
        return bool(self.cut_by)

    @property
    def plain(self) -> bool:
        return not (self.cut or self.delay or self.jitter or self.loss or self.doubled)


class Network(ABC):
    """Start it, add nodes, `open` them when their process runs, change `link(a, b)` while they do."""

    flags: Sequence[str] = ()
    """For `kvstore serve`: what a node needs to listen there."""
    carries_packets = False
    """Whether a connection's packets are carried, and not what is said on it."""
    operators_from: tuple[str, int] | None = None
    """The local address from which the harness itself asks nodes; None: any."""

    def __init__(self) -> None:
        self._links: dict[tuple[str, str], Link] = {}

    def link(self, source: str, target: str) -> Link:
        return self._links.setdefault((source, target), Link())

    @abstractmethod
    async def changed(self) -> None:
        """To be called after links were changed."""

    async def heal(self) -> None:
        self._links.clear()
        await self.changed()

    @abstractmethod
    def addresses(self, number: int) -> tuple[str, str]:
        """Where the node with this number (from 1) listens, and where it is known to be: HOST:PORT."""

    def before_exec(self, name: str) -> Callable[[], None]:
        """What a node's process does between fork and exec."""
        return lambda: None

    @abstractmethod
    async def start(self) -> None:
        """Before anything else."""

    @abstractmethod
    async def add(self, name: str, *, listens: tuple[str, int], known_as: tuple[str, int]) -> None: ...

    @abstractmethod
    async def open(self, name: str, pid: int) -> None:
        """Its process runs."""

    @abstractmethod
    def shut(self, name: str) -> None:
        """Its process has ended."""

    @abstractmethod
    async def close(self) -> None:
        """Everything that was made is gone."""
