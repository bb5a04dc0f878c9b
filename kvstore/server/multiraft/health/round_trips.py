"""How long this node's vitals take to most other hosts and back. They wait behind its other traffic on the way.

Both ends of a slow link see the same delay. So a node judges by its fastest links: a delay on those is its own.
But a leader also fills links that are all equally thin, while the one between its followers stays idle. A node
therefore remembers a long delay, and takes no leaders from a peer whose delay is similar.

Invariant: a pause of this process delays the vitals of at most two checks, which the median of WINDOW checks ignores.
"""

from collections import deque
from collections.abc import Mapping
from statistics import median_low

WINDOW = 5  # checks
REMEMBERED_MS = 600_000


class RoundTrips:
    def __init__(self, *, slow_ms: int) -> None:
        self._slow_ms = slow_ms
        self._by_peer: dict[str, int] = {}  # the latest of each
        self._window: deque[int] = deque(maxlen=WINDOW)
        self._worst_ms = self._worst_until_ms = 0
        self.now_ms = 0  # as of the last check; 0 = not measured

    @property
    def is_slow(self) -> bool:
        return self.now_ms >= self._slow_ms and len(self._window) == WINDOW

    @property
    def recent_ms(self) -> int:
        """The present round trip, or a slow one of the last REMEMBERED_MS."""
        return max(self.now_ms, self._worst_ms)

    def on_measured(self, node: str, round_trip_ms: int) -> None:
        self._by_peer[node] = max(1, round_trip_ms)

    def check(self, now_ms: int, hosts: Mapping[str, str]) -> None:
        """`hosts`: by node, for the peers on other hosts that this node hears."""
        self._by_peer = {node: one for node, one in self._by_peer.items() if node in hosts}
        fastest: dict[str, int] = {}
        for node, round_trip_ms in self._by_peer.items():
            fastest[hosts[node]] = min(round_trip_ms, fastest.get(hosts[node], round_trip_ms))
        self._window.append(median_low(fastest.values() or [0]))
        self.now_ms = median_low(self._window)
        if now_ms >= self._worst_until_ms:
            self._worst_ms = 0
        if self.is_slow:
            self._worst_ms, self._worst_until_ms = self.recent_ms, now_ms + REMEMBERED_MS
