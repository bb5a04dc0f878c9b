"""The leader: replication, commitment, read confirmation, leases and leadership transfer.

Sends are deferred to `flush`, so each Ready batches the work into one append per peer and one heartbeat round.

Invariant: only entries of the current term (from `first_index`) commit by counting; older ones commit with them.
Invariant: the leader's own `match` advances only in `on_own_durable`.
Invariant: reads wait for a committed entry of the current term, and ignore responses from other terms.
Invariant: the lease is not used during a transfer, or for the rest of a term in which TIMEOUT_NOW was sent.

Paper: 5.3, 5.4, 6, 8. Thesis: 3.10, 4, 6.4, 10.2.1.
"""

from collections.abc import Collection

from raft.confchange import apply_change, encode_change, is_joint
from raft.core import Core, LeaderState
from raft.deferral import Deferral
from raft.errors import ConfChangeRefused, LogCompacted, StepRefused
from raft.log import payload_bytes
from raft.progress import Progress, ProgressState
from raft.read_only import ReadRequest, decode_round, encode_round
from raft.types import NO_REPLICA, ConfChange, Entry, EntryKind, Message, MessageType, ReadState

_APPEND = MessageType.APPEND
_REPLICATE = ProgressState.REPLICATE
_SNAPSHOT = ProgressState.SNAPSHOT


def leading(core: Core) -> LeaderState:
    state = core.leading
    assert state is not None
    return state


# -- sending


def flush(core: Core) -> None:
    """Queue all pending messages in `core.messages`. Called once per Ready."""
    lead = leading(core)
    read_only = lead.read_only
    sent_before = len(core.messages)
    if lead.send_due:
        lead.send_due = False
        deferral = lead.deferral
        commit = core.log.commit if deferral is None else deferral.commit
        for peer_id, progress in core.tracker.peers:
            if deferral is None or peer_id not in deferral.deferred or not deferral.can_wait(progress, lead.news_index):
                send_appends(core, peer_id, progress, commit)
    if read_only.waiting and core.has_term_commit and read_only.can_start:
        _send_round(core, read_index=core.log.commit, of_tick=lead.beat_due)
    elif lead.beat_due:
        _send_round(core, read_index=None, of_tick=True)
    lead.beat_due = False
    if len(core.messages) > sent_before:
        lead.sleep_index = 0  # sending wakes peers, so cancel the sleep round


def start_deferral(core: Core, lead: LeaderState) -> None:
    """Defer the voters that the latest commit did not need, if there are any."""
    log = core.log
    if log.commit < lead.defer_from or lead.transfer_target != NO_REPLICA or lead.pending_conf_index > log.applied:
        return
    deferred = [peer_id for peer_id, one in core.tracker.peers if peer_id in lead.unneeded and not one.is_learner]
    if deferred:
        lead.deferral = Deferral(log, deferred)


def send_appends(core: Core, peer_id: int, progress: Progress, commit: int) -> None:
    """Send what flow control allows: several appends in REPLICATE, one in PROBE."""
    log, gate = core.log, core.gate
    last_index = log.last_index
    while True:
        state = progress.state
        if state is not _REPLICATE and (state is _SNAPSHOT or progress.paused):
            return
        low = progress.next
        fresh = low <= last_index and not progress.inflights.full and peer_id not in gate.held
        if not fresh and not progress.append_due:
            if progress.wants_commit(_news_index(core)):
                _send_commit(core, peer_id, progress)
            return
        try:
            log_term = log.term(low - 1)
            entries = log.slice(low=low, high=last_index + 1, bytes_max=core.config.append_bytes_max) if fresh else []
        except LogCompacted:
            _send_snapshot(core, peer_id, progress)
            return
        size, pending = payload_bytes(entries), progress.inflights.bytes
        if entries and pending + size > gate.free_bytes:
            if state is not _REPLICATE:  # a probe does not count as in flight, so it goes without its entries
                entries, size = [], 0
            elif not gate.passes(peer_id, pending=pending, size=size):
                continue
        core.messages.append(Message(_APPEND, peer_id, core.id, core.term, log_term, low - 1, commit, tuple(entries)))
        count = len(entries)
        progress.on_sent(last_index=low - 1 + count, count=count, size=size, commit=commit)
        if not entries or (progress.next > last_index and state is _REPLICATE):
            return


