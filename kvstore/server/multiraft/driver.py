"""The Ready loop: connects MultiRaftCore to timers, the log thread and the peer transport. Read core.py first.

Incoming events mark replicas dirty and schedule an iteration. The iteration sends messages, submits one log
transaction, and then applies committed entries while disk and peers work.

An event that leaves work for only one group runs the iteration as its last step, saving a turn of the event loop.

Invariant: at most one iteration is scheduled at a time, and it never runs inside another call into the core.
Invariant: ticks are at least tick_ms apart, however late the loop runs. Leader lease promises rely on ticks to measure
           real time.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Protocol

from kvstore.base.errors import NotLeader, Unavailable
from kvstore.base.health import Vitals
from kvstore.server.multiraft.campaigns import CAMPAIGNS_PER_STEP, STEP_MS, Campaign, CampaignScheduler, Reason
from kvstore.server.multiraft.commit_piggyback import PERIOD_SECONDS
from kvstore.server.multiraft.core import MultiRaftCore, Persisted, removal_linger_ms
from kvstore.server.multiraft.damage.repair import Repairs
from kvstore.server.multiraft.fail_stop import FailStopGuard
from kvstore.server.multiraft.flush import Flusher
from kvstore.server.multiraft.health.lag import LagMonitor
from kvstore.server.multiraft.health.monitor import HealthMonitor
from kvstore.server.multiraft.keyspace_purge import KeyspacePurge
from kvstore.server.multiraft.lifecycle import Lifecycle
from kvstore.server.multiraft.liveness import PeerEvent
from kvstore.server.multiraft.outbox import Outbox
from kvstore.server.multiraft.paused_work import PausedWork, Step
from kvstore.server.multiraft.reads.rounds import ASK_ALL_MS
from kvstore.server.multiraft.snapshots import Snapshots
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import Answer, ReplyTo, Request, answered
from kvstore.server.transport.protocol import GroupMessage, PeerTransport
from raft import Message, Role

logger = logging.getLogger(__name__)

TRANSFER_SECONDS_MAX = 3.0
TIMER_SECONDS_MIN = 0.001  # the resolution of the event loop's timers


class MultiRaftObserver(Protocol):
    """What MultiRaft reports to higher layers, at the end of an iteration: node/wiring."""

    def on_leader_change(self) -> None:
        """The shards led here have changed, or their descriptors or terms."""

    def on_routes_change(self) -> None:
        """`core.changed_routes` is not empty."""

    def on_frozen(self) -> None:
        """Called in every iteration while `core.frozen` is not empty."""

    def on_peers_change(self) -> None:
        """The peer set has gained a node."""

    def on_health_change(self) -> None:
        """The severity of the node's health record has changed."""


