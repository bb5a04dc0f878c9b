"""The median of the nodes' wall clocks.

A replica that leads right after a restart has no recent entry timestamp to bound its clock (state/stamp.py). A clock
that is an hour fast would expire all results kept for retries, and retried writes would be applied twice. So each node
sends its wall clock when it connects, and the receiver extrapolates it with CLOCK_BOOTTIME.

The median also lets a write survive a leader change. A retry must keep its `issued_at`, and a leader refuses one that
is ahead of its own timestamp. So nodes never give clients a time ahead of the median (`for_clients`), and a leader with
a slow clock advances up to the median when a write needs it (`for_writes`).

Invariant: the result is correct while more than half of the known clocks are. A tie picks the slower clock, which only
           causes retries; the faster one could expire stored results.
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
        self._ahead_ms: dict[str, int] = {}  # by node: its wall clock minus the local CLOCK_BOOTTIME

    def on_peer_clock(self, node: str, wall_ms: int) -> None:
        """Record the wall clock that a peer just sent; 0 if its version does not send one."""
        self._ahead_ms.pop(node, None)
        if wall_ms:
            self._ahead_ms[node] = wall_ms - self._clock.boot_ms()
        while len(self._ahead_ms) > CLOCKS_MAX:
            del self._ahead_ms[next(iter(self._ahead_ms))]  # the oldest report

    def wall_ms(self) -> int:
        boot_ms = self._clock.boot_ms()
        ahead = sorted((self._clock.wall_ms() - boot_ms, *self._ahead_ms.values()))
        return boot_ms + ahead[(len(ahead) - 1) // 2]

    def for_first_stamp(self) -> int:
        """The local clock if the median confirms it. The median trails true time by the delay of the peers' reports,
        and a write stamped by it would count as made before a time that it followed."""
        median, local = self.wall_ms(), self._clock.wall_ms()
        return local if 0 < local - median <= JUMP_MS else median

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
