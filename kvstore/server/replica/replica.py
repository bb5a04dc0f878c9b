"""One replica: a Raft core, the shard's state, and the requests waiting for them. Everything is synchronous.

The router queues writes with `stage_write`, and reads through read_path.py. In each iteration MultiRaft calls
`propose`, starts the Ready's log writes and messages, and then applies its committed entries (apply.py) while disk and
peers work.

Damage and other faults change its `condition` (condition.py).

Invariant: range and shard epoch are checked when a write is staged and again when it is applied.
Invariant: a witness's state never changes. Only its Raft core moves on, so `raw.applied` says nothing about the state.
"""

import logging
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from kvstore.base.errors import Code, DamagedRecord, Locked
from kvstore.base.health import Severity
from kvstore.base.limits import (
    COST_BYTES,
    DEADLINE_MS_MAX,
    FRAME_COST_MAX,
    OUTCOME_AHEAD_MS,
    OUTCOMES_AHEAD_MAX,
    SMALL_BYTES,
    WITNESS_LOG_BYTES_MAX,
)
from kvstore.base.shards import Route, ShardDescriptor
from kvstore.base.text import without_keys
from kvstore.operations import Mutation, Put, ReadOperation, first_key, traits
from kvstore.operations.codec import FRAME_TOO_COSTLY
from kvstore.operations.two_phase import Prepare
from kvstore.server.replica import admin_command
from kvstore.server.replica.apply_queue import ApplyQueue
from kvstore.server.replica.backlog import HEAVY_COST, lane_of
from kvstore.server.replica.bulk_reads import BulkReads
from kvstore.server.replica.condition import RUNNING, UNTRUSTED, Condition, Event, after
from kvstore.server.replica.countdown import Countdown
from kvstore.server.replica.disk_limit import pass_full_disk
from kvstore.server.replica.environment import Environment, Instant
from kvstore.server.replica.frames import check_features, command_of, long_probe_ration, weigh
from kvstore.server.replica.healing import Healing
from kvstore.server.replica.large_results import NO_ROOM, LargeResults
from kvstore.server.replica.lease_clock import LeaseClock
from kvstore.server.replica.lock_waits import LockWaits
from kvstore.server.replica.losses import Losses
from kvstore.server.replica.maintainer import FULL_DISK, Maintainer
from kvstore.server.replica.membership import was_removed
from kvstore.server.replica.proposals import Proposals, ignores_ttls, is_admin_command
from kvstore.server.replica.read_queue import Reads
from kvstore.server.replica.requests import AdminRequest, ReplyTo, WriteRequest, refusal
from kvstore.server.replica.routes import route_of
from kvstore.server.replica.split_hints import SplitHints
from kvstore.server.resources.pool import BULK, RENEWAL
from kvstore.server.state.command import AdminCommand, DecodedWrite, PrepareMerge
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.merge import MOVED
from kvstore.server.state.shard import ShardState
from kvstore.server.state.stamp import StampClock
from kvstore.storage.errors import FileDamaged
from kvstore.storage.protocol import GroupLog
from kvstore.wire.stream import Mutate, Read, Refused, Results
from raft import LogDiverged, RaftError, RawNode, Role, Status

logger = logging.getLogger(__name__)

_LEADER = Role.LEADER  # looking up an enum member costs as much as a call
QUIET_SHARD_DIVISOR = 16  # a shard is quiet while its new keys take less than this part of the memory table
_PLAIN = traits.TRAITS[Put]

HELD_TIMEOUTS_MAX = 10
"""Election timeouts for which a CommitMerge waits for the local source replica. The source already has the entries it
needs (placement/execution/shard_merge), so a long wait means corruption, and the target is rebuilt from a snapshot."""


@dataclass(frozen=True, slots=True)
class Inheritance:
    """The counts that a split child continues from its parent's replica on this node."""

    countdown: Countdown
    lease_clock: LeaseClock
    stamps: StampClock


