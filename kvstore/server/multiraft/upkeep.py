"""Schedules the periodic work of shards: activation, history compaction, large deletes, and timers.

A shard is visited after it applied an entry or changed its role, and at its next deadline. Proposing a step wakes a
hibernating group.

Invariant: a tick costs nothing for a shard without due work, and a bounded amount for all others together. Shards
           that it does not reach come first in the next tick.
Invariant: keyspaces take turns, so the number of one keyspace's busy shards does not delay another's expiry.
"""

from collections.abc import Callable, Mapping
from functools import partial
from heapq import heappop, heappush

from msgspec.structs import replace

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import MIB
from kvstore.server.replica.countdown import LOAD_STEP, Countdown
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.maintainer import FULL_DISK, FULL_DISK_HISTORY_MS
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.timer_queue import Running
from kvstore.server.resources.pool import BULK
from kvstore.server.state.maintenance import Checkpoint, Compact, Expire, ExpireLeases
from kvstore.server.state.shard import ShardState

WORK_PER_MS = 50  # the budget, in expired keys
LOADED_PER_WORK = 4  # loading this many timers counts as one
TURN_WORK = 200  # a keyspace's turn ends with the visit that uses this up
PROPOSAL_COST = 40
LEASE_COST = 8
EXPIRE_KEYS_MAX = 240  # per step, which stays within ENTRY_BYTES_MAX with the longest keys
EXPIRE_BYTES_PER_TICK = 2 * MIB  # a step with more values is its shard's last in a tick, so that flushes keep up
EXPIRES_PENDING_MAX = 32  # steps per shard
EXPIRING_MAX = 8_192  # keys in the node's pending steps; beyond that, a shard has one step at a time
CROWDED_KEYS_MAX = 8_192  # expired while the memory tables are nearly full; more wait for a flush
BYTES_PER_KEY = 256  # of values, which history keeps, count as one more key towards those two limits
LOCKED_RETRY_MS = 100
OPENING_MS_MAX = 1_000  # so a mass expiry does not prolong an outage by more
BACKLOG_MS_MAX = 30_000  # the same after a reboot or promotion, when many more keys may be long overdue
STALL_MS = 250  # a tick this late may precede renewals that have arrived but were not read yet
BEHIND_MS = 1_000  # a leader whose oldest proposal has waited this long is behind
BEHIND_CHECK_MS = 100
FULL_PEER_MS = 15_000  # how long a peer's report of a full disk counts
SLEEP_MS_MAX = 60_000  # bounds the life of superseded alarms