def _send_commit(core: Core, peer_id: int, progress: Progress) -> None:
    """Send only the commit index, to a peer known to have those entries.

    No response is expected. If the message is lost, the next periodic heartbeat repeats the index.
    """
    commit = min(progress.match, core.log.commit)
    progress.sent_commit = commit
    core.send(Message(MessageType.HEARTBEAT, to_id=peer_id, commit=commit))


def _send_last_commit(core: Core, peer_id: int, progress: Progress) -> None:
    """Send a final commit index, after any in-flight appends, to a peer that this leader stops tracking.

    A peer in PROBE also gets the entries it may lack, since its response will not be awaited.
    """
    log = core.log
    index = progress.next - 1
    if progress.state == ProgressState.SNAPSHOT or progress.sent_commit >= log.commit or index < log.first_index:
        return
    entries: list[Entry] = []
    if progress.state == ProgressState.PROBE and index < log.commit:
        entries = log.slice(low=index + 1, high=log.commit + 1, bytes_max=core.config.append_bytes_max)
    core.send(
        Message(
            MessageType.APPEND,
            to_id=peer_id,
            index=index,
            log_term=log.term(index),
            commit=log.commit,
            entries=tuple(entries),
        )
    )


def _send_snapshot(core: Core, peer_id: int, progress: Progress) -> None:
    """Send a snapshot to a peer that needs compacted entries. Skip inactive peers, whose report would never come."""
    if not progress.is_active:
        return
    meta = core.log.snapshot()
    if meta is None or meta.index <= progress.match:
        progress.paused = progress.state == ProgressState.PROBE  # asked again after the next heartbeat
        return
    progress.become_snapshot(meta.index)
    core.send(Message(MessageType.SNAPSHOT, to_id=peer_id, snapshot=meta))


def may_start_round(core: Core) -> bool:
    """Whether waiting reads can start a round, and no heartbeat broadcast is already due."""
    lead = core.leading
    return lead is not None and not lead.beat_due and core.has_term_commit and lead.read_only.can_start


def start_round(core: Core, among: Collection[int]) -> None:
    """Start a round for the waiting reads, sent only to these voters."""
    leading(core).sleep_index = 0  # as in `flush`
    _send_round(core, read_index=core.log.commit, of_tick=False, among=among)


def repeat_round(core: Core) -> bool:
    """Send a new round to all voters. Its responses also confirm the earlier rounds."""
    lead = core.leading
    if lead is None or not lead.read_only.rounds:
        return False
    lead.sleep_index = 0
    _send_round(core, read_index=None, of_tick=False)
    return True


def _send_round(core: Core, *, read_index: int | None, of_tick: bool, among: Collection[int] | None = None) -> None:
    """Send a heartbeat round, numbered even without reads because its responses confirm earlier rounds.

    `among` limits the recipients. The choice of quorum affects only read latency.
    """
    lead = leading(core)
    number = lead.read_only.start_round(read_index=read_index)
    lease = core.lease_reads and not lead.timeout_now_sent and lead.transfer_target == NO_REPLICA
    if lease:
        lead.lease.on_round(number=number, now_ms=core.now_ms)
    context = encode_round(number)
    commit = core.log.commit
    learns_support = read_index is not None and core.config.shared_rounds and not core.lease_reads
    for peer_id, progress in core.tracker.peers:
        if of_tick:
            progress.on_beat()
        elif progress.is_learner or (among is not None and peer_id not in among):
            continue
        if core.config.late_commits:  # if this one is lost, the next repeats the commit index
            progress.sent_commit = max(progress.sent_commit, min(progress.match, commit))
        core.send(
            Message(
                MessageType.HEARTBEAT,
                to_id=peer_id,
                commit=min(progress.match, commit),
                context=context,
                lease=lease,
                support=int(learns_support and not progress.support),
            )
        )
    own = core.tracker.progress.get(core.id)
    if own is not None:
        own.acked_round = number
        if lease:
            own.promised_round = number
    confirm_rounds(core)


# -- time


