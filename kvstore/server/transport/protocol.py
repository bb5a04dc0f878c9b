"""The transport interfaces: peer messages, crash detection and snapshot streams.

`peer_link` and `snapshot_stream` implement them over WebSockets, and `memory` for simulation. Safety never depends on
delivery, so messages are dropped rather than queued without bound.

Invariant: handlers run on the event loop, and never from inside `send`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct

from kvstore.base.health import Vitals
from raft.types import Message


class GroupMessage(Struct, gc=False):
    """A Raft message and its group. The connection identifies the node."""

    group: int
    message: Message


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerHello:
    """The first message from each side of a peer connection."""

    cluster: str
    node: str  # NodeId of the sender
    to_node: str  # the intended recipient ("" = unknown)
    name: str
    boot: str
    protocol: int
    address: str = ""  # the sender's advertised HOST:PORT
    wall_ms: int = 0  # the sender's wall clock; 0 = not reported
    release: str = ""  # the sender's version; 0.6.0 and earlier send none


class PeerHandler(Protocol):
    """The host's callbacks for inbound events."""

    def on_messages(self, node: str, messages: list[GroupMessage]) -> None: ...
    def on_removed(self, node: str, group: int, replica_id: int) -> None:
        """The peer says that this replica was removed (its tombstone is higher)."""

    def on_vitals(self, node: str, vitals: Vitals) -> None: ...
    def on_peer_up(self, node: str, boot: str, wall_ms: int) -> None:
        """A connection opened; a changed boot id means that the peer restarted.

        `wall_ms` is the peer's current wall clock, or 0 if not reported.
        """

    def on_peer_gone(self, node: str) -> None:
        """The peer crashed: all its connections closed and a new one was refused.

        Called again on each refusal, a few times per second, until the peer returns.
        """

    async def on_snapshot(self, node: str, header: bytes, chunks: AsyncIterator[tuple[int, bytes]]) -> None:
        """Receive a snapshot, or raise SnapshotRefused with a reason for the sender.

        On a disconnect, `chunks` raises ConnectionError and a later call may resume. Only `close` cancels this call.
        """

    def snapshot_resume_at(self, node: str, header: bytes) -> int:
        """Number of the first chunk that is still wanted (0 = all)."""


class PeerTransport(Protocol):
    async def start(self, handler: PeerHandler) -> None: ...
    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Set the peers to connect to, as node id -> HOST:PORT. This node's own id is ignored."""

    def send(self, node: str, messages: list[GroupMessage], *, at_once: bool = False) -> bool:
        """Queue one WebSocket message; return False if it was dropped (no connection, full queue).

        `at_once` means that nothing more follows for this node in this iteration, so the queue can be flushed now.
        """

    def send_removed(self, node: str, group: int, replica_id: int) -> None: ...
    def send_vitals(self, node: str, vitals: Vitals) -> None:
        """Send them with the next frame, in place of any that still wait."""

    def connected(self, node: str) -> bool: ...
    def heard(self, node: str) -> int:
        """A counter of traffic from the node, to poll for liveness.

        While connected, it grows at least once every `beat_seconds`.
        """

    def delays(self, node: str) -> int:
        """A counter that grows while a slow message to or from the node holds up the others. It may restart at 0."""

    async def send_snapshot(
        self, node: str, header: bytes, read_chunk: Callable[[int], Awaitable[bytes | None]]
    ) -> None:
        """Stream all chunks at a limited rate on a connection of its own, resuming after a break; returns once
        the receiver has installed it. Raises ConnectionError or SnapshotRefused."""

    async def close(self) -> None: ...


class SnapshotRefused(Exception):
    """The receiver can't take the snapshot now; the text says why."""