class Upkeep:
    """One per node. `replicas` is the node's table, and `mark` schedules a replica for the next iteration."""

    def __init__(
        self, environment: Environment, replicas: Mapping[int, Replica], mark: Callable[[Replica], None]
    ) -> None:
        self._environment = environment
        self._replicas = replicas
        self._mark = mark
        self._wanted = environment.work.upkeep_wanted
        self._turns: dict[int, dict[int, None]] = {}  # the groups to visit, by keyspace in turn order
        self._ticked_ms: int | None = None
        self._alarms: list[tuple[int, int]] = []  # a heap of (time, group)
        self._alarm_of: dict[int, int] = {}  # by group: the one that counts
        self._full_peers: dict[str, int] = {}  # by node: until when
        self._conditions: object = None
        self._work_left = 0
        self._expiring = 0  # keys in pending Expire steps
        self._crowded = 0  # keys expired since the memory tables last had room

    def on_change(self, replica: Replica) -> None:
        """Handle a leader's new term or descriptor. A new member needs a checkpoint before it may come to lead."""
        state = replica.state
        if state is not None:
            self._wanted[replica.group] = None
            replica.countdown.want_checkpoint()
            replica.lease_clock.countdown.want_checkpoint()
            if replica.may_propose:
                replica.lease_clock.serve(replica.raw.term, replica.stamp_now)
            if replica.may_propose and replica.maintainer.configure(state, replica.raw.term):
                self._mark(replica)
            if replica.opening and replica.leads is not None:
                self._open(replica, state, self._environment.clock.boot_ms())

    def on_peer_up(self, node: str) -> None:
        """The peer may have restarted, and then does not know how long it was down."""
        for replica in self._replicas.values():
            state = replica.state
            if state and (state.timers.elapsed or state.leases.timers.elapsed) and state.descriptor.replica_on(node):
                self.on_change(replica)

    def on_peer_full(self, node: str) -> None:
        self._full_peers[node] = self._environment.clock.boot_ms() + FULL_PEER_MS

    @property
    def knows_full_disk(self) -> bool:
        """Whether some shards may keep little history now."""
        return self._environment.disk_full or bool(self._full_peers)

    def tick(self, now_ms: int) -> None:
        environment, wanted, alarms = self._environment, self._wanted, self._alarms
        self._full_peers = {node: until for node, until in self._full_peers.items() if until > now_ms}
        conditions = (
            environment.cluster_version.text,
            environment.keyspace_settings,
            environment.disk_full,
            *self._full_peers,
        )
        if conditions != self._conditions:
            self._conditions = conditions
            wanted.update(dict.fromkeys(self._replicas))
        while alarms and alarms[0][0] <= now_ms:
            at, group = heappop(alarms)
            if self._alarm_of.get(group) == at:
                del self._alarm_of[group]
                wanted[group] = None
        self._note_stall(now_ms)
        if environment.timer_pool.needs_balance:
            self._balance_timers(now_ms)
        self._work_left = WORK_PER_MS * min(environment.config.tick_ms, 100)
        self._queue_wanted()
        while self._turns and self._work_left > 0:
            self._take_turn(next(iter(self._turns)), now_ms)
            self._queue_wanted()

    def _note_stall(self, now_ms: int) -> None:
        last_ms, self._ticked_ms = self._ticked_ms, now_ms
        if last_ms is not None and now_ms - last_ms > self._environment.config.tick_ms + STALL_MS:
            for replica in self._replicas.values():
                if replica.state is not None and replica.state.leases.timers.elapsed and replica.is_leader:
                    replica.lease_clock.hold(last_ms, now_ms)

    def _queue_wanted(self) -> None:
        for group in self._wanted:
            if (replica := self._replicas.get(group)) is not None and replica.state is not None:
                self._turns.setdefault(replica.state.descriptor.keyspace, {})[group] = None
        self._wanted.clear()

    def _take_turn(self, keyspace: int, now_ms: int) -> None:
        groups, until = self._turns.pop(keyspace), max(0, self._work_left - TURN_WORK)
        while groups and self._work_left > until:
            group = next(iter(groups))
            del groups[group]
            self._work_left -= 1
            replica = self._replicas.get(group)
            if replica is not None and replica.state is not None and not (replica.failed or replica.installing):
                self._visit(replica, replica.state, now_ms)
        if groups:
            self._turns[keyspace] = groups

    def _visit(self, replica: Replica, state: ShardState, now_ms: int) -> None:
        countdown, leases = replica.countdown, replica.lease_clock
        if replica.opening and replica.leads is not None:
            self._open(replica, state, now_ms)
        if state.deletion is not None:  # its steps follow each other without a visit, unless they wait for a flush
            self._is_due(replica, now_ms + 1, now_ms)
        expires = replica.may_propose and bool(state.timers.elapsed) and not (state.holds_expiry or state.is_passive)
        if replica.may_propose:
            staged = len(replica.proposals.staged)
            replica.maintainer.configure(state, replica.raw.term)
            self._compact(replica, state, now_ms)
            if state.deletion is not None:
                replica.maintainer.continue_delete(state)
            if state.timers.elapsed:
                countdown.refresh()
                if expires:
                    self._expire(replica, state, now_ms)
                self._checkpoint(replica, state, countdown, now_ms)
            leases.serve(replica.raw.term, replica.stamp_now)
            if state.leases.timers.elapsed:
                leases.countdown.refresh()
                self._note_behind(replica, now_ms)
                self._expire_leases(replica, state, now_ms)
                self._checkpoint(replica, state, leases.countdown, now_ms)
                if replica.proposals.proposed or replica.proposals.staged:
                    self._is_due(replica, now_ms + BEHIND_CHECK_MS, now_ms)
            if len(replica.proposals.staged) > staged:
                self._work_left -= PROPOSAL_COST
                self._mark(replica)
        elif replica.is_leader and replica.holds_requests:
            self._is_due(replica, now_ms + 1, now_ms)  # a dropped PrepareMerge leaves no other trace
            leases.interrupt()
        if shed := countdown.queue.shed():
            self._work_left -= shed // LOADED_PER_WORK
            self._wanted[replica.group] = None
        if not expires:
            self._load(replica, state, countdown, now_ms)
        self._load(replica, state, leases.countdown, now_ms)

    def _open(self, replica: Replica, state: ShardState, now_ms: int) -> None:
        """Let requests through once the keys that fell due before this leader began are deleted.

        Invariant: after a time without a leader, no request reads or revives such a key, unless deleting them all
                   takes longer than OPENING_MS_MAX, or BACKLOG_MS_MAX.
        """
        if replica.countdown.lacks_downtime and not state.is_passive:  # a passive shard counts it as it becomes active
            replica.countdown.count_downtime(replica.stamp_now())
        if replica.is_frozen and replica.countdown.has_backlog:  # it can delete nothing unless the merge is given up
            return
        since_ms = replica.opening_since(now_ms)
        replica.countdown.refresh()
        queue = replica.countdown.queue
        is_due = any(at is not None and at <= since_ms for at in (queue.earliest(), queue.read_at()))
        is_timed = bool(state.timers.elapsed) and not state.is_passive
        has_overdue = is_timed and (is_due or replica.maintainer.pending(Expire) > 0)
        if has_overdue and now_ms < since_ms + (BACKLOG_MS_MAX if replica.countdown.has_backlog else OPENING_MS_MAX):
            self._is_due(replica, now_ms + 1, now_ms)
        else:
            replica.end_opening()
        self._mark(replica)

    def _load(
        self, replica: Replica, state: ShardState, countdown: Countdown, now_ms: int, *, keep_due: bool = False
    ) -> bool:
        """Load some timers if any are wanted, and return whether it did."""
        try:
            effort = countdown.load_step(state.descriptor.start, state.descriptor.end, keep_due=keep_due)
        except DamagedRecord as error:  # those timers wait for the repair, and the keys are served
            replica.report_damage(error)
            effort = LOAD_STEP
        if effort:
            self._work_left -= effort // LOADED_PER_WORK + 2
            self._wanted[replica.group] = None
        else:
            self._is_due(replica, countdown.queue.read_at(), now_ms)
        return bool(effort)

    def _balance_timers(self, now_ms: int) -> None:
        pool, falls = self._environment.timer_pool, self._environment.timer_pool.falls
        timed = [one for one in self._replicas.values() if one.state is not None and one.state.timers.elapsed]
        pool.balance([one.countdown.queue for one in timed], now_ms)
        if pool.falls != falls:
            self._wanted.update(dict.fromkeys([one.group for one in timed]))

    def _is_due(self, replica: Replica, at: int | None, now_ms: int) -> bool:
        """Whether that time has come. If not, visit the replica again by then."""
        if at is None or at <= now_ms:
            return at is not None
        at = min(at, now_ms + SLEEP_MS_MAX)
        if at < self._alarm_of.get(replica.group, at + 1):
            self._alarm_of[replica.group] = at
            heappush(self._alarms, (at, replica.group))
        return False

    def _compact(self, replica: Replica, state: ShardState, now_ms: int) -> None:
        settings, history = state.settings, state.history
        if settings is None or history is None or replica.maintainer.pending(Compact):
            return
        keep_ms = None
        if self._environment.disk_full or any(map(state.descriptor.replica_on, self._full_peers)):
            if max(history.size, state.deletion.size if state.deletion else 0) > FULL_DISK.keep_bytes:
                replica.maintainer.stage(state, FULL_DISK)
                return
            keep_ms = min(settings.history_ms, FULL_DISK_HISTORY_MS)
            settings = replace(settings, history_ms=keep_ms)
        stamp = history.due_at(settings, state.corrected.stamp)
        if stamp is not None and self._is_due(replica, now_ms + stamp - replica.stamp_now(), now_ms):
            replica.maintainer.stage(state, Compact(keep_ms))

    def _expire(self, replica: Replica, state: ShardState, now_ms: int) -> None:
        """Timers are loaded only when those that are due can be taken at once. So a mass expiry reads each once."""
        if self._stage_expiry(replica, state, now_ms) and self._load(
            replica, state, replica.countdown, now_ms, keep_due=True
        ):
            self._stage_expiry(replica, state, now_ms)

    def _stage_expiry(self, replica: Replica, state: ShardState, now_ms: int) -> bool:
        """Return whether no held timer is due any more, and there is room for another step."""
        queue, maintainer = replica.countdown.queue, replica.maintainer
        if not self._may_expire(replica, now_ms):
            return False
        if not self._is_due(replica, queue.earliest(), now_ms):
            return True
        due = queue.take(now_ms, EXPIRE_KEYS_MAX)
        retry_at = now_ms + LOCKED_RETRY_MS if state.locks.parts else None  # expiry skips locked keys

        value_bytes = self._value_bytes(due)
        weight = len(due) + value_bytes // BYTES_PER_KEY

        def done() -> None:
            self._expiring -= weight
            queue.put_back(due, retry_at)

        self._expiring += weight
        self._crowded += weight
        maintainer.stage(state, Expire(state.timers.plane, [(key, serial) for _, key, serial in due]), done)
        self._work_left -= len(due)
        if value_bytes > EXPIRE_BYTES_PER_TICK:
            self._is_due(replica, now_ms + 1, now_ms)
            return False
        self._wanted[replica.group] = None  # continue after the other shards
        return len(due) < EXPIRE_KEYS_MAX and self._may_expire(replica, now_ms)

    def _may_expire(self, replica: Replica, now_ms: int) -> bool:
        """If not, the replica is visited again when that may have changed."""
        if not self._environment.memtable_is_full(BULK):
            self._crowded = 0
        elif self._crowded >= CROWDED_KEYS_MAX:
            self._is_due(replica, now_ms + 1, now_ms)
            return False
        pending = replica.maintainer.pending(Expire)
        return not pending or (pending < EXPIRES_PENDING_MAX and self._expiring < EXPIRING_MAX)

    def _value_bytes(self, due: list[Running]) -> int:
        """An estimate from the first key."""
        try:
            record = self._environment.state_store.get(due[0][1]) if due else None
        except DamagedRecord:  # its expiry meets the damage too
            return 0
        return len(due) * len(record.value) if record else 0

    def _note_behind(self, replica: Replica, now_ms: int) -> None:
        """A holder sends its next renewal only when the last one has been answered."""
        proposed = replica.proposals.proposed
        if proposed and now_ms - proposed[0].arrived_ms > BEHIND_MS:
            replica.lease_clock.hold(proposed[0].arrived_ms, now_ms)

    def _expire_leases(self, replica: Replica, state: ShardState, now_ms: int) -> None:
        leases, maintainer = replica.lease_clock, replica.maintainer
        if state.holds_expiry:
            return
        if maintainer.pending(ExpireLeases) < EXPIRES_PENDING_MAX and self._is_due(replica, leases.due_at(), now_ms):
            taken, by_grace = leases.take_due(now_ms, EXPIRE_KEYS_MAX)
            # A passive shard expires no lease. Its countdowns start again when it becomes active.
            for grace_ms, timers in () if state.is_passive else by_grace.items():
                step = ExpireLeases([(key, serial) for _, key, serial in timers], grace_ms)
                maintainer.stage(state, step, partial(leases.countdown.queue.put_back, timers))
            self._work_left -= LEASE_COST * taken
            self._wanted[replica.group] = None

    def _checkpoint(self, replica: Replica, state: ShardState, countdown: Countdown, now_ms: int) -> None:
        maintainer = replica.maintainer
        if state.is_passive:
            return
        if not maintainer.pending(Checkpoint) and self._is_due(replica, countdown.checkpoint_at(), now_ms):
            maintainer.stage(state, Checkpoint(countdown.plane, *countdown.measure()))
