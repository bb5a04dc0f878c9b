"""Advances all Raft groups of a node together. The driver performs the resulting I/O.

`collect` combines the Readys of all dirty replicas into one `Effects`: one log transaction and one message batch per
peer. The driver starts those and calls `apply`, then calls `on_durable` when the transaction completes.

    stage / step / tick  ->  dirty  ->  collect  ->  Effects  ->  driver: send, submit to the log thread
                                        apply    <-  committed entries, read states
                             dirty  <-  on_durable (acks, and messages that waited for the disk)

ReadIndex messages are handled on arrival, outside this cycle (read_index.py). A tick visits only awake groups and an
iteration only dirty ones, so an idle group costs only memory.

Invariant: messages in `Persisted.after` are sent only after their Ready's log transaction is durable.
Invariant: a replica's Readys become durable, and are acknowledged, in the order in which they were taken.
Invariant: any code that changes a replica marks it dirty, so the set of awake groups is current after `apply`.
Invariant: the campaign limiter bounds campaigns started by crash detection as well as by timeouts.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.health import Ailment, Severity
from kvstore.server.config.node import NodeConfig
from kvstore.server.multiraft.batch_gate import FREE_BYTES, BatchGate
from kvstore.server.multiraft.campaigns import Campaign, CampaignLimiter, Reason
from kvstore.server.multiraft.commit_piggyback import CommitPiggyback
from kvstore.server.multiraft.damage.rollback import RollbackGuard
from kvstore.server.multiraft.hibernation import Hibernation
from kvstore.server.multiraft.lease_memory import LeaseMemory
from kvstore.server.multiraft.liveness import Liveness, PeerEvent
from kvstore.server.multiraft.outbox import Outbox, add_to
from kvstore.server.multiraft.pacing import Pacer
from kvstore.server.multiraft.peer_set import PeerSet
from kvstore.server.multiraft.reads.read_index import ReadIndexBatcher
from kvstore.server.multiraft.reads.rounds import ReadRounds, wants_round
from kvstore.server.multiraft.reads.shared_rounds import ALL_GROUPS
from kvstore.server.multiraft.result_trim import ResultTrim
from kvstore.server.multiraft.upkeep import Upkeep
from kvstore.server.replica.apply import Applier
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import Deadlines
from kvstore.server.resources.fair_queue import FairQueue
from kvstore.server.state.shard_meta import CHILD_FIRST_TERM, FOUNDING_INDEX, FOUNDING_TERM
from kvstore.server.transport.protocol import GroupMessage
from kvstore.storage.protocol import LogWrite
from raft import NO_REPLICA, AppendAck, LogDiverged, LogLost, Message, MessageType, Ready, Role, StepRefused

VOTE_REQUESTS = (MessageType.VOTE, MessageType.PRE_VOTE)
LEADER_MESSAGES = (MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT)
READ_MESSAGES = (
    MessageType.HEARTBEAT,
    MessageType.HEARTBEAT_REPLY,
    MessageType.READ_INDEX,
    MessageType.READ_INDEX_REPLY,
)
_APPEND, _APPEND_REPLY, _SNAPSHOT = MessageType.APPEND, MessageType.APPEND_REPLY, MessageType.SNAPSHOT
_READ_INDEX = MessageType.READ_INDEX


class Persisted(msgspec.Struct):
    """The ack to deliver and the messages to send once a replica's log write is durable."""

    replica: Replica
    ack: AppendAck
    after: list[Message]


class Effects(msgspec.Struct):
    """The work that one iteration produces."""

    now_ms: int
    writes: list[LogWrite] = []
    persisted: list[Persisted] = []
    outbox: Outbox = {}
    snapshots: list[tuple[Replica, Message]] = []  # to stream to a peer
    readys: list[tuple[Replica, Ready]] = []  # those with something for `apply`
    removed: list[tuple[str, int, int]] = []  # (node, group, replica id): REMOVED notices
    touched: list[Replica] = []  # all that were dirty


