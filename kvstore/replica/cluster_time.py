"""What time it is by most of the nodes, for who has nothing else to go by.

A replica that leads right after its start knows no stamp of which it could tell when it was made, and would take its
wall clock as it is (state/stamp.py). If that one is an hour fast, every answer that is kept for retries is over in that
moment, and what is sent again is done again. So it asks all clocks: each node tells its own when it connects, and
CLOCK_BOOTTIME says how long ago that was.

The majority's time also lets a write survive a change of leader. A retry must keep its `issued_at`, and a leader
refuses one that is ahead of its own stamp. So nodes give clients no time ahead of the majority's (`for_clients`), and
a leader whose clock is slow advances as far as the majority's when a write needs it (`for_writes`).

Invariant: while more than half of the clocks that were heard are right, the time is that of a right one.
           Of two that differ it is the slower one: late stamps make clients ask again, early ones make answers end.
Called by: host_driver (on_told), replica, router. Pure but for the clock.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.base.clock import Clock
from kvstore.base.limits import SESSION_WINDOW_MS
from kvstore.state.stamp import JUMP_MS

CLOCKS_MAX = 64


class ClusterTime:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ahead_ms: dict[str, int] = {}  # by node: its wall clock less this machine's CLOCK_BOOTTIME

    def on_peer_clock(self, node: str, wall_ms: int) -> None:
        """A node has told its wall clock just now; 0 = it is too old to tell."""
        self._ahead_ms.pop(node, None)
        if wall_ms:
            self._ahead_ms[node] = wall_ms - self._clock.boot_ms()
        while len(self._ahead_ms) > CLOCKS_MAX:
            del self._ahead_ms[next(iter(self._ahead_ms))]  # who was silent longest

    def wall_ms(self) -> int:
        boot_ms = self._clock.boot_ms()
        ahead = sorted((self._clock.wall_ms() - boot_ms, *self._ahead_ms.values()))
        return boot_ms + ahead[(len(ahead) - 1) // 2]

    def for_clients(self, next_stamps: Iterable[int], newest_applied: int) -> int:
        """The `issued_at` for a first write to any shard, given the stamps of the local replicas. It errs on the early
        side, where shards tolerate minutes, but leaves half of the retry window in the shard that is furthest ahead."""
        return max(min([self.wall_ms(), *next_stamps]), newest_applied - SESSION_WINDOW_MS // 2)

    def for_writes(self, wall_ms: int, issued_at: int) -> int:
        """The time by which a leader whose clock shows `wall_ms` stamps writes issued up to `issued_at`. A client
        alone cannot move it: most nodes must agree that it is that late."""
        if issued_at <= wall_ms + JUMP_MS:
            return wall_ms
        return max(wall_ms, min(issued_at, self.wall_ms()))