def tick_leader(core: Core) -> None:
    config = core.config
    lead = leading(core)
    core.election_elapsed += 1
    core.heartbeat_elapsed += 1
    if lead.deferral is not None:
        # The deferred followers are chosen again at an election timeout, in case they have become the faster ones.
        if lead.deferral.is_over(may_race=core.election_elapsed >= config.election_ticks):
            lead.end_deferral()
        elif lead.deferral.tick():
            lead.send_due = True
    if core.election_elapsed >= config.election_ticks:
        core.election_elapsed = 0
        if config.check_quorum and not core.tracker.quorum_active():
            core.become_follower(core.term, NO_REPLICA)
            return
        if lead.transfer_target != NO_REPLICA:
            _age_transfer(core)
        core.tracker.reset_active()
    if core.heartbeat_elapsed >= config.heartbeat_ticks:
        core.heartbeat_elapsed = 0
        lead.beat_due = lead.beat_due or not _spares_beat(core)
        lead.beat_round = lead.read_only.newest_round


def _spares_beat(core: Core) -> bool:
    """Whether appends to every peer make a heartbeat unnecessary.

    Rounds are still needed to renew a lease, and to confirm reads whose round was lost.
    """
    covered = core.config.beats_covered
    peers = core.tracker.peers
    lead = leading(core)
    rounds = lead.read_only.rounds
    if (
        not core.config.spare_heartbeats
        or core.lease_reads
        or not peers
        or (rounds and rounds[0].number <= lead.beat_round)
        or not all([progress.flows(covered) for _, progress in peers])
    ):
        return False
    for _, progress in peers:
        progress.on_beat_spared()
    return True


# -- commit


def _news_index(core: Core) -> int:
    """The commit index that justifies a commit-only message."""
    return leading(core).news_index if core.config.late_commits else core.log.commit


def tell_commit(core: Core) -> None:
    lead = leading(core)
    if lead.news_index < core.log.commit:
        lead.news_index = core.log.commit
        lead.send_due = True
        if lead.deferral is not None:
            lead.deferral.release()


def push_commit(core: Core) -> None:
    """Like `tell_commit`, but also for peers whose acknowledgement is outstanding. A heartbeat cannot commit entries
    that the peer is not known to have, so they get an append."""
    tell_commit(core)
    commit = core.log.commit
    for _, progress in core.tracker.peers:
        if progress.state is _REPLICATE and progress.match < commit and progress.sent_commit < commit:
            progress.append_due = leading(core).send_due = True


def on_own_durable(core: Core) -> None:
    """The leader's own log is durable up to `stable_index`."""
    own = core.tracker.progress.get(core.id)
    if own is not None and own.maybe_update(core.log.stable_index):
        maybe_commit(core)


def maybe_commit(core: Core) -> bool:
    index = core.tracker.committed_index()
    if index <= core.log.commit:
        return False
    lead = leading(core)
    # first_index: counting says nothing about entries of older terms (paper, figure 8).
    if index < lead.first_index or not core.log.commit_to(index):
        return False
    lead.free_uncommitted(index)
    if lead.deferral is None:  # a busy driver steps the remaining responses before it asks for a deferral
        lead.unneeded = [peer_id for peer_id, one in core.tracker.peers if one.match < index]
    if not core.config.late_commits:
        lead.send_due = True
    return True


# -- answers of peers


def on_append_reply(core: Core, message: Message, progress: Progress) -> None:
    log = core.log
    progress.recent_active = True
    if message.reject:
        _on_append_rejected(core, message, progress)
        return
    if message.index > log.last_index:
        raise StepRefused("the peer acknowledged an index past the leader's last index")
    lead = leading(core)
    news = progress.maybe_update(message.index)
    state = progress.state
    if state is _REPLICATE:
        if news:
            progress.inflights.free_to(message.index)
    elif state is ProgressState.PROBE:
        # A stale response does not answer a non-empty probe; otherwise each would restart the pipeline.
        if news or (progress.probe_empty and message.index == progress.match):
            progress.become_replicate()
    elif progress.match + 1 >= log.first_index:
        # The peer can continue from the log, however it caught up.
        progress.become_probe()
        progress.become_replicate()
    if news and message.index > log.commit:
        maybe_commit(core)
    if news and lead.transfer_target != NO_REPLICA:
        maybe_finish_transfer(core, message.from_id, progress)
    if progress.has_work(last_index=log.last_index, commit=_news_index(core)):
        lead.send_due = True


