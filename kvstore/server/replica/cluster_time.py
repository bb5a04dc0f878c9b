"""The median of the nodes' wall clocks.

A replica that leads right after a restart has no recent entry timestamp to bound its clock (state/stamp.py). A clock
that is an hour fast would expire all results kept for retries, and retried writes would be applied twice. So each node
sends its wall clock when it connects, and the receiver extrapolates it with CLOCK_BOOTTIME.

Vitals then repeat the clock every second, with a bounded delay (multiraft/health/monitor). If most hosts agree by those
that the local clock is wrong, the node uses their time instead (`corrected`). The nodes of a host share a clock, and so
a vote.

The median also lets a write survive a leader change. A retry must keep its `issued_at`, and a leader refuses one that
is ahead of its own timestamp. So nodes never give clients a time ahead of the median (`for_clients`), and a leader with
a slow clock advances up to the median when a write needs it (`for_writes`).

Invariant: the result is correct while more than half of the known clocks are. A tie picks the slower clock, which only
           causes retries; the faster one could expire stored results.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from kvstore.base.clock import Clock
from kvstore.base.limits import SESSION_WINDOW_MS
from kvstore.base.time_corrections import UNCORRECTED, Correction
from kvstore.server.state.stamp import JUMP_MS

CLOCKS_MAX = 64
LAG_MS_MAX = SESSION_WINDOW_MS // 2  # of the clients' time behind a shard's, so that half of the retry window is left
CATCHING_UP_MS = 3_000  # less than a write's time may be ahead of its shard's


class _PeerClock(NamedTuple):
    ahead_ms: int  # its wall clock minus the local CLOCK_BOOTTIME
    host: str = ""
    is_measured: bool = False  # a clock sent on connecting may have been delayed, or been set since


class ClusterTime:
    def __init__(self, clock: Clock, *, host: str = "") -> None:
        """`host`: this node's label."""
        self._clock = clock
        self._host = host
        self._peers: dict[str, _PeerClock] = {}  # by node, oldest report first
        self._ahead_ms: list[int] = []  # of the other hosts
        self._bounds: tuple[int, int] | None = None  # most hosts are at least this far ahead, and most at most that far
        self.clock: Clock = _CorrectedClock(clock, self)
        """For times that other nodes must agree with, such as those of signatures and credentials."""
        self.corrections = UNCORRECTED  # of the store's time, from the policy; set by admin/store_time

    def on_peer_clock(self, node: str, wall_ms: int) -> None:
        """Record the wall clock that a peer sent on connecting; 0 if its version does not send one."""
        known = self._peers.get(node, _PeerClock(0))
        self._record(node, _PeerClock(wall_ms - self._clock.boot_ms(), known.host) if wall_ms else None)

    def on_measured(self, node: str, host: str, wall_ms: int) -> None:
        """Record what a peer's wall clock shows now."""
        self._record(node, _PeerClock(wall_ms - self._clock.boot_ms(), host, is_measured=True))

    def keep_only(self, nodes: Collection[str]) -> None:
        """Forget the measured clocks of former peers, which would otherwise vote forever."""
        for node in [node for node, one in self._peers.items() if one.is_measured and node not in nodes]:
            self._record(node, None)

    def _record(self, node: str, clock: _PeerClock | None) -> None:
        self._peers.pop(node, None)
        if clock is not None:
            self._peers[node] = clock
        while len(self._peers) > CLOCKS_MAX:
            del self._peers[next(iter(self._peers))]
        hosts = {one.host or name: one for name, one in self._peers.items() if not one.host or one.host != self._host}
        self._ahead_ms = [one.ahead_ms for one in hosts.values()]
        measured = sorted([one.ahead_ms for one in hosts.values() if one.is_measured])
        majority = (len(hosts) + 1) // 2 + 1
        self._bounds = (measured[-majority], measured[majority - 1]) if len(measured) >= majority else None

    def corrected(self, wall_ms: int, boot_ms: int) -> int:
        """A reading of the local clock, or the majority's time if that is more than JUMP_MS away."""
        if self._bounds is None:
            return wall_ms
        low, high = self._bounds
        if wall_ms < boot_ms + low - JUMP_MS:
            return boot_ms + low
        return boot_ms + high if wall_ms > boot_ms + high + JUMP_MS else wall_ms

    def offset_ms(self) -> int:
        """How far the local clock is ahead of the majority's; 0 while it needs no correction."""
        wall_ms = self._clock.wall_ms()
        return wall_ms - self.corrected(wall_ms, self._clock.boot_ms())

    def wall_ms(self) -> int:
        boot_ms = self._clock.boot_ms()
        ahead = sorted((self._clock.wall_ms() - boot_ms, *self._ahead_ms))
        return boot_ms + ahead[(len(ahead) - 1) // 2]

    def for_first_stamp(self) -> int:
        """The local clock if it is within JUMP_MS of the median, or else the median.

        Delayed reports make the median too low, and a stall that lengthens a round trip makes it too high. A write
        stamped by it could count as made before a time that it followed, or after one that it preceded.
        """
        median, local = self.wall_ms(), self._clock.wall_ms()
        return local if abs(local - median) <= JUMP_MS else median

    def for_shard(self, adopted: Correction, wall_ms: int) -> int:
        """The stamp that a shard aims for. It skips to a newer correction only through its log, which keeps the skip
        from expiring anything. But it stops there at once: an idle shard would otherwise pass it with one entry."""
        stamp, newest = adopted.stamp_at(wall_ms), self.corrections.last
        return min(stamp, newest.stamp_at(wall_ms)) if newest.stamp > adopted.stamp else stamp

    def for_clients(self, last: Correction, next_stamps: Iterable[int], furthest: int) -> int:
        """The `issued_at` for a first write to any shard, given the stamps of the local replicas. It errs on the early
        side, where shards tolerate minutes. `furthest`: the highest stamp that one of them cannot stay below."""
        return max(min([last.stamp_at(self.wall_ms()), *next_stamps]), furthest - LAG_MS_MAX)

    def for_timers(self, last: Correction, stamp: int) -> int:
        """The clock that clients follow, given the result of `for_clients`.

        A replica that applies an entry late, as after a failover, trails for as long again. A client that connects
        meanwhile would keep that lag, so a short one is left out.
        """
        wall_ms = self.wall_ms()
        goal = last.stamp_at(wall_ms)
        return (goal if 0 < goal - stamp <= CATCHING_UP_MS else stamp) - last.lead_at(wall_ms)

    def for_writes(self, wall_ms: int, issued_at: int) -> int:
        """The time by which a leader whose clock shows `wall_ms` stamps writes issued up to `issued_at`. A client
        alone cannot move it: most nodes must agree that it is that late."""
        if issued_at <= wall_ms + JUMP_MS:
            return wall_ms
        return max(wall_ms, min(issued_at, self.wall_ms()))


class _CorrectedClock:
    def __init__(self, local: Clock, time: ClusterTime) -> None:
        self._local = local
        self._time = time

    def wall_ms(self) -> int:
        return self._time.corrected(self._local.wall_ms(), self._local.boot_ms())

    def boot_ms(self) -> int:
        return self._local.boot_ms()

    def perf(self) -> float:
        return self._local.perf()