class MultiRaft:
    """Runs a MultiRaftCore on the current event loop. It is the node's PeerHandler."""

    def __init__(self, environment: Environment, *, on_fatal: Callable[[BaseException], None]) -> None:
        self.environment = environment
        self.core = MultiRaftCore(environment)
        self.lifecycle = Lifecycle(self.core, environment)
        self.flusher = Flusher(self.core, environment, self.lifecycle.merge_apply)
        self.snapshots = Snapshots(self.core, environment, self.lifecycle, self.flusher, self.schedule_iteration)
        self.purge = KeyspacePurge(self.lifecycle, self.snapshots)
        self.health = HealthMonitor(self.core, self.flusher, self._send_vitals, self._on_health_change)
        self.lag = LagMonitor(self.core.replicas, environment)
        self.repairs = Repairs(self.core, self.lifecycle, on_fatal)
        self.on_fatal = on_fatal
        self._observer: MultiRaftObserver | None = None
        self._campaigns = CampaignScheduler(environment.rng)
        self._campaign_handle: asyncio.TimerHandle | None = None
        self._commit_handle: asyncio.TimerHandle | None = None  # set while commit indexes are deferred
        self._pace_handle: asyncio.TimerHandle | None = None  # set while proposals are in flight
        self._paused = PausedWork(self.core, self._run_step)
        self._reads_scheduled = False
        self._repeat_handle: asyncio.TimerHandle | None = None  # set while ReadIndex rounds are in flight
        self._watchers: list[asyncio.Future[None]] = []  # woken after the next iteration
        self._loop = asyncio.get_running_loop()
        self._guard = FailStopGuard(self._loop, self._on_broken)
        self.after_iteration = self._guard.after
        self._iteration_scheduled = False
        self._tick_handle: asyncio.TimerHandle | None = None
        self._tick_due = 0.0
        self._repeat_due = 0.0
        self._closed = False
        self._transport: PeerTransport | None = None

    # -- start and stop ---------------------------------------------------------------------------------------------

    def attach(self, transport: PeerTransport) -> None:
        self._transport = transport
        self.snapshots.transport = transport

    def report_to(self, observer: MultiRaftObserver) -> None:
        self._observer = observer

    def start(self) -> None:
        """Load the stored replicas and start ticking."""
        self.lifecycle.load_all()
        self.purge.stop_replicas()
        self.repairs.on_start()
        self._schedule_tick()
        self.schedule_iteration()

    def campaign_if_alone(self) -> None:
        """A group whose only voter is here need not wait for an election timeout."""
        for replica in self.core.replicas.values():
            if replica.raw.conf_state.voters == (replica.replica_id,) and not replica.raw.conf_state.voters_outgoing:
                replica.raw.campaign()
                self.core.mark(replica)
        self.schedule_iteration()

    async def hand_over(self) -> None:
        """Transfer all leaderships away, and wait up to TRANSFER_SECONDS_MAX for the new leaders."""
        handed: list[Replica] = []
        for replica in list(self.core.replicas.values()):
            gone = [peer for peer, node in replica.node_of.items() if self.core.liveness.is_gone(node)]
            if replica.transfer_away(but=gone):
                handed.append(replica)
                self.core.mark(replica)
        self.schedule_iteration()
        with contextlib.suppress(TimeoutError, Unavailable):  # Unavailable: the node is already stopping
            async with asyncio.timeout(TRANSFER_SECONDS_MAX):
                await self.until(lambda: all(map(_is_taken, handed)))

    async def store_commits(self) -> None:
        """Before a stop: let the next start apply what this one has, even if it finds no leader."""
        for replica in self.core.replicas.values():
            if replica.state is not None and replica.state.dirty:
                replica.raw.store_commit()
                self.core.mark(replica)
        self._run_iteration()
        stored = asyncio.Event()
        self.environment.log_store.submit([], stored.set)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TRANSFER_SECONDS_MAX):
                await stored.wait()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition, checked after every iteration. Raises Unavailable if the node stops."""
        while not condition():
            if self._closed:
                raise Unavailable("the node is stopping")
            watcher: asyncio.Future[None] = self._loop.create_future()
            self._watchers.append(watcher)
            await watcher

    def halt(self) -> None:
        """Stop all activity immediately. To peers this looks like a crash."""
        self._closed = True
        self._wake_watchers()
        for handle in (
            self._tick_handle,
            self._campaign_handle,
            self._commit_handle,
            self._repeat_handle,
            self._pace_handle,
        ):
            if handle is not None:
                handle.cancel()

    async def close(self) -> None:
        """Halt and end all waiting requests. The caller closes the stores."""
        self.halt()
        self.core.gets.close()
        await self.snapshots.close()
        for replica in self.core.replicas.values():
            replica.stop("the node is stopping")

    def _on_broken(self, error: BaseException) -> None:
        self.halt()
        self.on_fatal(error)

    def _wake_watchers(self) -> None:
        watchers, self._watchers = self._watchers, []
        for watcher in watchers:
            if not watcher.done():
                watcher.set_result(None)

    # -- Ready loop -------------------------------------------------------------------------------------------------

    def schedule_iteration(self) -> None:
        if not self._iteration_scheduled and not self._closed:
            self._iteration_scheduled = True
            self._loop.call_soon(self._on_scheduled)

    def _on_scheduled(self) -> None:
        if self._iteration_scheduled:  # otherwise `begin_writes` has run it
            self._run_iteration()

    def _continue(self) -> None:
        """Do the work that an event has left: now if it is for one group, or else along with other events' work."""
        if len(self.core.dirty) == 1 and not self._iteration_scheduled:
            self._run_iteration()
        elif self.core.has_work:
            self.schedule_iteration()

    def mark(self, replica: Replica) -> None:
        """Schedule an iteration that includes this replica."""
        self.core.mark(replica)
        self.schedule_iteration()

    def begin_writes(self) -> None:
        """Propose a lone caller's staged write now. Under load, the scheduled iteration collects more writes first."""
        if self.core.pacer.is_lone and len(self.core.dirty) == 1 and not self._guard.inside:
            self._run_iteration()

    def mark_reading(self, replica: Replica) -> None:
        """Note that the replica has queued reads. `begin_reads` starts their round."""
        self.core.read_rounds.want(replica)

    def begin_reads(self) -> None:
        """Start the due ReadIndex rounds now."""
        if (self.core.gets.due or self.core.read_rounds.due) and not self._closed:
            with self._guard:
                self._advance_reads()

    def begin_reads_soon(self) -> None:
        """Start the due rounds in the next event loop iteration, so that more reads can share them."""
        if not self._reads_scheduled and not self._closed:
            self._reads_scheduled = True
            self._loop.call_soon(self._on_reads)

    def track(self, request: Request) -> None:
        """Enforce the request's deadline."""
        self.core.deadlines.add(request)

    async def answer_of(self, replica: Replica, stage: Callable[[ReplyTo], Request | None]) -> Answer:
        """Stage a request at the replica and wait for its answer."""

        def ask(reply: ReplyTo) -> None:
            request = stage(reply)
            if request is not None:
                self.track(request)
                self.mark(replica)

        return await answered(ask)

    def _run_iteration(self) -> None:
        self._iteration_scheduled = False
        if self._closed:
            return
        with self._guard:
            self._iterate()

    def _iterate(self) -> None:
        effects = self.core.collect()
        if effects.outbox:
            self._send(effects.outbox)
        if effects.writes:
            persisted = effects.persisted
            self.environment.log_store.submit(effects.writes, lambda: self._on_durable(persisted))
        for node, group, replica_id in effects.removed:
            assert self._transport is not None
            self._transport.send_removed(node, group, replica_id)
        self.core.apply(effects)
        if self.core.commit_piggyback and self._commit_handle is None:
            self._commit_handle = self._loop.call_later(PERIOD_SECONDS, self._broadcast_commits)
        if self._pace_handle is None:
            self._arm_pace_timer()
        self._after_apply(effects.snapshots)

    def _run_step(self, replica: Replica, step: Step) -> None:
        if self._closed:
            return
        with self._guard:
            self.core.run_step(replica, step)
            self._after_apply(())
            if self.environment.work.held:  # the source of a merge may have caught up
                self.schedule_iteration()

    def _after_apply(self, snapshots: Sequence[tuple[Replica, Message]]) -> None:
        if self.core.applier.pending_children:
            self._create_children()
        self._paused.schedule()
        for replica, message in snapshots:
            self.snapshots.send(replica, message)
        if self.core.strangers:
            self._admit_strangers()
        if self.core.rebuildable:
            self._rebuild_corrupt()
        if self.core.leaders:
            leaders, self.core.leaders = self.core.leaders, {}
            for group, term in leaders.items():
                self.snapshots.on_leader(group, term)
        if (observer := self._observer) is not None:
            core = self.core
            if core.leadership_changed:
                core.leadership_changed = False
                observer.on_leader_change()
            if core.changed_routes:
                observer.on_routes_change()
            if core.frozen:
                observer.on_frozen()
            if core.peer_set.grew:
                observer.on_peers_change()
        self._advance_reads()
        if self._watchers:
            self._wake_watchers()

    def _arm_pace_timer(self) -> None:
        """One timer serves all proposals. It is not cancelled when they commit, which would cost more."""
        due = self.core.pacer.next_due
        if due is not None and not self._closed:
            delay = max(due - self.environment.clock.perf(), TIMER_SECONDS_MIN)
            self._pace_handle = self._loop.call_later(delay, self._on_pace_timer)

    def _on_pace_timer(self) -> None:
        self._pace_handle = None
        due = self.core.pacer.next_due
        if due is not None and due <= self.environment.clock.perf():
            self.schedule_iteration()
        else:
            self._arm_pace_timer()

    def _on_reads(self) -> None:
        self._reads_scheduled = False
        self.begin_reads()

    def _advance_reads(self) -> None:
        self._send_reads()
        if self.core.has_work:
            self.schedule_iteration()

    def _send_reads(self) -> None:
        """Start the due rounds and send the ReadIndex messages."""
        core = self.core
        if core.read_rounds.due:
            core.read_index.begin()
            self._arm_repeat()
        if core.gets.due:
            core.gets.advance(core.read_index.outbox)
            if core.gets.due:
                self.schedule_iteration()
        if core.read_index.outbox:
            outbox, core.read_index.outbox = core.read_index.outbox, {}
            self._send(outbox)

    def _arm_repeat(self) -> None:
        """Keep at most one timer. Otherwise timers would multiply on a leader that has lost its quorum."""
        if self._repeat_handle is not None or not self.core.read_rounds.any_in_flight:
            return
        self._repeat_due = self._loop.time() + self.core.read_rounds.answer_time.late_ms / 1_000
        self._repeat_handle = self._loop.call_at(self._repeat_due, self._repeat_reads)

    def _repeat_reads(self) -> None:
        self._repeat_handle = None
        if self._closed:
            return
        # If this timer fired late, the replies may have arrived and not been read yet.
        if self._loop.time() - self._repeat_due < ASK_ALL_MS / 1_000:
            with self._guard:
                self.core.read_index.repeat()
                self._advance_reads()
        self._arm_repeat()

    def _broadcast_commits(self) -> None:
        self._commit_handle = None
        if self._closed:
            return
        with self._guard:
            self.core.broadcast_commits()
        self.schedule_iteration()

    def _create_children(self) -> None:
        """Create the child replicas of the splits applied in this iteration."""
        applier = self.core.applier
        children, applier.pending_children = applier.pending_children, []
        for pending in children:
            try:
                child = self.lifecycle.split_apply.create_child(pending, self.mark)
            except AssertionError as error:  # would recur at every restart, so stop only the parent
                logger.exception("group %d: failed to create the child replica of a split", pending.parent.group)
                pending.parent.fail(f"split at {pending.index}: {error!r}")
                continue
            if child is not None and child.raw.role == Role.CANDIDATE:
                self._campaigns.on_undecided(Campaign(child.group, Reason.EVIDENCE), now=self._loop.time())
        self._arm_campaign_timer(0.0)

    def _on_durable(self, persisted: list[Persisted]) -> None:
        if self._closed:
            return
        with self._guard:
            self._send(self.core.on_durable(persisted))
        if self._watchers or self.environment.work.held or self.core.frozen:  # these may wait for the disk
            self.schedule_iteration()
        self._continue()

    def _send(self, outbox: Outbox) -> None:
        transport = self._transport
        if transport is None:
            return
        metrics = self.environment.metrics
        for node, messages in outbox.items():
            if transport.send(node, messages, at_once=True):
                metrics.raft_messages_sent += len(messages)
            else:
                metrics.raft_messages_dropped += len(messages)

    def _send_vitals(self, node: str, vitals: Vitals) -> None:
        if self._transport is not None:
            self._transport.send_vitals(node, vitals)

    def _on_health_change(self) -> None:
        if self._observer is not None:
            self._observer.on_health_change()

    def _admit_strangers(self) -> None:
        strangers, self.core.strangers = self.core.strangers, []
        for node, envelope in strangers:
            if self.lifecycle.split_apply.on_stranger(node, envelope):
                self.lifecycle.admit(envelope.group, envelope.message.to_id)

    def _destroy_removed(self, now_ms: int) -> None:
        """Destroy removed replicas after `removal_linger_ms`, unless they are still in use."""
        linger_ms = removal_linger_ms(self.environment.config)
        expired = [
            replica
            for replica in self.core.removed.values()
            if replica.removed
            and not (replica.is_leader or replica.installing)
            and now_ms - replica.removed_at_ms >= linger_ms
        ]
        for replica in expired:
            if self.lifecycle.must_keep(replica.group):
                continue
            shard = replica.state.descriptor if replica.state is not None else None
            if shard is None or not self.lifecycle.is_flushed_first([replica], shard.start, shard.end):
                self.lifecycle.destroy(replica)

    def _rebuild_corrupt(self) -> None:
        rebuildable, self.core.rebuildable = self.core.rebuildable, []
        for replica in rebuildable:
            self.repairs.rebuild(replica)

    # -- time ------------------------------------------------------------------------------------------------------

    def _schedule_tick(self) -> None:
        delay = self.environment.config.tick_ms / 1_000
        self._tick_due = self.environment.clock.perf() + delay
        self._tick_handle = self._loop.call_later(delay, self._tick)

    def _tick(self) -> None:
        if self._closed:
            return
        self.environment.metrics.loop_stall_seconds.observe(max(0.0, self.environment.clock.perf() - self._tick_due))
        now_ms = self.environment.clock.boot_ms()
        heard = self._transport.heard if self._transport is not None else _nothing_heard
        with self._guard:
            if self._transport is not None:
                self.core.excuse_delayed(self._transport.delays)
            changes = self.core.tick(now_ms, heard)
            self.health.tick(now_ms)
            self.flusher.tick(now_ms)
            self.repairs.tick(now_ms)
            self.purge.tick(now_ms)
            self._destroy_removed(now_ms)
            if not self.flusher.in_flight:
                self.lifecycle.split_apply.delete_unwanted()
        for node, event in changes:
            if event is PeerEvent.SILENT:
                logger.info("peer %s has been silent for an election timeout", self.environment.name_of(node))
            elif event is PeerEvent.OVERDUE:
                with self._guard:
                    orphans = self.core.peer_overdue(node)
                self._schedule_campaigns(orphans, node, "has stopped answering")
        self._schedule_tick()  # relative to now: missed ticks are skipped
        self.schedule_iteration()

    # -- the network (PeerHandler) ---------------------------------------------------------------------------------

    def on_messages(self, node: str, messages: list[GroupMessage]) -> None:
        if self._closed:
            return
        core = self.core
        with self._guard:
            core.on_messages(node, messages)
            self._send_reads()
        if core.strangers or core.removed_notices or core.rebuildable or core.leaders:
            self.schedule_iteration()
        self._continue()

    def on_removed(self, node: str, group: int, replica_id: int) -> None:
        """Handle a REMOVED notice. Either the local replica missed its own removal, or the peer has destroyed the
        replica that a message was sent to. Raft's safety does not depend on these notices."""
        replica = self.core.replicas.get(group)
        if self._closed or replica is None or replica.replica_id != replica_id:
            logger.info("group %d: replica %d was removed from node %s", group, replica_id, node)
            if replica is not None:
                replica.on_peer_gone()
        elif not replica.removed:
            logger.info(
                "group %d: %s reports that replica %d was removed", group, self.environment.name_of(node), replica_id
            )
            replica.on_removed()
            self.mark(replica)

    def on_vitals(self, node: str, vitals: Vitals) -> None:
        if not self._closed:
            self.health.on_vitals(node, vitals)

    def on_peer_up(self, node: str, boot: str, wall_ms: int) -> None:
        logger.info("connected with %s", self.environment.name_of(node))
        self.environment.cluster_time.on_peer_clock(node, wall_ms)
        if self._closed:
            return
        with self._guard:
            orphans = self.core.peer_up(node, boot)
            founded = self.core.founded()
        self._campaigns.on_founded(founded, now=self._loop.time())
        self._schedule_campaigns(orphans, node)

    def on_peer_gone(self, node: str) -> None:
        if self._closed:
            return
        with self._guard:
            orphans = self.core.peer_gone(node)
        self._schedule_campaigns(orphans, node)

    def _schedule_campaigns(self, orphans: list[tuple[int, int]], node: str, why: str = "exited or restarted") -> None:
        if orphans:
            logger.info("peer %s %s; %d groups need a new leader", self.environment.name_of(node), why, len(orphans))
            self._campaigns.on_peer_crash(orphans, now=self._loop.time())
        self._arm_campaign_timer(0.0)
        self.schedule_iteration()

    def _arm_campaign_timer(self, seconds_min: float) -> None:
        due = self._campaigns.next_due
        if self._campaign_handle is not None:
            self._campaign_handle.cancel()
            self._campaign_handle = None
        if due is not None:
            self._campaign_handle = self._loop.call_at(
                max(due, self._loop.time() + seconds_min), self._start_due_campaigns
            )

    def _start_due_campaigns(self) -> None:
        """Start up to CAMPAIGNS_PER_STEP campaigns."""
        if self._closed:
            return
        now = self._loop.time()
        begun = 0
        with self._guard:
            while begun < CAMPAIGNS_PER_STEP and self.core.campaign_limiter.has_room:
                campaign = self._campaigns.pop_due(now)
                if campaign is None:
                    break
                if self.core.start_campaign(campaign):
                    begun += 1
                    self._campaigns.on_undecided(campaign, now=now)
        self._arm_campaign_timer(STEP_MS / 1_000)
        self.schedule_iteration()

    async def on_snapshot(self, node: str, header: bytes, chunks: AsyncIterator[tuple[int, bytes]]) -> None:
        await self.snapshots.receive(node, header, chunks)

    def snapshot_resume_at(self, node: str, header: bytes) -> int:
        return self.snapshots.resume_at(header)

    # -- status -----------------------------------------------------------------------------------------------------

    def leads(self, group: int) -> bool:
        replica = self.core.replicas.get(group)
        return replica is not None and replica.is_leader

    def led(self, group: int) -> Replica:
        """Return the group's local replica if it leads and has state. Raises NotLeader."""
        replica = self.core.replicas.get(group)
        if replica is None or not replica.is_leader or replica.state is None:
            raise NotLeader(f"this node does not lead shard {group}")
        return replica


def _nothing_heard(_node: str) -> int:
    return 0


def _is_taken(handed: Replica) -> bool:
    """Whether a leadership transfer has completed or was aborted. Stepping down is not enough, because the successor
    may still need this replica's vote."""
    if handed.raw.role == Role.LEADER and handed.runs_raft:
        return not handed.raw.status().transfer_target
    return bool(not handed.runs_raft or handed.removed or handed.raw.leader_id)
