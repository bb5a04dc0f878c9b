"""Times a shard's leases on this node, and decides what the leader does when a timer runs out.

Invariant: the grace period only delays expiry. The shard counts the extensions of each lease, so no sequence of leader
           changes or restarts keeps an abandoned lease alive.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.operations import Mutation
from kvstore.operations.leases import SHARD_LEASES_MAX, GrantLease
from kvstore.replica.countdown import Countdown
from kvstore.replica.environment import Environment
from kvstore.replica.timer_queue import Running
from kvstore.state.lease_records import SWEEP, lease_id
from kvstore.state.shard import ShardState

GRACE_MS = 2_000
SWEEP_RETRY_MS = 250


class LeaseClock:
    __slots__ = ("_environment", "_grace_serial", "_grace_until", "_state", "_term", "countdown")

    def __init__(self, state: ShardState, environment: Environment, countdown: Countdown | None = None) -> None:
        self._state = state
        self._environment = environment
        self.countdown = countdown or Countdown(state.leases.timers, environment.clock)
        self._term = 0  # in which this replica has been accepting renewals
        self._grace_until = 0
        self._grace_serial = 0  # later timers started after the interruption

    def follow(self, *, leads: bool) -> None:
        """Take over the timers of the entry just applied. A leader starts sweeps at once: a caller may be waiting."""
        changed = self._state.leases.timers.changed
        sweeps = [key for key, timer in changed if timer is not None and not timer.duration_ms] if leads else []
        self.countdown.follow()
        for key in dict.fromkeys(sweeps):
            if (running := self.countdown.queue.take_key(key)) is not None:
                self._sweep(running)

    def lacks_room(self, operations: Sequence[Mutation]) -> bool:
        """Whether these would grant a lease beyond the limit. Every lease's timer is held in memory."""
        grants = bool(self._state.leases.timers.elapsed) and GrantLease in map(type, operations)
        return grants and len(self.countdown.queue) >= SHARD_LEASES_MAX

    def interrupt(self) -> None:
        """Note that renewals were held up within a term, as by a merge."""
        self._term = 0

    def serve(self, term: int) -> None:
        """Note that this replica accepts renewals. The grace period begins if it did not until now."""
        if term != self._term:
            self._term = term
            self._grace_until = self._environment.clock.boot_ms() + GRACE_MS
            self._grace_serial = self._state.leases.timers.serial

    def dispatch(self, due: list[Running], now_ms: int) -> dict[int, list[Running]]:
        """Start the sweeps among these taken timers. Return the others by the grace in milliseconds that they get."""
        by_grace: dict[int, list[Running]] = {}
        for running in due:
            _, key, serial = running
            if key.endswith(SWEEP):
                self._sweep(running)
            else:
                grace_ms = max(0, self._grace_until - now_ms) if serial <= self._grace_serial else 0
                by_grace.setdefault(grace_ms, []).append(running)
        return by_grace

    def _sweep(self, running: Running) -> None:
        environment, key = self._environment, running[1]

        def done() -> None:  # after a successful sweep the timer is no longer taken, and this has no effect
            self.countdown.queue.put_back([running], environment.clock.boot_ms() + SWEEP_RETRY_MS)
            environment.upkeep_wanted[self._state.group] = None

        environment.sweep_lease(self._state.descriptor.keyspace, lease_id(key), done)

    def split(self, key: bytes, child: ShardState) -> LeaseClock:
        return LeaseClock(child, self._environment, self.countdown.split(key, child.leases.timers))

    def absorb(self, key: bytes, source: LeaseClock) -> None:
        self.countdown.absorb(key, source.countdown)
        self.interrupt()
