"""Times a shard's leases on this node, and decides what the leader does when a timer runs out.

A holder is not charged for time in which its renewals could not be applied. Two things delay expiry:

- A *hold*, while renewals may be waiting: after the event loop stalled, while the leader is behind in apply, or while
  renewals have a backlog. Only the leader knows of it, and it costs no log entries.
- A *grace period*, after a leader change or an outage. The leader proposes it when the lease falls due. While a shard
  has leases its log gets regular checkpoints, so every replica sees an outage as a gap between timestamps.

Invariant: both only delay expiry. A hold ends HOLD_MS_MAX after a lease's deadline, and the shard counts each lease's
           grace periods, so no load and no sequence of leader changes or restarts keeps an abandoned lease alive.
Invariant: an outage never moves a deadline earlier, nor further than one TTL beyond the outage's end.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvstore.base.errors import DamagedRecord, KVError, QuotaExceeded, ShareExceeded, TooLarge
from kvstore.operations import Mutation
from kvstore.operations.leases import SHARD_LEASES_MAX, GrantLease
from kvstore.operations.traits import over_limit
from kvstore.server.replica.countdown import Countdown, checkpoint_interval
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.timer_queue import Running, TimerPool
from kvstore.server.resources.pool import SMALL
from kvstore.server.state.lease_records import SWEEP, lease_id
from kvstore.server.state.shard import ShardState

OUTAGES_MAX = 8  # beyond this, the shortest is forgotten
GRACE_MS = 2_000  # the least, after a leader change; also the longest that a hold outlasts its cause
GRACE_STEP_MS = 50  # grace periods are rounded up, so that leases share a step
HOLD_MS_MAX = 30_000
SILENCE_SLACK_MS = 1_000  # for a checkpoint that is merely late
BACKLOG_RENEWALS_MIN = 32  # in one entry; fewer late ones show a careless holder, not a backlog
BACKLOG_SAMPLE = 8
BACKLOG_MS = 1_000  # for how long such an entry counts
SWEEP_RETRY_MS = 250


class Outage(NamedTuple):
    """A period in which the shard could not renew leases. Times are milliseconds on the boot clock."""

    start: int
    end: int
    certain: bool  # False: it began at some time after `start`, and may have been brief


Outages = tuple[Outage, ...]
"""Ordered and disjoint."""


def including(outages: Outages, *more: Outage) -> Outages:
    joined: list[Outage] = []
    for one in sorted((*outages, *more)):
        if joined and one.start <= (last := joined[-1]).end:
            joined[-1] = Outage(last.start, max(last.end, one.end), last.certain or one.certain)
        else:
            joined.append(one)
    while len(joined) > OUTAGES_MAX:
        joined.remove(min(joined[:-1], key=lambda one: one.end - one.start))
    return tuple(joined)


def extended_deadline(outages: Outages, *, started: int, deadline: int, ttl_ms: int) -> int:
    """A lease is not charged for an outage, and afterwards has at least as long as the outage lasted, up to its TTL."""
    for start, end, certain in outages:
        if started < end:
            uncharged = deadline + end - max(start, started) if certain else deadline
            deadline = max(deadline, min(end + ttl_ms, max(uncharged, end + (end - start))))
    return deadline


class LeaseClock:
    __slots__ = (
        "_environment",
        "_grace_serial",
        "_grace_until",
        "_heard",
        "_held",
        "_hold_until",
        "_outages",
        "_state",
        "_term",
        "countdown",
    )

    def __init__(self, state: ShardState, environment: Environment, countdown: Countdown | None = None) -> None:
        self._state = state
        self._environment = environment
        # All are held: renewals keep them near, and `_note_backlog` needs their deadlines.
        self.countdown = countdown or Countdown(state.leases.timers, environment.clock, TimerPool(bounded=False))
        self._term = 0  # in which this replica has been accepting renewals
        self._grace_until = 0
        self._grace_serial = 0  # later timers started after the interruption
        self._outages: Outages = ()
        self._heard = _heard(state)
        self._held: Outage | None = None  # the latest period in which renewals were held up
        self._hold_until = 0

    def follow(self, *, leads: bool) -> None:
        """Take over the timers of the entry just applied. A leader starts sweeps at once: a caller may be waiting."""
        changed = self._state.leases.timers.changed
        sweeps = [key for key, timer in changed if timer is not None and not timer.duration_ms] if leads else []
        self._note_silence(self._state.stamp, interrupted=False)
        self._heard = _heard(self._state)
        if leads and len(changed) >= BACKLOG_RENEWALS_MIN:
            self._note_backlog()
        self.countdown.follow()
        for key in dict.fromkeys(sweeps):
            if (running := self.countdown.queue.take_key(key)) is not None:
                self._sweep(running)

    def refusal(self, operations: Sequence[Mutation]) -> KVError | None:
        """Why the leases that these would grant have no room. Every lease's timer is held in memory."""
        if GrantLease not in map(type, operations):
            return None
        if len(self.countdown.queue) >= SHARD_LEASES_MAX:
            return TooLarge("the shard has reached its maximum number of leases")
        pool = self._environment.memory.leases
        if pool.admit(self._state.descriptor.keyspace, lane=SMALL) is None:
            kind = ShareExceeded if pool.lent else QuotaExceeded  # what it has lent may soon come back
            error = kind("the leader's memory budget has no room for more leases of the keyspace")
            return over_limit(operations, lambda one: type(one) is GrantLease, error)
        return None

    # -- when renewals could not be applied

    def interrupt(self) -> None:
        """Note that renewals were held up within a term, as by a merge."""
        self._term = 0

    def serve(self, term: int, stamp_now: Callable[[], int]) -> None:
        """Note that this replica accepts renewals. The grace period begins if it did not until now."""
        if term != self._term:
            self._term = term
            self._grace_until = self._environment.clock.boot_ms() + GRACE_MS
            self._grace_serial = self._state.leases.timers.serial
            self._note_silence(stamp_now(), interrupted=True)

    def hold(self, since_ms: int, now_ms: int) -> None:
        """Note that renewals were held up during this time. If that goes on for long, it is an outage."""
        self._hold_until = max(self._hold_until, now_ms + min(now_ms - since_ms, GRACE_MS))
        if self._held is not None and since_ms <= self._held.end:
            since_ms = min(since_ms, self._held.start)
        self._held = Outage(since_ms, now_ms, True)
        if now_ms - since_ms > GRACE_MS:
            self._outages = including(self._outages, self._held)

    def expect_renewals(self, within_ms: int) -> None:
        """Note that renewals are being applied, but that more are waiting."""
        self._hold_until = max(self._hold_until, self._environment.clock.boot_ms() + within_ms)

    def _note_silence(self, stamp: int, *, interrupted: bool) -> None:
        """Judge the time from the last change of the lease timers until `stamp`, which is now."""
        if self._heard is not None:
            last, interval_ms = self._heard
            certain = stamp - last > 2 * interval_ms + SILENCE_SLACK_MS  # timestamps may run at twice the real rate
            if certain or (interrupted and stamp - last > GRACE_MS):
                now_ms = self._environment.clock.boot_ms()
                self._outages = including(self._outages, Outage(now_ms - (stamp - last), now_ms, certain))

    def _note_backlog(self) -> None:
        """If most of the entry's renewals came in the last quarter of their TTL, more are queued behind them. That
        may be anywhere: in a client, a socket or another node."""
        changed, queue = self._state.leases.timers.changed, self.countdown.queue
        now_ms, late = self._environment.clock.boot_ms(), 0
        for key, timer in changed[:: len(changed) // BACKLOG_SAMPLE]:
            if timer is not None and not queue.is_taken(key) and (running := queue.get(key)) is not None:
                late += running[0] - now_ms < timer.duration_ms // 4
        if late >= BACKLOG_SAMPLE // 2:
            self.expect_renewals(BACKLOG_MS)

    # -- expiry

    def due_at(self) -> int | None:
        """When `take_due` next has work."""
        earliest = self.countdown.queue.earliest()
        return None if earliest is None else max(earliest, min(self._hold_until, earliest + HOLD_MS_MAX))

    def take_due(self, now_ms: int, limit: int) -> tuple[int, dict[int, list[Running]]]:
        """Take due timers and start the sweeps among them. Return their number, and the others by the grace in
        milliseconds that they get."""
        due = self.countdown.queue.take(now_ms - HOLD_MS_MAX if now_ms < self._hold_until else now_ms, limit)
        by_grace: dict[int, list[Running]] = {}
        for running in due:
            if running[1].endswith(SWEEP):
                self._sweep(running)
            else:
                steps = -(-max(0, self._last_chance(running) - now_ms) // GRACE_STEP_MS)
                by_grace.setdefault(steps * GRACE_STEP_MS, []).append(running)
        return len(due), by_grace

    def _last_chance(self, running: Running) -> int:
        deadline, home, serial = running
        leases = self._state.leases
        with suppress(DamagedRecord):  # its expiry meets the damage too
            if self._outages and (timer := leases.timers.get(home)) and (lease := leases.at(home)):
                started = deadline - timer.duration_ms
                deadline = extended_deadline(self._outages, started=started, deadline=deadline, ttl_ms=lease.ttl_ms)
        return max(deadline, self._grace_until) if serial <= self._grace_serial else deadline

    def _sweep(self, running: Running) -> None:
        environment, key = self._environment, running[1]

        def done() -> None:  # after a successful sweep the timer is no longer taken, and this has no effect
            self.countdown.queue.put_back([running], environment.clock.boot_ms() + SWEEP_RETRY_MS)
            environment.work.upkeep_wanted[self._state.group] = None

        environment.sweep_lease(self._state.descriptor.keyspace, lease_id(key), done)

    # -- splits and merges

    def split(self, key: bytes, child: ShardState) -> LeaseClock:
        clock = LeaseClock(child, self._environment, self.countdown.split(key, child.leases.timers))
        clock._outages, clock._heard = self._outages, self._heard
        clock._held, clock._hold_until = self._held, self._hold_until
        return clock

    def absorb(self, key: bytes, source: LeaseClock) -> None:
        """The source has renewed nothing since it froze."""
        self.countdown.absorb(key, source.countdown)
        source._note_silence(self._state.stamp, interrupted=True)
        self._outages = including(self._outages, *source._outages)
        self._heard = self._heard or _heard(self._state)
        self.interrupt()


def _heard(state: ShardState) -> tuple[int, int] | None:
    """The shard's timestamp, and the longest time until its next checkpoint. None if it has no leases."""
    elapsed = state.leases.timers.elapsed
    return (state.stamp, checkpoint_interval(-max([span.latest for span in elapsed]))) if elapsed else None
