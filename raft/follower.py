"""Handles a leader's messages on a follower.

Invariant: an append is acknowledged once durable, and only up to the last entry that the leader is known to have.
Invariant: a heartbeat is answered only once the term is durable. A lease promise must survive a restart, and only a
           replica with a durable term refuses votes after restarting.
Invariant: a leader whose log contradicts the committed entries is ignored for the rest of its term. It cannot count on
           this replica, so it stays only if a majority shares its log. Otherwise the others elect a new leader.

Paper: 5.3, 7. Thesis: 3.5, 5, 6.4, 6.4.1.
"""

from raft.core import Core
from raft.election import maybe_campaign
from raft.errors import LogDiverged, LogLost, StepRefused
from raft.types import NO_REPLICA, Message, MessageType, ReadState, SnapshotMeta

_APPEND_REPLY = MessageType.APPEND_REPLY


def on_append(core: Core, message: Message) -> None:
    log = core.log
    entries = message.entries
    index = message.index
    if entries and (entries[0].index != index + 1 or entries[-1].index != index + len(entries)):
        raise StepRefused("the entries of an append are not contiguous with its index")
    if index < log.commit:
        shared = entries[: log.commit - index]
        _check_history(core, index + len(shared), shared[-1].term if shared else message.log_term)
        _acknowledge(core, message.from_id, log.commit)  # stale append; already in the log
        return
    if log.maybe_append(index=index, log_term=message.log_term, entries=entries):
        last = index + len(entries)
        # Stop at `last`: later entries may be leftovers that this leader does not have.
        if message.commit > log.commit:
            log.commit_to(min(message.commit, last))
        _acknowledge(core, message.from_id, last)
        return
    _check_history(core, index, message.log_term)
    # Find a possible match. Entries with a term above the leader's at that index cannot match.
    hint, hint_term = log.last_at_or_before(index=min(index, log.last_index), term=message.log_term)
    if core.acknowledged > max(log.commit, min(hint, index - 1)) and not core.barred:
        raise LogLost(core.acknowledged)
    core.send_durable(
        Message(
            MessageType.APPEND_REPLY,
            to_id=message.from_id,
            index=index,
            reject=True,
            reject_hint=hint,
            log_term=hint_term,
        )
    )


def _check_history(core: Core, index: int, term: int) -> None:
    """Raise LogDiverged if this entry of the leader's log contradicts the entries committed here."""
    if core.log.contradicts(index=index, term=term):
        core.diverged_term, core.diverged_commit = core.term, core.log.commit
        core.become_follower(core.term, NO_REPLICA)
        raise LogDiverged(index, term)


def _acknowledge(core: Core, leader_id: int, index: int) -> None:
    queue = core.after_append
    if queue:
        last = queue[-1]
        if last.type == MessageType.APPEND_REPLY and not last.reject and last.term == core.term:
            # Coalesce the acknowledgements of one iteration: the later one implies the earlier.
            if last.index < index:
                last.index = index
            return
    core.send_durable(Message(_APPEND_REPLY, leader_id, index=index))


def on_heartbeat(core: Core, message: Message) -> None:
    if message.commit > core.log.commit:
        _on_heartbeat_commit(core, message.commit)
    if not message.context:
        return  # commit-only heartbeat; no response needed
    promise = message.lease and core.lease_reads
    if promise:
        core.promise_ticks = core.promise_length()
    reply = Message(MessageType.HEARTBEAT_REPLY, to_id=message.from_id, context=message.context, lease=promise)
    say_lost(core, reply)
    if message.support:
        reply.support = core.give_support()
    if core.durable_term == core.term:
        core.send(reply)
    else:
        core.send_durable(reply)


def _on_heartbeat_commit(core: Core, commit: int) -> None:
    """The leader sends min(match, commit), so this replica has acknowledged that index. A log restored from an older
    copy may end before it, or hold other entries there, which must not be committed."""
    if commit > core.log.last_index and not core.barred:
        raise LogLost(commit)
    core.acknowledged = max(core.acknowledged, commit)
    core.log.commit_to(min(commit, core.matched_index))


def say_lost(core: Core, message: Message) -> None:
    if core.lost and core.loss_stored:
        message.lost = core.lost
        message.index = min(core.log.stable_index, core.matched_index)


def on_snapshot(core: Core, message: Message) -> None:
    meta = message.snapshot
    if meta is None:
        raise StepRefused("the snapshot message has no snapshot")
    _check_history(core, meta.index, meta.term)
    if _restore(core, meta):
        _acknowledge(core, message.from_id, meta.index)
    else:
        _acknowledge(core, message.from_id, core.log.commit)


def _restore(core: Core, meta: SnapshotMeta) -> bool:
    """Restart the log from the snapshot. Returns False if the snapshot is redundant."""
    log = core.log
    if meta.index <= log.commit:
        return False
    if log.matches(index=meta.index, term=meta.term):
        # We have all those entries; the snapshot just says that they are committed.
        log.commit_to(meta.index)
        return False
    log.restore(meta)
    return True


def on_snapshot_installed(core: Core, meta: SnapshotMeta) -> None:
    """Adopt the snapshot's membership.

    This waits for the install because changes from earlier Readys still apply to the old membership. A joining replica
    may not be a member until it applies the entries after the snapshot.
    """
    core.tracker.progress.clear()
    core.adopt_conf(meta.conf_state)


def on_timeout_now(core: Core, message: Message) -> None:
    """Accept a leadership transfer. The leader gave up its lease, which voids promises to it (thesis, 3.10)."""
    maybe_campaign(core, pre_vote=False, transfer=True)


def on_read_index_reply(core: Core, message: Message) -> None:
    core.read_states.append(ReadState(context=message.context, index=message.index, term=message.term))


def on_leader_gone(core: Core, leader_id: int) -> bool:
    """Handle a crash of the leader. Returns True if the replica stopped waiting for it immediately."""
    if leader_id == NO_REPLICA or core.leader_id != leader_id or core.leader_id == core.id:
        return False
    core.gone_leader_id = leader_id
    core.asleep = False
    if core.promise_ticks > 0:
        return False
    core.leader_id = NO_REPLICA
    return True


def may_hasten(core: Core) -> bool:
    """Whether an early campaign is allowed: the leader crashed, no new one is known and no promise is active."""
    return core.gone_leader_id != NO_REPLICA and core.leader_id == NO_REPLICA and core.promise_ticks == 0
