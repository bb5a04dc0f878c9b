"""Tracks the liveness of peer nodes, which replaces per-group heartbeats during hibernation.

A node is *alive* while it sends anything, including transport keepalives. It is *silent* after an election timeout
without traffic, and *gone* once the transport has detected that its process exited.

Election timeouts must allow for overload and long round trips. A peer that has shown neither for a while is *overdue*
somewhat sooner, and its followers then campaign at once, as after a crash.

Invariant: time is counted in local ticks, so a pause of this process counts as one tick and does not make every peer
           look dead.
Invariant: a gone node becomes alive only through `on_up`. A silent node also does so by sending traffic.
Invariant: a slow link excuses missing heartbeats for at most DELAYED_TIMEOUTS_MAX in a row, so that one which stays
           busy cannot keep a group from replacing a leader that has stopped.
Invariant: a peer that was overdue, but returned within the election timeout, is unsteady. So a busy node causes one
           early election, not a series.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

DELAYED_TIMEOUTS_MAX = 30  # election timeouts
CALM_TIMEOUTS = 3  # without a delay end a series of them; longer than any randomized election timeout
STEADY_TIMEOUTS = 10  # without a long gap or round trip, after which a peer can be overdue
GAP_PART = 0.4  # of the election timeout: a longer gap is unsteady. Keepalives are a quarter of it apart
ROUND_TRIP_PART = 0.1  # likewise; a retransmission takes a round trip and at least 200 ms
OVERDUE_PART = 0.7
OVERDUE_MS_MIN = 700  # shorter pauses are common, so with a short election timeout no peer is overdue


class PeerEvent(Enum):
    """An observation about a peer node."""

    SAME = "same"  # reconnected while still alive
    BACK = "back"  # the same process is alive again
    REPLACED = "replaced"  # restarted, or seen for the first time
    OVERDUE = "overdue"  # still alive
    SILENT = "silent"


@dataclass(slots=True)
class _Peer:
    boot: str = ""
    alive: bool = False
    gone: bool = False
    heard: int = 0  # as of the last tick
    silent_ticks: int = 0
    unsteady_ticks: int = 0  # until it counts as steady again
    delays: int = 0  # as of the last tick
    delayed_ticks: int = 0  # since the current series of delays began; 0 = there is none
    calm_ticks: int = 0  # since the last delay


class Liveness:
    """The status of every peer that has ever connected."""

    __slots__ = ("_overdue_ticks", "_peers", "_silent_ticks_max", "_tick_ms")

    def __init__(self, *, silent_ticks_max: int, tick_ms: int = 1) -> None:
        self._tick_ms = tick_ms
        self._overdue_ticks = math.ceil(max(OVERDUE_PART * silent_ticks_max, OVERDUE_MS_MIN / tick_ms))
        self._peers: dict[str, _Peer] = {}
        self._silent_ticks_max = silent_ticks_max

    def is_alive(self, node: str) -> bool:
        peer = self._peers.get(node)
        return peer is not None and peer.alive

    def is_gone(self, node: str) -> bool:
        """Whether its process is known to have ended. Raft takes up to an election timeout to notice that."""
        peer = self._peers.get(node)
        return peer is not None and peer.gone

    def on_up(self, node: str, boot: str) -> PeerEvent:
        """Record a new connection to the process with this boot id."""
        peer = self._peers.setdefault(node, _Peer())
        replaced, was_alive = peer.boot != boot, peer.alive
        peer.boot = boot
        peer.alive = True
        peer.gone = False
        peer.silent_ticks = 0
        if replaced:
            peer.unsteady_ticks = STEADY_TIMEOUTS * self._silent_ticks_max  # a process is busy after its start
            return PeerEvent.REPLACED
        return PeerEvent.SAME if was_alive else PeerEvent.BACK

    def on_gone(self, node: str) -> bool:
        """Record a detected crash. Return True on the first report."""
        peer = self._peers.setdefault(node, _Peer())
        first_report = not peer.gone
        peer.alive = False
        peer.gone = True
        return first_report

    def on_round_trip(self, node: str, round_trip_ms: int) -> None:
        peer = self._peers.get(node)
        if peer is not None and round_trip_ms > ROUND_TRIP_PART * self._silent_ticks_max * self._tick_ms:
            peer.unsteady_ticks = STEADY_TIMEOUTS * self._silent_ticks_max

    def tick(self, heard: Callable[[str], int]) -> list[tuple[str, PeerEvent]]:
        """Return status changes. `heard` gives the transport's receive counter for a node."""
        noticed: list[tuple[str, PeerEvent]] = []
        for node, peer in self._peers.items():
            count = heard(node)
            peer.unsteady_ticks -= peer.unsteady_ticks > 0
            if count != peer.heard:
                peer.heard = count
                if peer.silent_ticks > GAP_PART * self._silent_ticks_max:
                    peer.unsteady_ticks = STEADY_TIMEOUTS * self._silent_ticks_max
                peer.silent_ticks = 0
                if not peer.alive and not peer.gone:
                    peer.alive = True
                    noticed.append((node, PeerEvent.BACK))
            elif peer.alive:
                peer.silent_ticks += 1
                if peer.silent_ticks >= self._silent_ticks_max:
                    peer.alive = False
                    noticed.append((node, PeerEvent.SILENT))
                elif peer.silent_ticks == self._overdue_ticks and not peer.unsteady_ticks:
                    noticed.append((node, PeerEvent.OVERDUE))
        return noticed

    def delayed(self, delays: Callable[[str], int]) -> list[str]:
        """The nodes whose messages are held up by a slow one. Call once per tick, with `PeerTransport.delays`."""
        nodes = []
        for node, peer in self._peers.items():
            before, peer.delays = peer.delays, delays(node)
            if peer.delays > before:
                peer.calm_ticks = 0
                peer.delayed_ticks += 1
                if peer.alive and peer.delayed_ticks <= DELAYED_TIMEOUTS_MAX * self._silent_ticks_max:
                    nodes.append(node)
            elif peer.delayed_ticks:
                peer.calm_ticks += 1
                calm = peer.calm_ticks >= CALM_TIMEOUTS * self._silent_ticks_max
                peer.delayed_ticks = 0 if calm else peer.delayed_ticks + 1
        return nodes
