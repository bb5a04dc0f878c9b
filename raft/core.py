"""A replica's state and its transitions between follower, pre-candidate, candidate and leader.

The role modules (election, follower, leader, hibernation) are functions on a Core, dispatched by step.py.

Invariant: the term never decreases, and the replica votes for at most one candidate per term.
Invariant: `leading` is set exactly while the role is LEADER.
Invariant: a message that depends on unsynced state goes to `after_append`.
Invariant: no message is self-addressed. The replica's own vote and entries count only after `on_durable`.

Paper: figure 2, section 5. Thesis: 3.4, 9.6.
"""

from collections import deque
from collections.abc import Sequence
from random import Random

from raft.confchange import apply_change
from raft.config import Config
from raft.deferral import Deferral
from raft.gate import BatchGate
from raft.lease import LeaderLease
from raft.log import RaftLog
from raft.read_only import ReadOnly
from raft.storage import LogReader
from raft.support import Support
from raft.tracker import Tracker
from raft.types import (
    NO_REPLICA,
    ConfChange,
    ConfState,
    Entry,
    EntryKind,
    Message,
    ReadState,
    Role,
)


class LeaderState:
    """Leader-only state, recreated for each term."""

    __slots__ = (
        "absent",
        "beat_due",
        "beat_round",
        "defer_from",
        "deferral",
        "first_index",
        "lease",
        "news_index",
        "pending_conf_index",
        "read_only",
        "send_due",
        "sleep_acks",
        "sleep_index",
        "sleep_round",
        "timeout_now_sent",
        "transfer_target",
        "transfer_timeouts",
        "uncommitted",
        "uncommitted_bytes",
        "unneeded",
    )

    def __init__(self, config: Config, *, first_index: int) -> None:
        self.first_index = first_index  # index of this term's no-op
        self.lease = LeaderLease(config)
        self.read_only = ReadOnly()
        # A membership change may be pending up to this index. No other is allowed until it is applied.
        self.pending_conf_index = first_index - 1
        self.send_due = True  # some peer may have something to be sent
        self.deferral: Deferral | None = None
        self.unneeded: list[int] = []  # the peers that lacked the last entry to commit without a deferral
        self.defer_from = first_index  # no deferral starts below this commit index
        self.news_index = 0  # late_commits: announce commits up to here, in a separate message if needed
        self.beat_due = False  # send heartbeats with the next Ready; initially the first append suffices
        self.beat_round = 0  # latest round at the last heartbeat interval, sent or skipped
        self.transfer_target = NO_REPLICA
        self.transfer_timeouts = 0  # election timeouts that the transfer may still take
        self.timeout_now_sent = False  # disables the lease for this term: the target may win at any time
        self.uncommitted: deque[tuple[int, int]] = deque()  # (last index of a batch, its payload bytes)
        self.uncommitted_bytes = 0
        self.sleep_index = 0  # index of the sleep round in progress, or 0
        self.sleep_round = 0  # latest sleep round of this term
        self.sleep_acks: set[int] = set()
        self.absent: frozenset[int] = frozenset()  # members excluded from the sleep round

    def end_deferral(self) -> None:
        if self.deferral is not None:
            self.defer_from = self.deferral.restart_index
            self.deferral = None
            self.send_due = True

    def add_uncommitted(self, *, last_index: int, size: int) -> None:
        self.uncommitted.append((last_index, size))
        self.uncommitted_bytes += size

    def free_uncommitted(self, commit: int) -> None:
        queue = self.uncommitted
        while queue and queue[0][0] <= commit:
            self.uncommitted_bytes -= queue.popleft()[1]