class MultiRaftCore:
    """The groups of one node. Synchronous; no I/O."""

    def __init__(self, environment: Environment) -> None:
        self.environment = environment
        self._catching_up: FairQueue[int] = FairQueue()
        self._queued: set[int] = set()  # the groups in it
        self.replicas: dict[int, Replica] = {}
        self.tombstones: dict[int, int] = {}  # group -> highest replica id that was removed here
        self.dirty: dict[int, Replica] = {}  # in the order in which they were marked
        self.deadlines = Deadlines.starting(environment.clock.boot_ms())
        self.removed_notices: list[tuple[str, int, int]] = []
        self.strangers: list[tuple[str, GroupMessage]] = []  # messages for unknown replicas; bounded
        self.leaders: dict[int, int] = {}  # by group: highest leader term seen during a snapshot installation
        self.rebuildable: list[Replica] = []  # corrupt replicas that have heard from a leader
        self.frozen: dict[int, Replica] = {}  # merge sources, by group
        self.removed: dict[int, Replica] = {}  # removed members awaiting destruction, by group
        self._contradicted: set[int] = set()  # spares `diverged` a visit to every replica
        self._settled_as: dict[int, tuple[object, ...]] = {}  # by group: `Replica.settle_inputs` at the last `_settle`
        config = environment.config
        self._election_ticks = election_ticks = election_ticks_of(config)
        self.liveness = Liveness(silent_ticks_max=election_ticks, tick_ms=config.tick_ms)
        self.hibernation = Hibernation(self.replicas, self.liveness, election_ticks=election_ticks)
        self.campaign_limiter = CampaignLimiter(self.replicas)
        self.rollback = RollbackGuard(environment, self.replicas, self.mark)
        self._batch_gate = BatchGate(environment, self.replicas, self.mark)
        self._lease_memory = LeaseMemory(environment, self.replicas)
        self._result_trim = ResultTrim(environment, self.replicas, self.mark)
        self.upkeep = Upkeep(environment, self.replicas, self.mark)
        self.commit_piggyback = CommitPiggyback()
        self.pacer = Pacer()
        self.read_rounds = ReadRounds(self.liveness)
        self.read_index = ReadIndexBatcher(environment, self.replicas, self.read_rounds, self.hibernation, self.mark)
        self.gets = self.read_index.gets
        self.applier = Applier(environment.clock)
        self.leadership_changed = False  # the shards led here, or their descriptors or terms; reset by the driver
        self.changed_routes: dict[int, None] = {}  # groups whose route may have changed; drained by the router
        self.peer_set = PeerSet(environment.node, linger_ms=2 * removal_linger_ms(config))

    def add(self, replica: Replica) -> None:
        assert replica.group not in self.replicas
        self.replicas[replica.group] = replica
        replica.raw.gate_batches(partial(self._batch_gate.admit, replica.group), free_bytes=FREE_BYTES)
        self.hibernation.awake[replica.group] = replica
        self.environment.work.upkeep_wanted[replica.group] = None
        self.mark(replica)

    def remove(self, group: int) -> Replica:
        self.dirty.pop(group, None)
        self.removed.pop(group, None)
        self.frozen.pop(group, None)
        self._settled_as.pop(group, None)
        self.hibernation.drop(group)
        self.read_rounds.drop(group)
        self.gets.shards.drop(group)
        self.pacer.drop(group)
        self.environment.work.held.pop(group, None)
        self.environment.work.behind.pop(group, None)
        self.leadership_changed = True
        self.changed_routes[group] = None
        self.peer_set.drop(group, self.environment.clock.boot_ms())
        replica = self.replicas.pop(group)
        replica.raw.withdraw_support()
        return replica

    def mark(self, replica: Replica) -> None:
        self.dirty[replica.group] = replica

    # -- input -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int, heard: Callable[[str], int]) -> list[tuple[str, PeerEvent]]:
        """Tick the awake groups and return the changes of the peers. For `heard`, see `Liveness.tick`."""
        expired = self.deadlines.sweep(now_ms)
        if expired:
            self.environment.metrics.proposals_expired += expired
            queues = ((group, one.proposals, one.raw.commit) for group, one in self.hibernation.awake.items())
            self.environment.slow.on_expired(expired, queues)
        hibernation = self.hibernation
        self._settle_stopped()
        changes = self.liveness.tick(heard)
        for node, event in changes:
            if event is not PeerEvent.OVERDUE:
                self.read_rounds.on_liveness()
                self._mark_all(hibernation.on_node(node, event))
        self._mark_all(hibernation.tick())
        self.campaign_limiter.tick()
        self.upkeep.tick(now_ms)
        self._result_trim.tick(now_ms)
        self._lease_memory.tick(now_ms)
        self._batch_gate.tick()
        self.gets.tick(now_ms)
        for replica in hibernation.awake.values():
            self._tick_one(replica, now_ms)
        return changes

    def excuse_delayed(self, delays: Callable[[str], int]) -> None:
        """Keep leaders in place while their heartbeats wait behind a large message. Call before `tick`."""
        for node in self.liveness.delayed(delays):
            for replica, other in self.hibernation.members_on(node, self.hibernation.awake):
                replica.raw.report_delayed(other)

    def _tick_one(self, replica: Replica, now_ms: int) -> None:
        raw = replica.raw
        waits = raw.campaigns_next and not self._may_campaign(replica)
        try:
            replica.tick(now_ms, defer_campaign=waits)
        except DamagedRecord as error:
            replica.mark_corrupt(error, in_log=True)
            self.mark(replica)
            return
        begins_sleep = replica.is_leader and self.hibernation.consider(replica)
        if begins_sleep or raw.has_ready() or replica.reads.waiting or replica.healing.healed:
            self.mark(replica)
        elif raw.asleep and not replica.needs_ticks:
            self.mark(replica)  # its last timer has ended, so it can leave the awake set

    def _may_campaign(self, replica: Replica) -> bool:
        """Whether a timed-out replica may campaign now. That is pointless without a quorum of live nodes.

        A healthier voter gets one more election timeout to win.
        """
        if not self.hibernation.sees_quorum(replica):
            return False
        if replica.raw.overdue_ticks < self._election_ticks and self._has_healthier_voter(replica):
            return False
        return self.campaign_limiter.may_begin(replica.group, goes_first=self._rank(replica, NO_REPLICA) == 0)

    def _has_healthier_voter(self, replica: Replica) -> bool:
        health = self.environment.health
        own = health.record.severity
        nodes = (replica.node_of.get(voter, "") for voter in replica.raw.voter_peers)
        return own > Severity.HEALTHY and any(node in health.peers and health.severity_of(node) < own for node in nodes)

    def _settle_stopped(self) -> None:
        """Handle replicas that stopped since the last tick, including outside an iteration, as during a read."""
        stopped, self.environment.work.stopped = self.environment.work.stopped, []
        for group in stopped:
            replica = self.replicas.get(group)
            if replica is not None and replica.failed:
                self.hibernation.on_stopped(replica)
                self.mark(replica)

    def _mark_all(self, replicas: Iterable[Replica]) -> None:
        for replica in replicas:
            self.mark(replica)

    def on_messages(self, node: str, messages: Iterable[GroupMessage]) -> None:
        for envelope in messages:
            message = envelope.message
            self.environment.metrics.raft_messages_received += 1
            replica = self.replicas.get(envelope.group)
            if envelope.group == ALL_GROUPS:
                self.read_index.on_shared(node, message)
            elif replica is None or replica.replica_id < message.to_id:
                self._on_stranger(node, envelope)
            elif replica.replica_id > message.to_id:
                self.removed_notices.append((node, envelope.group, message.to_id))
            elif replica.failed:
                # A leader of an older term could not rebuild it.
                if replica.corrupt and message.type in LEADER_MESSAGES and message.term >= replica.raw.term:
                    self.rebuildable.append(replica)
                if replica.witness:
                    replica.learn_sender(message.from_id, node)
                    self._step(replica, message)
            elif replica.installing:
                if message.type in LEADER_MESSAGES:
                    self.leaders[replica.group] = max(message.term, self.leaders.get(replica.group, 0))
            elif message.type in VOTE_REQUESTS and replica.knows_removed(message.from_id):
                # The sender missed its own removal, and would block the next owner of its range on that node.
                self.removed_notices.append((node, envelope.group, message.from_id))
            else:
                if message.from_id not in replica.node_of:  # saves a call for each message
                    replica.learn_sender(message.from_id, node)
                if message.support and message.type == MessageType.HEARTBEAT:
                    replica.raw.offer_support(self.read_index.shared.support_for(node))
                self._step(replica, message)

    def _on_stranger(self, node: str, envelope: GroupMessage) -> None:
        """Handle a message for a replica that was removed from this node or does not exist yet."""
        if self.tombstones.get(envelope.group, 0) >= envelope.message.to_id:
            self.removed_notices.append((node, envelope.group, envelope.message.to_id))
        elif (vitals := self.environment.health.peers.get(node)) is not None and Ailment.DIVERGED in vitals.ailments:
            return  # the shard may exist only in the history that the sender is about to give up
        elif len(self.strangers) < 1_000:
            self.strangers.append((node, envelope))

    def _step(self, replica: Replica, message: Message) -> None:
        try:
            replica.raw.step(message)
        except LogDiverged as evidence:
            self.on_contradicted(replica, evidence)
            return
        except StepRefused:
            return
        except LogLost as evidence:
            self.rollback.on_log_lost(replica, evidence)
            return
        except DamagedRecord as error:
            replica.mark_corrupt(error, in_log=True)
            return
        kind = message.type
        if kind is _APPEND or (kind is _APPEND_REPLY and self._batch_gate.is_crowded):  # the reply may make room
            self.dirty[replica.group] = replica
        elif kind is not _APPEND_REPLY and kind in READ_MESSAGES and not replica.starting:
            replica.reads.need_timers += kind is _READ_INDEX  # or the group would hibernate between a follower's reads
            self.read_index.take_now(replica)
        else:
            self._mark_if_due(replica)

    def _mark_if_due(self, replica: Replica) -> None:
        """Mark only if there is work. Under load, most messages and acks leave none."""
        if replica.raw.has_ready() or not self.hibernation.is_settled(replica):
            self.dirty[replica.group] = replica

    # -- nodes -----------------------------------------------------------------------------------------------------

    def peer_up(self, node: str, boot: str) -> list[tuple[int, int]]:
        """Handle a new connection. If the peer restarted, return (group, rank) for each group that it led."""
        event = self.liveness.on_up(node, boot)
        self.upkeep.on_peer_up(node)
        self.read_rounds.on_liveness()
        orphans = self._orphaned_by(node, self.replicas) if event is PeerEvent.REPLACED else []
        self._mark_all(self.hibernation.on_node(node, event))
        return orphans

    def peer_gone(self, node: str) -> list[tuple[int, int]]:
        """Handle a detected crash. Return (group, rank) for each group that may campaign early."""
        # A crash is reported repeatedly. The first report already woke the hibernating followers.
        first_report = self.liveness.on_gone(node)
        self.read_index.shared.on_gone(node)
        self.read_rounds.on_liveness()
        replicas = self.replicas if first_report else self.hibernation.awake
        orphans = self._orphaned_by(node, replicas)
        for replica, other in self.hibernation.members_on(node, replicas):
            replica.raw.report_unreachable(other)
            if self.hibernation.wake_without_quorum(replica):
                self.mark(replica)
        return orphans

    def peer_overdue(self, node: str) -> list[tuple[int, int]]:
        """Like `peer_gone`, but the node may still run. A campaign succeeds only if a majority misses it too."""
        return self._orphaned_by(node, self.replicas)

    def diverged(self) -> list[int]:
        """The groups whose replicas have diverged, including those that have stopped since."""
        self._contradicted = {
            group for group in self._contradicted if (one := self.replicas.get(group)) is not None and one.raw.diverged
        }
        return sorted(self._contradicted)

    def on_contradicted(self, replica: Replica, evidence: LogDiverged) -> None:
        replica.report_divergence(evidence)
        self._contradicted.add(replica.group)
        self.mark(replica)

    def founded(self) -> list[int]:
        """Newly bootstrapped groups whose first voter is local. It can campaign without waiting for a timeout."""
        return [
            replica.group
            for replica in self.hibernation.awake.values()
            if replica.raw.term == FOUNDING_TERM and min(replica.raw.conf_state.voters, default=0) == replica.replica_id
        ]

    def _orphaned_by(self, node: str, replicas: dict[int, Replica]) -> list[tuple[int, int]]:
        orphans = []
        for replica, other in self.hibernation.members_on(node, replicas):
            if replica.raw.leader_gone(other) or _awaits_first_leader(replica):
                orphans.append((replica.group, self._rank(replica, other)))
                self.mark(replica)
            elif not replica.raw.asleep and replica.group not in self.hibernation.awake:
                self.mark(replica)  # woken, but cannot campaign until its leader lease promise expires
        return orphans

    def _rank(self, replica: Replica, lost_id: int) -> int:
        """How many surviving voters campaign before this one. The order rotates with the group id, and puts this one
        last if another is healthier."""
        conf = replica.raw.conf_state
        own = replica.replica_id
        left = [
            voter
            for voter in sorted({*conf.voters, *conf.voters_outgoing})
            if voter == own or (voter != lost_id and self.liveness.is_alive(replica.node_of.get(voter, "")))
        ]
        if own not in left or self._has_healthier_voter(replica):
            return len(left)
        return (left.index(own) - replica.group) % len(left)

    def start_campaign(self, campaign: Campaign) -> bool:
        """Start a scheduled campaign if it is still needed. Return whether it started."""
        replica = self.replicas.get(campaign.group)
        if replica is None or replica.failed or replica.installing:
            return False
        raw = replica.raw
        if campaign.reason == Reason.FOUNDED:
            campaigns = raw.term == FOUNDING_TERM and raw.campaign()
        elif campaign.reason == Reason.AGAIN:
            campaigns = raw.role in (Role.CANDIDATE, Role.PRE_CANDIDATE) and raw.campaign()
        else:
            campaigns = raw.hasten() or (_awaits_first_leader(replica) and raw.campaign())
        if campaigns:
            self.campaign_limiter.on_begun(campaign.group)
        self.mark(replica)
        return campaigns

    @property
    def has_work(self) -> bool:
        """Whether another iteration is needed."""
        work = self.environment.work
        return bool(self.dirty or self._queued or work.behind or work.bulk_reading)

    # -- output ----------------------------------------------------------------------------------------------------

    def collect(self) -> Effects:
        """Take the Ready of every dirty replica."""
        now = self.environment.instant()
        effects = Effects(now.boot_ms)
        dirty, self.dirty = self.dirty, {}
        self.pacer.begin(now.perf, dirty, awake=len(self.hibernation.awake))
        for replica in dirty.values():
            if replica.healing.healed:
                self._persist_healed(effects, replica)
            if not replica.runs_raft or replica.starting:
                continue
            raw = replica.raw
            try:
                if replica.proposals.staged:
                    self.pacer.propose_or_hold(replica, now)
                ready = raw.ready() if raw.has_ready() else None
            except DamagedRecord as error:  # a corrupt log entry; no part of this Ready has been sent
                replica.mark_corrupt(error, in_log=True)
                continue
            if ready is not None:
                self._collect(effects, replica, ready)
        self._batch_gate.end_iteration()
        effects.touched = list(dirty.values())
        calls, self.hibernation.calls = self.hibernation.calls, []
        for replica, message in calls:
            add_to(effects.outbox, replica, message)
        effects.removed, self.removed_notices = self.removed_notices, []
        return effects

    def _collect(self, effects: Effects, replica: Replica, ready: Ready) -> None:
        for message in ready.messages:
            if message.type is _SNAPSHOT:
                effects.snapshots.append((replica, message))
            else:
                add_to(effects.outbox, replica, message)
        if ready.ack is not None:
            snapshot = ready.snapshot
            effects.writes.append(
                LogWrite(
                    group=replica.group,
                    reset=None if snapshot is None else (snapshot.index, snapshot.term),
                    entries=ready.entries,
                    hard_state=ready.hard_state,
                )
            )
            effects.persisted.append(Persisted(replica, ready.ack, ready.after_append))
        else:
            assert ready.hard_state is None
            assert not ready.entries
            assert not ready.after_append
        if ready.committed or ready.read_states or ready.role_changed or replica.reads.confirmed:
            effects.readys.append((replica, ready))

    def broadcast_commits(self) -> None:
        """Send the deferred commit indexes in the next iteration."""
        for replica in self.commit_piggyback.broadcast():
            if self.replicas.get(replica.group) is replica:
                self.mark(replica)

    def _persist_healed(self, effects: Effects, replica: Replica) -> None:
        replica.healing.on_mark_cleared()
        identity = msgspec.structs.replace(replica.log.identity, damaged_at=0)
        replica.log.identity = identity
        effects.writes.append(LogWrite(group=replica.group, identity=identity))

    def apply(self, effects: Effects) -> None:
        """Apply committed entries. Call after starting the effects, so that disk and peers work in parallel."""
        metrics = self.environment.metrics
        now_ms = effects.now_ms
        perf = self.environment.clock.perf
        began = perf()
        self.environment.slow.iteration_ms = now_ms
        committed = 0
        self.applier.begin_iteration(began)
        if self._queued or self.environment.work.behind:
            self._catch_up(effects)
        for replica, ready in effects.readys:
            if ready.committed:
                committed += len(ready.committed)
                if self.commit_piggyback.on_committed(replica, ready.committed):
                    self.mark(replica)
            self.applier.apply(replica, ready)
            if replica.has_work:
                self.mark(replica)
        for group in list(self.environment.work.held):
            self._resume_apply(effects, group)
        if committed:
            metrics.commits += committed
            metrics.apply_seconds.observe(perf() - began)
        if self._batch_gate.is_crowded:
            self._batch_gate.call_next()
        self._settle_all(effects.touched, now_ms)

    def run_step(self, replica: Replica, step: Callable[[Replica], None]) -> None:
        """Continue a replica's paused work between iterations."""
        environment = self.environment
        began = environment.clock.perf()
        environment.slow.iteration_ms = now_ms = environment.clock.boot_ms()
        self.applier.begin_iteration(began)
        waiting = len(replica.apply_queue.entries)
        step(replica)
        if len(replica.apply_queue.entries) < waiting:
            environment.metrics.apply_seconds.observe(environment.clock.perf() - began)
        if replica.has_work and self.replicas.get(replica.group) is replica:
            self.mark(replica)
        if self._batch_gate.is_crowded:
            self._batch_gate.call_next()
        self._settle_all([replica], now_ms)

    def _settle_all(self, replicas: list[Replica], now_ms: int) -> None:
        for replica in replicas:
            if replica.reads.waiting and wants_round(replica):
                self.read_rounds.want(replica)
            self._settle(replica, now_ms)

    def _catch_up(self, effects: Effects) -> None:
        """Resume the groups that an earlier iteration's bound left behind. Each keyspace gets an equal part of the
        bound, so admission control shrinks the queues only of one that asks for more."""
        behind, queue, applier = self.environment.work.behind, self._catching_up, self.applier
        for group in behind:
            if group not in self._queued:
                self._queued.add(group)
                queue.add(self.keyspace_of(group), group)
        behind.clear()
        while queue and applier.may_apply():
            group, left = queue.pop(), applier.left
            self._resume_apply(effects, group)
            if group in behind and not applier.may_apply():
                queue.add(self.keyspace_of(group), group)  # before the charge, which an idle keyspace is spared
            else:
                self._queued.remove(group)
            queue.charge(max(1, left - applier.left))

    def unapplied(self) -> dict[int, int]:
        """The commit index of each group that has yet to apply it."""
        commits = {group: replica.raw.commit for group, replica in self.hibernation.awake.items()}
        return {group: commits[group] for group in self.short_of(commits)}

    def short_of(self, indexes: Mapping[int, int]) -> list[int]:
        """The groups that are still applying their logs up to these indexes. A stopped replica never will."""
        replicas = [(self.replicas.get(group), index) for group, index in indexes.items()]
        return [
            one.group
            for one, index in replicas
            if one is not None and not one.failed and one.state is not None and one.state.applied_index < index
        ]

    def keyspace_of(self, group: int) -> int:
        replica = self.replicas.get(group)
        return 0 if replica is None or replica.state is None else replica.state.descriptor.keyspace

    def _resume_apply(self, effects: Effects, group: int) -> None:
        """Continue applying entries that were committed in an earlier iteration."""
        replica = self.replicas.get(group)
        if replica is None:
            return  # merged into another shard meanwhile
        self.applier.apply_committed(replica)
        effects.touched.append(replica)
        if replica.has_work:
            self.mark(replica)

    def _settle(self, replica: Replica, now_ms: int) -> None:
        if self.replicas.get(replica.group) is not replica:
            return
        inputs = replica.settle_inputs
        if inputs == self._settled_as.get(replica.group) and self.hibernation.is_settled(replica):
            return  # the common case under load
        self._settled_as[replica.group] = inputs
        self.peer_set.settle(replica.group, replica.state, now_ms)
        if replica.take_leader_change():
            self.leadership_changed = True
            self.upkeep.on_change(replica)
            self.gets.shards.update(replica)
        if replica.take_route_change():
            self.changed_routes[replica.group] = None
        if replica.removed:
            self.removed[replica.group] = replica
        if replica.is_frozen:
            self.frozen[replica.group] = replica
        else:
            self.frozen.pop(replica.group, None)
        if self.hibernation.settle(replica):
            self.mark(replica)

    def on_durable(self, persisted: list[Persisted]) -> Outbox:
        """Deliver the acks and return the messages that were waiting for the disk."""
        outbox: Outbox = {}
        now_ms = self.environment.clock.boot_ms()
        for part in persisted:
            replica = part.replica
            if self.replicas.get(replica.group) is not replica:
                continue  # destroyed meanwhile
            try:
                replica.raw.on_durable(part.ack)
                if replica.proposals.proposed:
                    replica.proposals.on_durable(part.ack.last_index, now_ms)
            except DamagedRecord as error:
                replica.mark_corrupt(error, in_log=True)
                continue
            for message in part.after:
                add_to(outbox, replica, message)
            if part.ack.snapshot_index:
                self.mark(replica)
            else:
                self._mark_if_due(replica)
        return outbox

    # -- status -----------------------------------------------------------------------------------------------------

    def unheard_peers(self) -> list[str]:
        """The nodes that share a group with this one, and are silent, gone or not connected yet."""
        return [node for node in self.peer_set.current if not self.liveness.is_alive(node)]

    def role_counts(self) -> dict[str, float]:
        counts: dict[str, float] = {role.name.lower(): 0 for role in Role}
        counts |= {"learner": 0, "failed": 0, "hibernating": 0}
        for replica in self.replicas.values():
            counts[replica.role_name] += 1
            counts["hibernating"] += replica.raw.asleep
        return counts


def election_ticks_of(config: NodeConfig) -> int:
    """The minimum election timeout, in ticks."""
    return max(4, config.election_ms // config.tick_ms)


def removal_linger_ms(config: NodeConfig) -> int:
    """How long a removed replica is kept. Until the members have persisted the new configuration's commit, one of them
    may restart in the joint configuration and need its vote."""
    return 2 * (config.flush_interval_ms + config.election_ms)


def _awaits_first_leader(replica: Replica) -> bool:
    """Whether this is a split child that has not heard from its first leader. Any crashed member may have been that
    leader, so the child campaigns for a later term, with PreVote."""
    raw = replica.raw
    unled = raw.role == Role.FOLLOWER and raw.leader_id == NO_REPLICA
    return unled and raw.term == CHILD_FIRST_TERM and raw.last_index == FOUNDING_INDEX
