"""RawNode, the driver's interface. The package docstring defines the contract.

Invariant: a call that raises RaftError changes nothing.
Invariant: acks return in Ready order. A Ready has an ack if it has state to persist, or messages that wait for an
           earlier Ready's writes.

Thesis: 3.8, 10.2.1.
"""

from collections import deque
from collections.abc import Collection, Sequence
from random import Random

from raft import election, follower, hibernation, leader
from raft.config import Config
from raft.core import Core
from raft.errors import NotLeader, TransferInProgress, UncommittedLimit
from raft.gate import Admit, BatchGate
from raft.leader import leading
from raft.progress import ProgressState
from raft.status import PeerStatus, Status
from raft.step import step
from raft.storage import LogReader
from raft.support import Support
from raft.types import (
    NO_REPLICA,
    AppendAck,
    ConfChange,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    ReadState,
    Ready,
    Role,
    SnapshotMeta,
)

_NORMAL = EntryKind.NORMAL


class RawNode:
    __slots__ = ("_commit_due", "_core", "_handed_state", "_outstanding", "_ready_number", "_reported")

    def __init__(
        self,
        config: Config,
        log: LogReader,
        rng: Random,
        *,
        applied: int = 0,
        now_ms: int = 0,
        campaign_barred: bool = False,
        newborn: bool = False,
    ) -> None:
        """`applied` is the state machine's applied index; the log's ConfState must be the one at that index.

        `campaign_barred`: the replica has lost log records. It neither votes nor campaigns until `unbar`.
        `newborn`: the replica has never run before, so it cannot have forgotten a lease promise.
        """
        core = Core(config, log, rng, applied=applied, now_ms=now_ms, barred=campaign_barred, newborn=newborn)
        self._core = core
        self._ready_number = 0
        self._outstanding: deque[int] = deque()  # numbers of the Readys whose acks are awaited
        self._handed_state = (core.term, core.vote, core.log.commit)  # last handed out for persistence
        self._commit_due = False  # persist the commit index regardless of the allowed lag
        self._reported = (core.role, core.term, core.leader_id)  # as of the last Ready

    # -- input

    def tick(self, now_ms: int, *, may_campaign: bool = True) -> None:
        """Advance the timers. Call at most once per tick_ms of real time.

        `now_ms` must be monotonic (CLOCK_BOOTTIME). `may_campaign=False` only postpones a due campaign.
        """
        core = self._core
        assert now_ms >= core.now_ms, "the clock moved backwards"
        core.now_ms = now_ms
        if core.asleep:
            return
        if core.leading is not None:
            leader.tick_leader(core)
        else:
            election.tick_election(core, may_campaign=may_campaign)

    def step(self, message: Message) -> None:
        """Process a message from another replica. Raises StepRefused, LogDiverged, LogLost."""
        step(self._core, message)

    def propose(self, data: bytes) -> tuple[int, int]:
        """(term, index) of the new entry. Raises NotLeader, TransferInProgress, UncommittedLimit."""
        return self.propose_many((data,))

    def propose_many(self, payloads: Sequence[bytes]) -> tuple[int, int]:
        """Propose one entry per payload, all or none. Returns (term, first index); raises like `propose`."""
        assert payloads
        core = self._core
        lead = core.leading
        if lead is None:
            raise NotLeader(core.leader_id)
        if lead.transfer_target != NO_REPLICA:
            raise TransferInProgress("a leadership transfer is in progress")
        size = sum(map(len, payloads))
        # Accept an oversized entry when it is alone, or it could never be proposed.
        if lead.uncommitted_bytes > 0 and lead.uncommitted_bytes + size > core.config.uncommitted_bytes_max:
            raise UncommittedLimit(f"too many uncommitted proposals: {lead.uncommitted_bytes} bytes")
        hibernation.wake(core)
        first = core.append_own(payloads, _NORMAL)
        lead.add_uncommitted(last_index=first + len(payloads) - 1, size=size)
        if lead.deferral is not None:
            lead.deferral.on_proposed(size)
        return core.term, first

    def propose_conf_change(self, change: ConfChange) -> tuple[int, int]:
        """(term, index). Raises NotLeader, TransferInProgress, ConfChangeRefused."""
        core = self._core
        lead = core.leading
        if lead is None:
            raise NotLeader(core.leader_id)
        if lead.transfer_target != NO_REPLICA:
            raise TransferInProgress("a leadership transfer is in progress")
        index = leader.propose_change(core, change)
        hibernation.wake(core)
        return core.term, index

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Apply a committed change and return the new membership. Call before `applied_to` for its entry.

        To reject a change, skip this call. Raises ConfChangeRefused if the change is invalid, which never happens for
        one proposed through this package.
        """
        core = self._core
        if core.leading is not None:
            leader.adopt_change(core, change)
        else:
            core.adopt_change(change)
        return core.tracker.conf

    def read_index(self, context: bytes) -> None:
        """Request a ReadState with `context`. Raises NotLeader if no leader is known.

        A lost message or leader change can leave the request unanswered. Use a new context for each attempt.
        """
        core = self._core
        if core.leading is not None:
            hibernation.wake(core)
            leader.add_read(core, context, core.id)
        elif core.leader_id == NO_REPLICA:
            raise NotLeader(NO_REPLICA)
        else:
            hibernation.wake(core)
            message = Message(MessageType.READ_INDEX, to_id=core.leader_id, context=context)
            # This read decides when recovery ends, so the leader must learn of the loss before responding.
            follower.say_lost(core, message)
            message.support = int(not core.barred and core.durable_term == core.term)
            core.send(message)

    def start_round(self, among: Collection[int]) -> bool:
        """Start a round for the waiting reads without waiting for a Ready; then call `take_messages`.

        `among` lists the voters to ask, which must form a quorum with this replica. Returns False if the round is left
        to the next Ready.
        """
        core = self._core
        if not leader.may_start_round(core):
            return False
        leader.start_round(core, among)
        return True

    def repeat_round(self) -> bool:
        """Retry unconfirmed rounds with all voters; then call `take_messages`. Returns False if there are none."""
        return leader.repeat_round(self._core)

    def offer_support(self, support: Support) -> None:
        """Provide this node's Support for the sender's node, just before stepping a heartbeat that requests it."""
        self._core.offered = support

    def withdraw_support(self) -> None:
        """Revoke support when the replica stops, since it can no longer report leaving its term."""
        self._core.withdraw_support()

    def shared_read_index(self, peers: Collection[int]) -> int | None:
        """Return a read index for reads that have already arrived, or None if `read_index` is needed.

        The peers must form a quorum with this replica. The index is confirmed once `has_support` holds for each of
        them, with the current term and an epoch that its node reported *after* this call.
        """
        return leader.shared_read_index(self._core, peers)

    def has_support(self, peer_id: int, epoch: int, *, term: int) -> bool:
        """Whether this replica leads in that term and, while its node is in that epoch, the peer is in no later one."""
        return leader.has_support(self._core, peer_id, epoch, term)

    def take_messages(self) -> list[Message]:
        """Take the messages that can be sent immediately, ahead of the next Ready."""
        core = self._core
        messages, core.messages = core.messages, []
        return messages

    def take_read_states(self) -> list[ReadState]:
        """Take `read_states` ahead of the next Ready."""
        core = self._core
        states, core.read_states = core.read_states, []
        return states

    def lease_valid(self, now_ms: int) -> bool:
        """Whether the lease rules out another leader up to now.

        Check before *and* after reading the value, each time with a fresh `now_ms`. See the package docstring.
        """
        return leader.lease_valid(self._core, now_ms)

    def set_lease_reads(self, enabled: bool) -> None:
        """Switch the read mode.

        After disabling leases, wait an election timeout before persisting the setting: a voter that restarts in index
        mode does not honour earlier promises.
        """
        assert self._core.config.check_quorum or not enabled
        self._core.lease_reads = enabled

    def gate_batches(self, admit: Admit, *, free_bytes: int) -> None:
        """Ask `admit` during `ready` before more than `free_bytes` are in flight to a peer, or wait to be applied.

        After a refusal that destination gets no entries until the driver calls `release_batches`.
        """
        self._core.gate = BatchGate(admit, free_bytes)

    def release_batches(self, to_id: int) -> None:
        core = self._core
        core.gate.release(to_id)
        if core.leading is not None and to_id != NO_REPLICA:
            core.leading.send_due = True

    def pending_bytes(self, to_id: int) -> int:
        """The payload in flight to a peer or, for NO_REPLICA, handed out and not yet applied."""
        core = self._core
        if to_id == NO_REPLICA:
            return core.log.applying_bytes
        progress = None if core.leading is None else core.tracker.progress.get(to_id)
        return 0 if progress is None else progress.inflights.bytes

    def transfer_leader(self, to_id: int, *, timeouts: int = 1) -> None:
        """Transfer leadership. Raises NotLeader, or StepRefused if `to_id` is not a voter.

        Proposals are refused meanwhile. The attempt ends after an election timeout, or after up to `timeouts` of them
        while the target responds and still lacks entries.
        """
        core = self._core
        if core.leading is None:
            raise NotLeader(core.leader_id)
        leader.start_transfer(core, to_id, timeouts)
        hibernation.wake(core)

    def campaign(self) -> bool:
        """Campaign now, with PreVote if enabled. Returns False if not allowed (non-voter, barred, promise, ...)."""
        core = self._core
        return election.maybe_campaign(core, pre_vote=core.config.pre_vote)

    def campaign_without_prevote(self) -> bool:
        """Campaign directly, for a new group that needs no pre-vote (a split child)."""
        return election.maybe_campaign(self._core, pre_vote=False)

    def inherit(self) -> None:
        """Lead a new group's first term without an election. The group's creator, such as a committed entry of another
        group, appoints this replica through the vote in its initial hard state.

        The caller guarantees that no other replica is appointed or campaigns in this term (all start in it and campaign
        for later ones), and calls this once, in the process that wrote the hard state. The term then has one leader, as
        if all had voted for it with empty logs.
        """
        election.inherit(self._core)

    def leader_gone(self, leader_id: int) -> bool:
        """Report that this leader's process has died.

        If this returns True, call `hasten` after a short random delay. During a lease promise, the report takes effect
        automatically when the promise expires.
        """
        return follower.on_leader_gone(self._core, leader_id)

    def hasten(self) -> bool:
        """Campaign early if the `leader_gone` report still holds."""
        core = self._core
        if core.role != Role.FOLLOWER or not follower.may_hasten(core):
            return False
        return election.maybe_campaign(core, pre_vote=core.config.pre_vote)

    def forget_leader(self) -> None:
        """Stop rejecting candidates in favour of the current leader. Does not affect a leader or a promise."""
        core = self._core
        if core.leading is None:
            core.leader_id = NO_REPLICA

    def bar(self) -> None:
        """The storage may have lost entries or votes: step down, and neither vote nor campaign until `unbar`."""
        core = self._core
        core.lost, core.loss_stored = core.new_loss_nonce(), False
        if core.role != Role.FOLLOWER:
            core.become_follower(core.term, NO_REPLICA)
        self.wake()

    def report_loss(self) -> None:
        """The bar is durable. From now on messages ask the leader to discard this replica's old acknowledgements."""
        self._core.loss_stored = True

    def unbar(self) -> None:
        """Resume voting and campaigning after the log has recovered."""
        core = self._core
        if core.barred and core.vote == NO_REPLICA:
            core.vote = core.id  # it may have forgotten a vote in this term, and must not cast a second one
        core.lost = 0

    def report_unreachable(self, replica_id: int) -> None:
        """A message to this peer could not be sent."""
        core = self._core
        progress = core.tracker.progress.get(replica_id)
        if core.leading is not None and progress is not None:
            leader.on_unreachable(core, progress)

    def report_snapshot(self, replica_id: int, ok: bool) -> None:
        """Report the outcome of a snapshot transfer. Replication to the peer is paused until then."""
        core = self._core
        progress = core.tracker.progress.get(replica_id)
        if core.leading is not None and progress is not None:
            leader.on_snapshot_report(core, progress, ok=ok)

    def sleep(self, absent: Collection[int] = ()) -> bool:
        """Leader: start hibernating, ignoring members known to be dead. Returns False if not possible now."""
        return hibernation.start_sleep(self._core, absent)

    def wake(self) -> None:
        """Wake this replica and its leader, which may be the only one asleep."""
        hibernation.wake(self._core)
        hibernation.call_leader(self._core)

    def leader_silent(self, leader_id: int) -> bool:
        """Report that this leader's node was silent for an election timeout.

        Returns True if that woke the replica. An awake replica relies on its own timer.
        """
        return hibernation.on_leader_silent(self._core, leader_id)

    def report_delayed(self, peer_id: int) -> None:
        """Report that the peer's node is alive, but that messages to or from it wait behind a large one.

        This only postpones a campaign, or a leader's stepping down. It confirms no read and extends no lease.
        """
        core = self._core
        if core.asleep:
            return
        if core.leading is not None:
            if (progress := core.tracker.progress.get(peer_id)) is not None:
                progress.recent_active = True
        elif core.leader_id == peer_id and core.gone_leader_id == NO_REPLICA:
            core.election_elapsed = 0

    def calls_to_wake(self) -> list[Message]:
        """Messages to send periodically for a permanently stopped replica whose node keeps running.

        Without them, sleeping followers would wait for a stopped leader, and a sleeping leader would never learn that a
        follower needs recovery. They have no effect after a leader change.
        """
        core = self._core
        if core.leading is None:
            asked = [core.leader_id] if core.leader_id != NO_REPLICA else []
            return [Message(MessageType.WAKE, to_id=peer_id, from_id=core.id, term=core.term) for peer_id in asked]
        return [
            Message(MessageType.WAKE, to_id=peer_id, from_id=core.id, term=core.term)
            for peer_id, _ in core.tracker.peers
        ]

    # -- output

    def has_ready(self) -> bool:
        # Hot path, run for every touched group and usually false: avoid unnecessary calls.
        core = self._core
        if core.messages or core.after_append or core.read_states:
            return True
        lead = core.leading
        if lead is not None and (lead.send_due or lead.beat_due or (lead.read_only.waiting and self._read_due())):
            return True
        log = core.log
        committed = log.applying < log.commit and NO_REPLICA not in core.gate.held
        if committed and log.can_take_committed(core.config.committed_bytes_max):
            return True
        role, term, leader_id = self._reported
        if core.term != term or core.role is not role or core.leader_id != leader_id:
            return True
        if self._commit_due and log.commit > self._handed_state[2]:
            return True
        unstable = log.unstable
        if unstable.handed_index < log.last_index or (unstable.snapshot is not None and unstable.has_fresh):
            return True
        return core.vote != self._handed_state[1] or term != self._handed_state[0]

    def _read_due(self) -> bool:
        core = self._core
        return core.has_term_commit and leading(core).read_only.can_start

    def ready(self) -> Ready:
        """Take all pending work. Several Readys may be outstanding."""
        core = self._core
        log = core.log
        lead, unstable = core.leading, log.unstable
        if lead is not None and (lead.send_due or lead.beat_due or lead.read_only.waiting):
            leader.flush(core)
        snapshot = None if unstable.snapshot is None else unstable.take_snapshot()
        entries = unstable.take_entries() if unstable.handed_index < log.last_index else []
        hard_state = self._take_hard_state(entries, snapshot)
        messages, after_append = core.messages, core.after_append
        core.messages, core.after_append = [], []
        ack = None
        if hard_state is not None or entries or snapshot is not None or (after_append and self._outstanding):
            ack = self._new_ack(snapshot)
        elif after_append:
            messages += after_append  # the state they depend on is already durable
            after_append = []
        read_states, core.read_states = core.read_states, []
        standing = (core.role, core.term, core.leader_id)
        role_changed = standing != self._reported
        self._reported = standing
        is_due = log.applying < log.commit and NO_REPLICA not in core.gate.held
        committed = log.take_committed(core.config.committed_bytes_max, core.gate) if is_due else []
        return Ready(messages, after_append, hard_state, entries, snapshot, committed, read_states, ack, role_changed)

    def _take_hard_state(self, entries: list[Entry], snapshot: SnapshotMeta | None) -> HardState | None:
        """Return the hard state to persist, always when the term or vote changed.

        The commit index can be relearned, so it is only written with other state and may lag. It must be durable no
        later than entries that depend on it (a second membership change).
        """
        core = self._core
        term, vote, commit = self._handed_state
        if core.term == term and core.vote == vote and snapshot is None and not self._commit_due:
            if not entries:
                return None
            if core.log.commit - commit <= core.config.commit_lag_max and not any([entry.kind for entry in entries]):
                return None
        self._commit_due = False
        state = (core.term, core.vote, core.log.commit)
        if state == self._handed_state:
            return None
        self._handed_state = state
        return HardState(*state)

    def _new_ack(self, snapshot: SnapshotMeta | None) -> AppendAck:
        """Create an ack that covers all outstanding writes, since they complete in order.

        If an ack is dropped after a term change, the next one therefore replaces it.
        """
        core = self._core
        self._ready_number += 1
        self._outstanding.append(self._ready_number)
        last_index, last_term = core.log.unstable.handed_position()
        return AppendAck(
            self._ready_number, core.term, last_index, last_term, 0 if snapshot is None else snapshot.index
        )

    def on_durable(self, ack: AppendAck) -> None:
        """Report that a Ready's writes are durable. Call in Ready order."""
        core = self._core
        assert self._outstanding
        assert self._outstanding[0] == ack.number, "acks out of order"
        self._outstanding.popleft()
        if ack.term > core.durable_term:
            core.durable_term = ack.term
        if ack.snapshot_index:
            meta = core.log.stable_snapshot_to(ack.snapshot_index)
            if meta is not None:
                follower.on_snapshot_installed(core, meta)
        if ack.term != core.term:
            # The entries may have been replaced by identical-looking ones (ABA). A later Ready persists the new term,
            # and its ack covers the whole tail.
            return
        if ack.last_index:
            core.log.unstable.stable_to(index=ack.last_index, term=ack.last_term)
        if core.leading is not None:
            leader.on_own_durable(core)
        elif core.role is Role.CANDIDATE:
            election.on_own_vote_durable(core)

    def applied_to(self, index: int) -> None:
        """Everything up to `index` is applied by the driver's state machine."""
        core = self._core
        core.log.applied_to(index)
        if core.leading is not None and core.tracker.conf.auto_leave:
            leader.maybe_leave_joint(core)

    def store_commit(self) -> None:
        """Persist the commit index with the next Ready, unless it is already being written.

        Use this when an applied entry must be known as committed after a crash, even without a leader.
        """
        self._commit_due = True

    def tell_commit(self) -> None:
        """With `late_commits`, send the commit index to peers that lack it in the next Ready. Leader only."""
        if self._core.leading is not None:
            leader.tell_commit(self._core)

    def push_commit(self) -> None:
        """Like `tell_commit`, without waiting for any peer's acknowledgement of those entries. Leader only."""
        if self._core.leading is not None:
            leader.push_commit(self._core)

    def defer_followers(self) -> None:
        """Leader: batch the followers' work that no commit waits for (deferral.py). Call right after a commit."""
        lead = self._core.leading
        if lead is not None and lead.deferral is None:
            leader.start_deferral(self._core, lead)

    def resume_followers(self) -> None:
        """Undo `defer_followers` with the next Ready. Call when a commit is late."""
        if self._core.leading is not None:
            self._core.leading.end_deferral()

    def learn_commit(self, *, index: int, term: int) -> bool:
        """Commit (index, term), which the driver knows to be committed from a source other than the leader.

        Returns False if the entry is not in the log.
        """
        core = self._core
        if not core.log.matches(index=index, term=term):
            return False
        if core.log.commit_to(index) and core.leading is not None:
            core.leading.free_uncommitted(index)
            core.leading.send_due = True
        return True

    # -- questions

    @property
    def standing(self) -> tuple[Role, int, int]:
        """(role, term, leader id)."""
        core = self._core
        return core.role, core.term, core.leader_id

    @property
    def role(self) -> Role:
        return self._core.role

    @property
    def term(self) -> int:
        return self._core.term

    @property
    def leader_id(self) -> int:
        """0 when unknown."""
        return self._core.leader_id

    @property
    def hears_leader(self) -> bool:
        """Whether the leader was heard within an election timeout. True on the leader."""
        return self._core.hears_leader

    @property
    def commit(self) -> int:
        return self._core.log.commit

    @property
    def applied(self) -> int:
        return self._core.log.applied

    @property
    def last_index(self) -> int:
        return self._core.log.last_index

    @property
    def durable_index(self) -> int:
        """The last index acknowledged as locally durable; 0 while a snapshot is being installed."""
        return self._core.log.stable_index

    @property
    def conf_state(self) -> ConfState:
        return self._core.tracker.conf

    @property
    def reads_wait(self) -> bool:
        """Leader: whether reads are waiting and a round can start for them."""
        return leader.may_start_round(self._core)

    @property
    def voter_peers(self) -> list[int]:
        """The other voters, of both halves of a joint membership."""
        core = self._core
        return [voter for voter in core.tracker.voter_ids if voter != core.id]

    @property
    def ailing_peers(self) -> list[tuple[int, ProgressState]]:
        """Leader: members that do not answer, or need a snapshot."""
        core = self._core
        peers = core.tracker.peers if core.leading is not None else []
        return [(peer, one.state) for peer, one in peers if one.is_silent or one.state == ProgressState.SNAPSHOT]

    @property
    def asleep(self) -> bool:
        return self._core.asleep

    @property
    def campaigns_next(self) -> bool:
        """The next tick is likely to begin a campaign. A driver of many groups may put that off for a while."""
        core = self._core
        return (
            core.leading is None
            and not core.asleep
            and core.election_elapsed + 1 >= core.election_timeout
            and core.can_campaign
        )

    @property
    def overdue_ticks(self) -> int:
        """For how long a due campaign has been postponed; negative until one is due."""
        return self._core.election_elapsed - self._core.election_timeout

    def has_quorum_without(self, absent: Collection[int]) -> bool:
        """Whether the other members are a quorum."""
        tracker = self._core.tracker
        return tracker.is_quorum(frozenset(voter for voter in tracker.voter_ids if voter not in absent))

    @property
    def barred(self) -> bool:
        return self._core.barred

    @property
    def diverged(self) -> bool:
        """True from LogDiverged until this replica commits an entry in a later term."""
        return self._core.diverged

    def contradicts(self, *, index: int, term: int) -> bool:
        """Whether a log with that entry cannot also have those committed here. A leader's append that follows it
        raises LogDiverged."""
        return self._core.log.contradicts(index=index, term=term)

    def has_stored(self, peer: int, index: int) -> bool:
        """Whether this replica leads, and knows that the peer has stored its log up to the index."""
        progress = self._core.tracker.progress.get(peer)
        return self._core.leading is not None and progress is not None and progress.match >= index

    def status(self) -> Status:
        core = self._core
        log = core.log
        lead = core.leading
        members = core.tracker.progress.items() if lead is not None else ()
        lease_ms = None
        if lead is not None and core.lease_reads and lead.lease.start_ms is not None:
            lease_ms = lead.lease.start_ms + lead.lease.length_ms
        return Status(
            replica_id=core.id,
            role=core.role,
            term=core.term,
            vote=core.vote,
            leader_id=core.leader_id,
            commit=log.commit,
            applied=log.applied,
            first_index=log.first_index,
            last_index=log.last_index,
            stable_index=log.stable_index,
            conf_state=core.tracker.conf,
            transfer_target=NO_REPLICA if lead is None else lead.transfer_target,
            asleep=core.asleep,
            barred=core.barred,
            lease_until_ms=lease_ms,
            promise_ticks=core.promise_ticks,
            uncommitted_bytes=0 if lead is None else lead.uncommitted_bytes,
            progress={member: PeerStatus.of(known) for member, known in members},
        )