def _on_append_rejected(core: Core, message: Message, progress: Progress) -> None:
    """Handle a rejected append, using the peer's hint of where the logs may match."""
    hint = message.reject_hint
    if hint < progress.match:
        # The peer has everything up to `match`, so this rejection is stale. One lost append causes dozens, and each
        # would restart the pipeline. If the peer lost log records, its next heartbeat response reports that.
        return
    if message.log_term > 0:
        # Our entries with a term above the peer's at that index cannot match either.
        hint, _ = core.log.last_at_or_before(index=hint, term=message.log_term)
    if not progress.maybe_decrease(rejected=message.index, hint=hint):
        return
    progress.append_due = True
    leading(core).send_due = True


def on_heartbeat_reply(core: Core, message: Message, progress: Progress) -> None:
    lead = leading(core)
    progress.recent_active = True
    on_lost(core, message, progress)
    if progress.beat_due:
        progress.on_beat_answered(last_index=core.log.last_index)
        lead.send_due = True
    number = min(decode_round(message.context), lead.read_only.newest_round)
    if number > progress.acked_round:
        progress.acked_round = number
    if message.lease and number > progress.promised_round:
        progress.promised_round = number
    if message.support:
        progress.support = message.support
    confirm_rounds(core)


def on_lost(core: Core, message: Message, progress: Progress) -> None:
    """Stop counting the peer's lost entries towards commits. The commit index never decreases."""
    if message.lost:
        progress.on_lost(nonce=message.lost, durable_index=message.index)
        leading(core).send_due = True


def on_unreachable(core: Core, progress: Progress) -> None:
    """Handle a failed send: assume that in-flight appends are lost and probe again."""
    leading(core).end_deferral()
    if progress.state == ProgressState.REPLICATE:
        progress.become_probe()


def on_snapshot_report(core: Core, progress: Progress, *, ok: bool) -> None:
    if progress.state != ProgressState.SNAPSHOT:
        return
    if not ok:
        progress.pending_snapshot = 0
    progress.become_probe()
    # On success, await the peer's response; on failure, delay the retry. The next heartbeat resumes both.
    progress.paused = True


# -- reads and lease


def add_read(core: Core, context: bytes, from_id: int) -> None:
    leading(core).read_only.waiting.append(ReadRequest(context, from_id))


def on_read_index(core: Core, message: Message) -> None:
    """The follower was in this term after its read arrived, and so are we. If we two are a quorum, no later term had a
    leader by then, which is all that a round would show."""
    if message.support and core.has_term_commit and core.tracker.is_quorum(frozenset((core.id, message.from_id))):
        _send_read_index(core, message.from_id, core.log.commit, message.context)
    else:
        add_read(core, message.context, message.from_id)


def _send_read_index(core: Core, peer_id: int, index: int, context: bytes) -> None:
    _tell_asker(core, peer_id)
    core.send(Message(MessageType.READ_INDEX_REPLY, to_id=peer_id, index=index, context=context))


def confirm_rounds(core: Core) -> None:
    lead = leading(core)
    read_only = lead.read_only
    if core.lease_reads:
        lead.lease.confirm(core.tracker.promised_round())
    if not read_only.rounds:
        return
    for round_ in read_only.confirm(core.tracker.confirmed_round()):
        for request in round_.requests:
            if request.from_id == core.id:
                core.read_states.append(ReadState(request.context, round_.index, core.term))
            else:
                _send_read_index(core, request.from_id, round_.index, request.context)


def shared_read_index(core: Core, peers: Collection[int]) -> int | None:
    """The read index for reads that only need these peers' nodes to confirm their support."""
    lead = core.leading
    if lead is None or core.lease_reads or lead.read_only.waiting or not core.has_term_commit:
        return None
    progress = core.tracker.progress
    for peer_id in peers:
        if not progress[peer_id].support:
            return None
    return core.log.commit


def has_support(core: Core, peer_id: int, epoch: int, term: int) -> bool:
    """Whether the peer stays at or below our term during that support epoch. If not, request support again.

    A leader deposed since `term` and re-elected may also have support, but its old read index misses the commits in
    between.
    """
    progress = core.tracker.progress.get(peer_id)
    if core.leading is None or core.term != term or progress is None:
        return False
    if progress.support != epoch:
        progress.support = 0
    return progress.support != 0