class Core:
    __slots__ = (
        "acknowledged",
        "after_append",
        "asleep",
        "config",
        "diverged_commit",
        "diverged_term",
        "durable_term",
        "election_elapsed",
        "election_timeout",
        "gate",
        "gone_leader_id",
        "heartbeat_elapsed",
        "id",
        "leader_id",
        "leading",
        "lease_reads",
        "log",
        "loss_stored",
        "lost",
        "messages",
        "now_ms",
        "offered",
        "promise_ticks",
        "read_states",
        "rng",
        "role",
        "support",
        "term",
        "term_skip",
        "tracker",
        "vote",
    )

    def __init__(
        self,
        config: Config,
        reader: LogReader,
        rng: Random,
        *,
        applied: int,
        now_ms: int,
        barred: bool,
        newborn: bool = False,
    ) -> None:
        hard_state, conf_state = reader.initial_state()
        self.config = config
        self.id = config.replica_id
        self.rng = rng
        self.now_ms = now_ms  # as of the last tick
        self.log = RaftLog(reader, commit=hard_state.commit, applied=applied)
        self.tracker = Tracker(
            self_id=self.id,
            inflight_messages_max=config.inflight_messages_max,
            inflight_bytes_max=config.inflight_bytes_max,
        )
        self.tracker.adopt(conf_state, last_index=self.log.last_index)
        self.role = Role.FOLLOWER
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.durable_term = hard_state.term  # latest term acknowledged as durable
        self.leader_id = NO_REPLICA
        self.leading: LeaderState | None = None
        # Nonzero if this replica lost log records and may not vote or campaign. The value is a nonce per start, which
        # lets the leader distinguish a new loss from a known one.
        self.lost = self.new_loss_nonce() if barred else 0
        self.loss_stored = barred  # the driver has persisted the bar, so the leader may learn of it
        self.acknowledged = 0  # according to this term's leader, this replica has acknowledged at least this index
        self.diverged_term = self.diverged_commit = -1  # as of the last time that a leader's log contradicted this one
        self.term_skip = config.term_skip  # 0 after the first campaign
        self.asleep = False
        self.offered: Support | None = None  # this node's support for the current message's sender
        self.support: Support | None = None  # the support this replica is part of until its term changes
        self.gate = BatchGate()
        self.lease_reads = config.lease_reads
        self.gone_leader_id = NO_REPLICA  # this term's leader, if it is known to have crashed
        self.heartbeat_elapsed = 0
        self.election_elapsed = 0  # ticks since the leader was heard, or the campaign or leadership began
        self.election_timeout = 0
        # Remaining ticks of the lease promise, during which no vote is granted. Promises are not persisted, so a
        # replica with a durable term may have made one before restarting (see follower.on_heartbeat).
        may_have_promised = self.lease_reads and self.term > 0 and not newborn
        self.promise_ticks = self.promise_length() if may_have_promised else 0
        self.messages: list[Message] = []  # can be sent immediately
        self.after_append: list[Message] = []  # sent once all earlier writes are durable
        self.read_states: list[ReadState] = []
        self.reset_election_timer()

    # -- small questions

    def promise_length(self) -> int:
        """The election timeout plus one tick, since the first tick may come right after the promise."""
        return self.config.election_ticks + 1

    def new_loss_nonce(self) -> int:
        return self.rng.getrandbits(48) | 1

    @property
    def matched_index(self) -> int:
        """How far the log provably equals the current leader's. An entry of the current term proves it for the whole
        log (log matching). Without one, the uncommitted tail may be left over from an earlier leader."""
        log = self.log
        return log.last_index if log.last_term == self.term else log.commit

    @property
    def barred(self) -> bool:
        return self.lost != 0

    @property
    def diverged(self) -> bool:
        """A leader has contradicted this log, and no later one has confirmed it by committing an entry after it."""
        return self.diverged_term == self.term or self.diverged_commit == self.log.commit

    @property
    def can_campaign(self) -> bool:
        return self.tracker.is_voter(self.id) and not self.barred and self.log.unstable.snapshot is None

    @property
    def hears_leader(self) -> bool:
        """Whether the leader was heard within an election timeout. True on the leader."""
        return self.leader_id != NO_REPLICA and self.election_elapsed < self.config.election_ticks

    @property
    def has_term_commit(self) -> bool:
        """Leader only: an entry of its own term is committed, so its commit index is up to date (paper, 8)."""
        return self.leading is not None and self.log.commit >= self.leading.first_index

    def reset_election_timer(self) -> None:
        ticks = self.config.election_ticks
        self.election_elapsed = 0
        self.election_timeout = ticks + self.rng.randrange(ticks)

    def send(self, message: Message) -> None:
        """Queue a message that does not depend on unsynced state."""
        message.from_id = self.id
        if message.term == 0:
            message.term = self.term
        self.messages.append(message)

    def send_durable(self, message: Message) -> None:
        """Queue a message to send once all current state is durable."""
        message.from_id = self.id
        if message.term == 0:
            message.term = self.term
        self.after_append.append(message)

    # -- roles

    def become_follower(self, term: int, leader_id: int) -> None:
        """Also called on a follower, when it learns of a new term or leader."""
        assert term >= self.term, "the term decreased"
        if term > self.term:
            self._enter_term(term, vote=NO_REPLICA)
        self._change_role(Role.FOLLOWER)
        self.leader_id = leader_id

    def become_pre_candidate(self) -> None:
        """Enter the pre-vote phase without changing term or vote (thesis, 9.6)."""
        assert self.role != Role.LEADER
        self._change_role(Role.PRE_CANDIDATE)

    def become_candidate(self) -> None:
        assert self.role != Role.LEADER
        assert not self.barred
        self._enter_term(self.term + 1 + self.term_skip, vote=self.id)
        self.term_skip = 0
        self._change_role(Role.CANDIDATE)

    def become_leader(self) -> None:
        assert self.role == Role.CANDIDATE
        assert self.vote == self.id
        log = self.log
        self._change_role(Role.LEADER)
        self.leader_id = self.id
        self.tracker.reset_progress(last_index=log.last_index)
        self.leading = LeaderState(self.config, first_index=log.last_index + 1)
        # Nothing of an older term may be committed by counting; this entry commits them (paper, 5.4.2 and 8).
        log.append((Entry(term=self.term, index=log.last_index + 1),))

    def _enter_term(self, term: int, *, vote: int) -> None:
        self.withdraw_support()
        self.term = term
        self.vote = vote
        self.acknowledged = 0

    def give_support(self) -> int:
        """Grant the offered support to the leader and return its epoch."""
        if self.offered is None:
            return 0
        if self.support is not self.offered:
            self.withdraw_support()
            self.support = self.offered
        return self.support.epoch

    def withdraw_support(self) -> None:
        """Revoke the support that this replica granted in the current term."""
        if self.support is not None:
            self.support.withdraw()
            self.support = None

    def _change_role(self, role: Role) -> None:
        self.role = role
        self.leading = None
        self.leader_id = NO_REPLICA
        self.gone_leader_id = NO_REPLICA
        self.heartbeat_elapsed = 0
        self.asleep = False
        self.tracker.votes.clear()
        self.reset_election_timer()

    # -- entries of our own

    def append_own(self, payloads: Sequence[bytes], kind: EntryKind) -> int:
        """Append the leader's new entries and return the first index."""
        assert self.leading is not None
        first = self.log.last_index + 1
        for index, data in enumerate(payloads, first):
            self.log.append((Entry(self.term, index, kind, data),))
        self.leading.send_due = True
        return first

    # -- membership

    def adopt_change(self, change: ConfChange) -> None:
        """Raises ConfChangeRefused."""
        self.adopt_conf(apply_change(self.tracker.conf, change))

    def adopt_conf(self, conf: ConfState) -> None:
        self.tracker.adopt(conf, last_index=self.log.last_index)