class Replica:
    """A replica of one shard on this node. Other modules read its public fields, but only its methods change them.

    `state` is None before the first snapshot, while one is installed, and once the replica has left the node.
    `countdown` and `lease_clock` count the timers of that state, and mean nothing without it.

    These fields say what it may do. They are not phases, since several can hold at once: a removed replica may be
    installing, for example, or have failed.

        field       begins with                    ends with             meanwhile
        failed      `on_event`                     never                 it serves nothing; only a witness runs Raft
        starting    a split that creates it        `on_identity_durable` Raft takes messages, but sends none
        installing  `begin_install`                `end_install`         Raft is paused
        opening     a time in which no key expired `end_opening`         linearizable reads and most writes wait
        removed     `on_removed`                   never                 it votes until MultiRaft destroys it

    Invariant: `failed` is empty exactly while `condition` is one of RUNNING.
    Invariant: `state` is None while `installing`.
    Invariant: `node_of` never loses a replica id, and a message's sender never overrides what it has.
    """

    # With over 30 attributes, CPython would give each replica a hash table of its own. Only tests use `__dict__`.
    __slots__ = (
        "__dict__", "_deposed_at_ms", "_freezing", "_leader_term", "_led", "_opening_since_ms", "_probes",
        "_route_touched", "_routed", "apply_queue", "bulk_reads", "condition", "countdown", "environment", "failed",
        "group", "healing", "installing", "large_results", "leaders_seen", "lease_clock", "lock_waits", "log", "losses",
        "maintainer", "node_of", "opening", "operations_read", "peers_gone", "proposals", "raw", "reads", "removed",
        "removed_at_ms", "replays_until", "replica_id", "splits", "stamps", "starting", "state",
    )  # fmt: skip

    countdown: Countdown  # exists once there is a state
    lease_clock: LeaseClock  # likewise

    def __init__(
        self,
        *,
        group: int,
        replica_id: int,
        raw: RawNode,
        log: GroupLog,
        state: ShardState | None,
        environment: Environment,
        inherited: Inheritance | None = None,
        starting: bool = False,
    ) -> None:
        self.group = group
        self.replica_id = replica_id
        self.raw = raw
        self.log = log
        self.state = state
        self.environment = environment
        self.proposals = Proposals(environment.memory.writes)
        self.maintainer = Maintainer(self.proposals, environment)
        self.lock_waits = LockWaits(self.proposals, environment)
        self.large_results = LargeResults(environment)
        self._probes = long_probe_ration()
        self.splits = SplitHints()
        self._freezing: AdminRequest | None = None  # a staged or proposed PrepareMerge
        context_prefix = f"{replica_id}.{environment.boot}.".encode()
        self.reads = Reads(prefix=context_prefix, timeout_scale=environment.config.timeout_scale)
        self.bulk_reads = BulkReads(environment)
        self.apply_queue = ApplyQueue(group, environment)
        self.healing = Healing(log.identity)
        self.losses = Losses(group, raw, log, environment)
        stamp = 0 if state is None else state.stamp
        self.stamps = StampClock(stamp, environment.clock.boot_ms()) if inherited is None else inherited.stamps
        self.replays_until = log.last_index()  # later entries have arrived since this replica began to run
        self.node_of: dict[int, str] = {}  # replica id -> node id, from the descriptor and from message senders
        self.condition = Condition.SOUND  # only `on_event` changes it
        self.failed = ""  # why the replica stopped
        self.removed = False  # no longer a member; MultiRaft will destroy it
        self.removed_at_ms = 0  # boot clock
        self.peers_gone = False  # a peer reported that it destroyed its replica of this group
        self.installing: tuple[bytes, bytes] | None = None  # the range that an incoming snapshot replaces
        self.starting = starting  # a split child whose identity is not durable yet
        self.leaders_seen = 0
        self._leader_term = 0  # of the last one
        self.operations_read = 0  # running total, from which placement derives the read load
        self._led: tuple[int, ShardDescriptor] | None = None  # at the last `take_leader_change`
        self._routed: ShardDescriptor | None = None  # at the last `take_route_change`
        self._route_touched = True  # the role changed or the replica stopped since that call
        self._deposed_at_ms = -1  # when leadership was lost with proposals pending; -1 = none, or already handled
        self.opening = False  # keys may have fallen due without a leader, so requests wait; see `Upkeep._open`
        self._opening_since_ms = 0  # when it began to lead; 0 = not yet
        if state is not None:
            known_at = log.known_at(state.applied_index)  # not for leases: their holders could not renew meanwhile
            if inherited is not None:
                self.countdown, self.lease_clock = inherited.countdown, inherited.lease_clock
            else:
                self.countdown = Countdown(state.timers, environment.clock, environment.timer_pool, known_at)
                self.lease_clock = LeaseClock(state, environment)
                if known_at is None and (state.timers.elapsed or state.applied_index < self.replays_until):
                    self.countdown.lacks_downtime = self.countdown.has_backlog = True
            self.opening = known_at is not None or self.countdown.has_backlog
            self.learn_membership()
            self.note_locks()

    # -- status -----------------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """False for a stopped replica, whatever role its Raft core last had."""
        return self.raw.role == _LEADER and not self.failed

    @property
    def witness(self) -> bool:
        return self.condition is Condition.WITNESS

    @property
    def diverged(self) -> bool:
        return self.condition is Condition.DIVERGED

    @property
    def corrupt(self) -> bool:
        """Whether it has stopped, and is rebuilt once another replica leads."""
        return bool(self.failed) and self.has_damage

    @property
    def has_damage(self) -> bool:
        """If so, reads go elsewhere unless it leads."""
        return self.condition in UNTRUSTED

    @property
    def runs_raft(self) -> bool:
        """Whether the Raft core takes messages and ticks."""
        return (not self.failed or self.witness) and not self.installing

    @property
    def is_only_voter(self) -> bool:
        conf = self.raw.conf_state
        return {*conf.voters, *conf.voters_outgoing} == {self.replica_id}

    @property
    def leads(self) -> ShardDescriptor | None:
        """The descriptor, if this replica leads and has applied all earlier terms, so that it is authoritative."""
        state = self.state
        if state is None or not self.is_leader or state.applied_term != self.raw.term:
            return None
        return state.descriptor

    @property
    def settle_inputs(self) -> tuple[object, ...]:
        """The inputs of `MultiRaftCore._settle`, which skips an awake replica while they are unchanged."""
        state = self.state
        shard = (None, 0, None) if state is None else (state.descriptor, state.applied_term, state.merging)
        return (self.raw.standing, shard, self.failed, self.removed, self.installing, self._route_touched)

    def take_leader_change(self) -> bool:
        """Whether `leads` or its term has changed since the last call."""
        descriptor, led = self.leads, self._led
        if descriptor is None:
            self._led = None
            return led is not None
        term = self.raw.term
        if led is not None and led[0] == term and led[1] is descriptor:
            return False
        self._led = (term, descriptor)
        return True

    @property
    def needs_ticks(self) -> bool:
        """Whether any timer is running. If not, MultiRaft stops ticking this replica."""
        if not self.runs_raft:
            return False
        if self.state is not None and self.state.locks.parts:
            return True  # a request may start to wait at any time
        waits = self.reads.rounds or self.reads.waiting or self.healing.damaged or self._deposed_at_ms >= 0
        return not self.raw.asleep or bool(waits) or self.apply_queue.held_at_ms >= 0

    @property
    def has_work(self) -> bool:
        """Whether the replica needs another iteration right away."""
        if self.failed and not self.witness:
            return False
        if self.raw.has_ready():
            return True
        return self.proposals.are_due and not (self.holds_requests or self.opening)

    @property
    def is_frozen(self) -> bool:
        state = self.state
        return state is not None and state.merging is not None

    @property
    def holds_requests(self) -> bool:
        """Whether a merge currently blocks writes and reads."""
        if self._freezing is not None and not self.proposals.has(self._freezing):
            self._freezing = None  # applied or dropped; an expired request may still be applied
        return self._freezing is not None or (self.state is not None and self.state.merging is not None)

    @property
    def may_propose(self) -> bool:
        """Whether it may stage a step of its own."""
        return self.leads is not None and not self.holds_requests

    @property
    def is_indivisible(self) -> bool:
        """Whether the last split point search found only one key or key group. Such a shard can grow without bound, so
        it is reported to operators."""
        state = self.state
        return state is not None and state.descriptor.version == self.splits.indivisible_version

    def take_route_change(self) -> bool:
        """Whether the descriptor or the known leader may have changed since the last call."""
        descriptor = self.state.descriptor if self.state is not None else None
        if descriptor is self._routed and not self._route_touched:
            return False
        self._routed = descriptor
        self._route_touched = False
        return True

    @property
    def leader_node(self) -> str | None:
        """Node id of the leader, as far as this replica knows."""
        return None if self.failed else self.node_of.get(self.raw.leader_id)

    @property
    def role_name(self) -> str:
        """The role shown in status output and metrics: failed, learner, or the Raft role."""
        if self.failed:
            return "failed"
        if self.replica_id in self.raw.conf_state.learners:
            return "learner"
        return self.raw.role.name.lower()

    def status(self) -> Status:
        return self.raw.status()

    # -- routes and redirects ----------------------------------------------------------------------------------------

    def route(self) -> Route | None:
        """The shard's range, epoch and known leader, for clients."""
        state = self.state
        if state is None:
            return None
        leader = self.environment.address_of(self.leader_node)
        return route_of(state.descriptor, leader, self.raw.term, self.environment)

    def refuse_here(self, frame_id: int) -> Refused:
        """UNAVAILABLE if this replica has stopped, otherwise NOT_LEADER with the known leader."""
        if self.failed:
            return refusal(frame_id, Code.UNAVAILABLE, f"this replica was stopped: {without_keys(self.failed)}")
        route = self.route()
        return refusal(frame_id, Code.NOT_LEADER, routes=() if route is None else (route,))

    def refuse_as_follower(self, frame: Mutate | Read, operations: Sequence[Mutation | ReadOperation]) -> Refused:
        """Like `refuse_here`, with current routes added if the frame's shard epoch is stale. The code stays
        NOT_LEADER, because the leader may have the stored result of a retry."""
        refused = self.refuse_here(frame.id)
        state = self.state
        if refused.code == Code.NOT_LEADER and state is not None and frame.version < state.descriptor.version:
            refused.routes = self._routes(state, operations)
        return refused

    def refuse_route(self, frame_id: int, operations: Sequence[Mutation | ReadOperation]) -> Refused:
        """Refuse a frame whose epoch or keys do not match the shard. This is definite even for a write in the log,
        because this attempt had no effect."""
        state = self.state
        if state is None:
            return refusal(frame_id, Code.STALE_ROUTE)
        return refusal(frame_id, Code.STALE_ROUTE, stamp=state.stamp, routes=self._routes(state, operations))

    def _routes(self, state: ShardState, operations: Sequence[Mutation | ReadOperation]) -> tuple[Route, ...]:
        """Routes of this shard and of those that now hold the keys, so that a stale route costs only one refusal."""
        found = self.environment.find_routes(state.descriptor.keyspace, list(map(first_key, operations)))
        child = self.splits.child_route(state.descriptor.version, self.environment)
        routes = [route for route in (child, *found, self.route()) if route is not None]
        routes.sort(key=lambda route: (route.version, route.term, route.conf))  # the newest route of a shard wins
        return tuple({route.id: route for route in routes}.values())

    # -- writes and admin commands ----------------------------------------------------------------------------------

    def stage_write(self, frame: Mutate, operations: list[Mutation], reply: ReplyTo) -> WriteRequest | None:
        """Check and queue a frame of mutations, or refuse it definitely at once."""
        state, environment, count = self.state, self.environment, len(operations)
        if self.failed or self.raw.role != _LEADER or state is None:
            reply(self.refuse_as_follower(frame, operations))
            return None
        refused = None if state.are_simple(frame.version, operations) else self._check_frame(state, frame, operations)
        if refused is not None:
            if refused.reason == Locked.reason:
                environment.metrics.lock_refusals += count
            elif refused.code == Code.OVERLOADED:
                environment.metrics.proposals_dropped += count
            reply(self._known_answer(frame, operations) or refused)
            return None
        keyspace, size, now_ms = state.descriptor.keyspace, len(frame.operations), environment.clock.boot_ms()
        if traits.PLAIN.issuperset(map(type, operations)):
            work, kind, is_estimate = count, _PLAIN, False
        else:
            is_estimate = self._probes.refill(now_ms) < 0
            try:
                work = weigh(operations, environment.state_store, state.descriptor, self._probes)
            except DamagedRecord as error:
                self.losses.require_only_copy(state, error)
                work = count
            kind = traits.least_urgent(operations)
        cost = work + size // COST_BYTES
        lane = lane_of(kind, cost, size)
        if self.proposals.backlog.keyspace != keyspace:
            self.proposals.backlog.count_towards(keyspace)
        heavy = work > HEAVY_COST and lane == BULK and work - traits.count(operations) > HEAVY_COST
        if kind is not _PLAIN and state.leases.has_keys:
            try:
                heavy = heavy or state.leases.most_deleted(operations) > HEAVY_COST
            except DamagedRecord as error:
                self.losses.require_only_copy(state, error)
        if (refused := self._check_capacity(frame, operations, work, lane, heavy, is_estimate)) is not None:
            if (known := self._known_answer(frame, operations)) is None and refused.code == Code.OVERLOADED:
                environment.metrics.proposals_dropped += count
                environment.metrics.keyspace_shed[keyspace] += cost
            reply(known or refused)
            return None
        if self.lock_waits.waiters and self.lock_waits.overtakes(operations):
            environment.metrics.lock_refusals += count
            reply(Results(frame.id, state.stamp, [LOCKED] * count))
            return None
        if now_ms < self.large_results.until_ms or not self.proposals.staged:
            if (reserved := self.large_results.reserve(state.descriptor, operations, reply)) is None:
                environment.metrics.proposals_dropped += count
                environment.metrics.keyspace_shed[keyspace] += cost
                reply(refusal(frame.id, Code.OVERLOADED, NO_ROOM))
                return None
            reply = reserved
        self.maintainer.configure(state, self.raw.term)  # first, so that the settings apply to this write
        request = WriteRequest(
            frame_id=frame.id,
            reply=reply,
            deadline_ms=now_ms + bounded(frame.timeout_ms),
            write=DecodedWrite(command_of(frame, environment), operations),
            operations=count,
            bytes=size + 64,
            arrived_ms=now_ms,
            cost=cost,
            lane=lane,
            is_heavy=heavy,
        )
        self.proposals.add(request)
        environment.metrics.keyspace_cost[keyspace] += cost
        if environment.disk_full and state.settings is not None:
            self.maintainer.stage(state, FULL_DISK)  # or a flush would store the deleted values as history
        return request

    def _check_capacity(
        self, frame: Mutate, operations: Sequence[Mutation], work: int, lane: int, heavy: bool, is_estimate: bool
    ) -> Refused | None:
        environment = self.environment
        if work > FRAME_COST_MAX and len(operations) > 1:
            if is_estimate:  # it may fit once it has been counted
                return refusal(frame.id, Code.OVERLOADED, "the shard has too many requests for large ranges")
            return refusal(frame.id, Code.TOO_LARGE, FRAME_TOO_COSTLY)
        if environment.disk_full:
            assert self.state is not None
            if error := pass_full_disk(environment, self.state, operations, len(frame.operations)):
                return refusal(frame.id, error.code, error.message)
        if not self.proposals.backlog.admits(lane):
            self.proposals.backlog.count_refusal()
            return refusal(frame.id, Code.OVERLOADED, "too many writes are queued")
        if heavy and not self.proposals.backlog.admits_heavy(environment.clock.boot_ms()):
            return refusal(frame.id, Code.OVERLOADED, "the shard pauses between operations that touch many keys")
        if lane < RENEWAL and environment.memtable_is_full(BULK):
            count, size = len(operations), len(frame.operations)
            if not environment.admit_to_full_memtable(lane, count, size, is_joined=self._is_joined(operations, size)):
                return refusal(frame.id, Code.OVERLOADED, "too many writes are waiting to be flushed")
        return None

    def _is_joined(self, operations: Sequence[Mutation], size: int) -> bool:
        """Whether these are small writes to a shard that has not filled the memory table. A client joins them in one
        frame after any delay. Refusing that as bulk work would delay them more, and so on until they time out."""
        assert self.state is not None
        is_quiet = self.state.unflushed_bytes * QUIET_SHARD_DIVISOR < self.environment.memory.table_bytes_max
        return is_quiet and size <= len(operations) * SMALL_BYTES and traits.PLAIN.issuperset(map(type, operations))

    def stage_admin(self, admin: AdminCommand, *, timeout_ms: int, reply: ReplyTo) -> AdminRequest | None:
        """Queue a split or merge step, or refuse it definitely."""
        if self.failed or not self.is_leader or self.state is None:
            reply(self.refuse_here(0))
            return None
        refused = admin_command.check(self.state, admin, freezing=self.holds_requests)
        if refused is not None:
            reply(refusal(0, Code(refused.code), refused.message, definite=True))
            return None
        deadline_ms = self.deadline(timeout_ms)
        request = AdminRequest(frame_id=0, reply=reply, deadline_ms=deadline_ms, admin=admin)
        self.proposals.add(request)
        if isinstance(admin, PrepareMerge):
            self._freezing = request
        return request

    def _check_frame(self, state: ShardState, frame: Mutate, operations: Sequence[Mutation]) -> Refused | None:
        """Every frame for which `ShardState.are_simple` holds must pass, because it skips these checks."""
        if state.check_keys(frame.version, operations) is not None:
            return self.refuse_route(frame.id, operations)
        error = self.lease_clock.refusal(operations)
        if error or (
            state.pauses.until > state.stamp and (error := state.pauses.refusal(operations, self.stamp_now()))
        ):
            return Refused(frame.id, 0, error.code, error.message, True, error.retry_after_ms, reason=error.reason)
        if operations and type(first := operations[0]) is Prepare:
            # Evicting an outcome that is dated ahead would raise the session floor above every fresh write.
            soon = self.stamp_now() + OUTCOME_AHEAD_MS
            if first.attempt.issued_at > soon and state.sessions_after(soon) >= OUTCOMES_AHEAD_MAX:
                return refusal(frame.id, Code.OVERLOADED, "clock skew between shards limits the rate of transactions")
        return check_features(frame.id, operations, state, self.environment)

    def _known_answer(self, frame: Mutate, operations: Sequence[Mutation]) -> Results | None:
        """The stored results of a retry that cannot be staged. Without this, both halves of a split would refuse a
        batch that was applied before the split and now spans them."""
        state = self.state
        if not frame.session or state is None or not self.is_leader:
            return None
        known = state.known_answers(command_of(frame, self.environment), [operation.seq for operation in operations])
        return None if known is None else Results(frame.id, state.stamp, known)

    def stamp_now(self) -> int:
        """The timestamp that an entry proposed now would get. Clients derive `issued_at` from it."""
        environment, stamps = self.environment, self.stamps
        time, boot_ms = environment.cluster_time, environment.clock.boot_ms()
        wall_ms = time.corrected(environment.clock.wall_ms(), boot_ms) if stamps.is_bounded else time.for_first_stamp()
        return stamps.peek(wall_ms + self._time_offset_ms(wall_ms), boot_ms)

    def confirm_stamp(self, index: int) -> None:
        if index <= self.replays_until:
            self.stamps.on_replayed()
        wall_ms = self.environment.cluster_time.for_first_stamp()
        self.stamps.confirm(wall_ms + self._time_offset_ms(wall_ms), self.environment.clock.boot_ms())

    def _time_offset_ms(self, wall_ms: int) -> int:
        time, state = self.environment.cluster_time, self.state
        adopted = state.corrected.corrections if state is not None and state.stamp else time.corrections
        return time.for_shard(adopted.last, wall_ms) - wall_ms

    def deadline(self, timeout_ms: int) -> int:
        return self.environment.clock.boot_ms() + bounded(timeout_ms)

    # -- Ready loop -------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int, *, defer_campaign: bool = False) -> None:
        """Advance timers. With `defer_campaign` the Raft clock still advances: otherwise the old leader would keep
        counting as recently heard, and this replica would refuse to vote for others."""
        if not self.runs_raft or self.starting:
            return
        self.raw.tick(now_ms, may_campaign=not defer_campaign)
        if self.witness:
            if self.log.bytes_behind(self.log.last_index()) > WITNESS_LOG_BYTES_MAX or self.environment.disk_full:
                self.stop_for_rebuild("damaged data on disk, and no room for more of the log")
            return
        if 0 <= self._deposed_at_ms < now_ms - self.environment.config.election_ms:
            self._deposed_at_ms = -1
            self.proposals.give_up_sessions()
        self.reads.retry_lost(self.raw, now_ms)
        if self.lock_waits.waiters:
            self.lock_waits.expire()
        self.healing.tick(self.raw)
        if 0 <= self.apply_queue.held_at_ms < now_ms - HELD_TIMEOUTS_MAX * self.environment.config.election_ms:
            self.stop_for_rebuild("the local replica of the merge source is unavailable", witness=True)

    def propose(self, now: Instant) -> None:
        """Turn the due requests into entries. The replica must not be failed, installing or starting."""
        environment, proposals, stamps = self.environment, self.proposals, self.stamps
        held = self.holds_requests
        if not (held or proposals.are_due):
            return
        if not (due := proposals.take_due(is_admin_command if held else ignores_ttls if self.opening else None)):
            return
        issued_at = commands = 0
        for request in due:
            decoded = request.write
            commands += len(decoded.operations)
            if decoded.write.issued_at > issued_at:
                issued_at = decoded.write.issued_at
        # Use the cluster's median clock until a recent timestamp bounds the error of the local one.
        time = environment.cluster_time
        wall_ms = time.corrected(now.wall_ms, now.boot_ms) if stamps.is_bounded else time.for_first_stamp()
        offset_ms = self._time_offset_ms(wall_ms)
        if issued_at - offset_ms > wall_ms:
            wall_ms = time.for_writes(wall_ms, issued_at - offset_ms)
        metrics, jumps, shed = environment.metrics, stamps.jumps, proposals.shed
        stamp = stamps.next(wall_ms + offset_ms, now.boot_ms)
        if stamps.jumps != jumps:
            metrics.clock_jumps += 1
        if entries := proposals.propose(due, self.raw, stamp, now.perf, now.boot_ms):
            metrics.proposals += commands
            metrics.entry_commands.observe(commands / entries, entries)
        else:
            metrics.proposals_dropped += proposals.shed - shed

    def count_reads(self, operations: int) -> None:
        self.operations_read += operations

    def note_locks(self) -> None:
        """Notify the resolver if the state has locks or commit records."""
        if self.state is not None and self.state.locks.size:
            self.environment.work.unresolved[self.group] = None

    def on_role_change(self) -> None:
        raw = self.raw
        self._route_touched = True
        if raw.leader_id and raw.term != self._leader_term:
            self._leader_term = raw.term
            self.leaders_seen += 1
        self.environment.metrics.leader_changes += 1
        self.environment.metrics.leaderships += raw.role == Role.LEADER
        self.environment.metrics.elections += raw.role == Role.CANDIDATE
        logger.info(
            "group %d: %s in term %d, leader %s",
            self.group,
            raw.role.name.lower(),
            raw.term,
            self.leader_node or "unknown",
        )
        self._opening_since_ms = 0
        if raw.role == Role.PRE_CANDIDATE and self.state is not None:  # the leader is lost; a transfer skips this role
            self.log.note_known(self.environment.clock.boot_ms() + 1)  # the last writes may be applied much later
            self.opening |= bool(self.state.timers.elapsed) or self.state.applied_index < self.log.last_index()
        elif raw.role == Role.FOLLOWER and raw.leader_id:
            self.opening = False
        if raw.role != Role.FOLLOWER and self.state is not None:
            self.opening |= self.countdown.has_backlog
        if raw.role == Role.LEADER:
            self._deposed_at_ms = -1
        else:
            self.proposals.backlog.count_towards(-1)
            self.lock_waits.end_all()
            self.proposals.refuse_staged(Code.NOT_LEADER, "the leader has changed")
            if self.proposals.proposed and self._deposed_at_ms < 0:
                self._deposed_at_ms = self.environment.clock.boot_ms()
        self.reads.retry_lost(raw, self.environment.clock.boot_ms())

    # -- membership ---------------------------------------------------------------------------------------------------

    def learn_membership(self) -> None:
        state = self.state
        assert state is not None
        for place in state.descriptor.replicas:
            self.node_of[place.replica_id] = place.node
        if was_removed(self.replica_id, state.descriptor, state.applied_index):
            self.on_removed()

    def learn_nodes(self, nodes: Iterable[tuple[int, str]]) -> None:
        """Take (replica id, node id) pairs from a membership change, or from the replica that this one replaces."""
        self.node_of.update(nodes)

    def learn_sender(self, replica_id: int, node: str) -> None:
        """Make it possible to answer a replica that the descriptor does not list yet."""
        self.node_of.setdefault(replica_id, node)

    def on_identity_durable(self) -> None:
        """Let a split child send messages: a crash can no longer make it forget them."""
        self.starting = False

    def on_removed(self) -> None:
        """Record this replica's permanent removal. MultiRaft destroys it after a grace period."""
        if not self.removed:
            self.removed = True
            self.removed_at_ms = self.environment.clock.boot_ms()

    def on_peer_gone(self) -> None:
        """A peer has destroyed its replica, so this one may have missed its own removal (placement/replica_gc)."""
        self.peers_gone = True

    def knows_removed(self, replica_id: int) -> bool:
        """Whether the applied configuration shows that `replica_id` was removed."""
        state = self.state
        return state is not None and was_removed(replica_id, state.descriptor, state.applied_index)

    # -- gaining and losing a state -----------------------------------------------------------------------------------

    def begin_install(self, start: bytes, end: bytes) -> None:
        """Pause Raft and give up the state, for a snapshot that replaces the range."""
        self.end_requests("the replica is being replaced by a snapshot")
        self.installing = (start, end)
        self.drop_state()

    def end_install(self) -> None:
        """Resume Raft. Once that has accepted the snapshot, `adopt` its state."""
        self.installing = None

    def adopt(self, state: ShardState) -> None:
        """Switch to the state of an installed snapshot."""
        self.proposals.skip_to(state.applied_index)
        self.apply_queue.abandon()
        self.lock_waits.end_all()
        self.count_anew(state)
        self.state = state
        self.on_event(Event.DAMAGE_GONE)
        self.note_locks()
        self.stamps.on_applied(state.stamp, self.environment.clock.boot_ms(), state.corrected.stamp)
        self.learn_membership()

    def drop_state(self) -> None:
        """Free the state incrementally. Freeing up to 200,000 stored results at once would stall the event loop."""
        state, self.state = self.state, None
        if state is not None:
            for part in (state, self.countdown.queue, self.lease_clock.countdown.queue):
                self.environment.state_store.free(part.dismantle())

    def on_merged(self, target: Replica) -> None:
        """The local target has absorbed this merge source's state. Redirect the waiting requests to it."""
        self.state = None
        self.lock_waits.end_all()
        route = target.route()
        routes = () if route is None else (route,)
        self.proposals.refuse_all(Code.STALE_ROUTE, MOVED.message, routes)
        self.reads.refuse_all(Code.STALE_ROUTE, MOVED.message, routes)
        self.environment.metrics.merges += 1

    def on_superseded(self) -> None:
        """A snapshot of the merged shard replaces this merge source, so the outcome of its writes is unknown."""
        self.end_requests("its shard has been merged into another one")
        self.state = None

    # -- timers -------------------------------------------------------------------------------------------------------

    def count_anew(self, state: ShardState) -> None:
        """Forget what this replica has counted, and continue the timers from the ages that the state records."""
        countdown = Countdown(state.timers, self.environment.clock, self.environment.timer_pool)
        if self.state is not None:
            countdown.lacks_downtime, countdown.has_backlog = self.countdown.lacks_downtime, self.countdown.has_backlog
        self.countdown = countdown
        self.lease_clock = LeaseClock(state, self.environment)
        self.environment.work.upkeep_wanted[self.group] = None

    def note_backlog(self) -> None:
        """Keys may have fallen due that no leader could delete. Requests wait for that; see `Upkeep._open`."""
        self.countdown.has_backlog = True
        if self.is_leader:
            self.opening, self._opening_since_ms = True, 0
            self.environment.work.upkeep_wanted[self.group] = None

    def opening_since(self, now_ms: int) -> int:
        """The time up to which due keys are deleted before requests pass. A leader's first call fixes it."""
        self._opening_since_ms = self._opening_since_ms or now_ms
        return self._opening_since_ms

    def end_opening(self) -> None:
        """Let requests through. The backlog is gone, or they have waited long enough for it."""
        self.opening = self.countdown.has_backlog = False

    # -- stopping ---------------------------------------------------------------------------------------------------

    def on_event(self, event: Event, reason: str = "", message: str = "") -> None:
        """Change the condition. If the replica stops, `reason` says why, and waiting requests end with `message`."""
        before, self.condition = self.condition, after(self.condition, event)
        if self.condition is before:
            return
        work = self.environment.work
        work.changed[self.group] = None
        if self.condition in RUNNING:
            return
        assert reason
        self.failed = reason
        self._route_touched = True
        if self.witness:
            work.behind[self.group] = None  # the applier passes over what is committed
        self.apply_queue.abandon(keep_entries=self.witness)
        self.end_requests(message or reason)

    def stop(self, message: str) -> None:
        """End all waiting requests and refuse new ones."""
        self.on_event(Event.STOP, message)

    def fail(self, reason: str, event: Event = Event.STOP) -> None:
        """Stop this replica because of a fault. The node and its other replicas keep running."""
        if after(self.condition, event) is not self.condition:
            logger.error("group %d: the replica is stopped: %s", self.group, reason)
            self.environment.work.stopped.append(self.group)
            self.on_event(event, reason, f"this replica was stopped: {without_keys(reason)}")

    def stop_for_rebuild(self, reason: str, *, witness: bool = False) -> None:
        """Stop serving. MultiRaft drops the data only after it has heard from another leader."""
        self.fail(reason, Event.STATE_UNUSABLE if witness else Event.LOG_UNUSABLE)

    def mark_corrupt(self, error: DamagedRecord, *, in_log: bool = False) -> None:
        """Stop because stored data failed a check. The replica is rebuilt once another one leads."""
        self.report_damage(error)
        # Callers see the reason, and the error may quote a key.
        self.stop_for_rebuild("damaged data on disk", witness=not in_log)

    def report_divergence(self, evidence: LogDiverged) -> None:
        logger.error(
            "group %d: %s, up to index %d. A majority of the shard was restored from older copies",
            self.group,
            evidence,
            self.raw.commit,
        )
        self.on_event(Event.CONTRADICTED)

    def report_damage(self, error: DamagedRecord) -> None:
        """Schedule a rebuild, and keep running until then. For damage that no log entry has run into."""
        self.on_event(Event.DAMAGE_FOUND)
        self.environment.metrics.damaged_records += 1
        reported = self.environment.work.damaged
        if self.group not in reported or isinstance(error, FileDamaged):
            reported[self.group] = error

    def end_requests(self, message: str) -> None:
        """End all waiting requests, because this replica will not apply their entries."""
        self.lock_waits.end_all()
        self.proposals.abandon()
        self.reads.refuse_all(Code.UNAVAILABLE, message)
        self.bulk_reads.refuse_all(Code.UNAVAILABLE, message)

    def transfer_away(self, *, but: Collection[int] = (), timeouts: int = 1) -> int:
        """Transfer leadership to the most up-to-date active voter not in `but`. Return its id, or 0 if there is
        none. Other hosts come first: the nodes of this one probably share its shutdown or its disk. Healthier nodes
        come next, and then those that keep up with apply. `timeouts`: as in `RawNode.transfer_leader`."""
        if self.raw.role != _LEADER or not self.runs_raft:
            return 0
        able = {*self.raw.conf_state.voters} - {self.replica_id, *but}
        peers = [
            (self._fitness(self.node_of.get(replica_id, "")), progress.match, replica_id)
            for replica_id, progress in self.raw.status().progress.items()
            if replica_id in able and progress.is_active
        ]
        if not peers:
            return 0
        target = max(peers)[-1]
        try:
            self.raw.transfer_leader(target, timeouts=timeouts)
        except RaftError:
            return 0
        return target

    def _fitness(self, node: str) -> tuple[bool, bool, int, bool]:
        health = self.environment.health
        severity, is_behind = health.severity_of(node), node in health.peers and health.peers[node].behind
        return severity < Severity.FAILING, node not in self.environment.siblings, -severity, not is_behind


def bounded(timeout_ms: int) -> int:
    """Clamp a request's timeout to the allowed range."""
    return 1 if timeout_ms < 1 else timeout_ms if timeout_ms < DEADLINE_MS_MAX else DEADLINE_MS_MAX