def _tell_asker(core: Core, peer_id: int) -> None:
    """Send the commit index that the recipient of a read index will wait for."""
    progress = core.tracker.progress.get(peer_id)
    if leading(core).deferral is not None or (progress is not None and progress.match < core.log.commit):
        tell_commit(core)  # a peer that has yet to acknowledge the entries gets it when it does
    if core.config.late_commits and progress is not None and progress.wants_commit(core.log.commit):
        _send_commit(core, peer_id, progress)


def lease_valid(core: Core, now_ms: int) -> bool:
    lead = core.leading
    return (
        lead is not None
        and core.lease_reads
        and core.has_term_commit
        and lead.transfer_target == NO_REPLICA
        and not lead.timeout_now_sent
        and lead.lease.valid(now_ms)
    )


# -- hand over


def start_transfer(core: Core, to_id: int, timeouts: int) -> None:
    """Raises StepRefused when that replica cannot lead."""
    lead = leading(core)
    progress = core.tracker.progress.get(to_id)
    if progress is None or not core.tracker.is_voter(to_id):
        raise StepRefused("only a voter can become the leader")
    if to_id == core.id:
        lead.transfer_target = NO_REPLICA  # cancel; a TIMEOUT_NOW already sent cannot be revoked
        return
    if to_id == lead.transfer_target:
        return
    lead.transfer_target, lead.transfer_timeouts = to_id, timeouts
    lead.end_deferral()
    core.election_elapsed = 0  # starts the transfer timeout
    lead.send_due = True
    if not maybe_finish_transfer(core, to_id, progress):
        progress.append_due = True  # find out what the target lacks


def _age_transfer(core: Core) -> None:
    """An election timeout has passed. Accept proposals again (thesis, 3.10), unless the target gets more time."""
    lead = leading(core)
    target = core.tracker.progress[lead.transfer_target]
    lead.transfer_timeouts -= 1
    if lead.transfer_timeouts <= 0 or not target.is_active or target.match == core.log.last_index:
        lead.transfer_target = NO_REPLICA


def maybe_finish_transfer(core: Core, peer_id: int, progress: Progress) -> bool:
    """Send TIMEOUT_NOW once the target has caught up."""
    lead = leading(core)
    if lead.transfer_target != peer_id or progress.match != core.log.last_index:
        return False
    lead.timeout_now_sent = True
    core.send(Message(MessageType.TIMEOUT_NOW, to_id=peer_id))
    return True


# -- membership


def propose_change(core: Core, change: ConfChange) -> int:
    """The index of the entry. Raises ConfChangeRefused."""
    lead = leading(core)
    if lead.pending_conf_index > core.log.applied:
        raise ConfChangeRefused("another membership change may be in progress")
    apply_change(core.tracker.conf, change)  # validation only
    index = core.append_own([encode_change(change)], EntryKind.CONF_CHANGE)
    lead.pending_conf_index = index
    lead.end_deferral()
    return index


def maybe_leave_joint(core: Core) -> None:
    """Propose leaving an auto-leave joint configuration once it is applied."""
    conf = core.tracker.conf
    if is_joint(conf) and conf.auto_leave and leading(core).pending_conf_index <= core.log.applied:
        propose_change(core, ConfChange())


def adopt_change(core: Core, change: ConfChange) -> None:
    """Apply a membership change on the leader. Raises ConfChangeRefused."""
    before = core.tracker.peers
    core.adopt_change(change)
    stays = core.tracker.is_voter(core.id)
    for peer_id, progress in before:
        # Best effort: send the commit index to removed peers, or to all peers if the leader itself leaves.
        if not stays or peer_id not in core.tracker.progress:
            _send_last_commit(core, peer_id, progress)
    if not stays:
        core.become_follower(core.term, NO_REPLICA)
        return
    lead = leading(core)
    if not core.tracker.is_voter(lead.transfer_target):
        lead.transfer_target = NO_REPLICA
    lead.send_due = True  # new members; and a smaller quorum may have committed more
    maybe_commit(core)
    confirm_rounds(core)
