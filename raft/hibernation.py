"""Hibernation: an idle group stops its timers and heartbeats.

A message, proposal, read or driver call wakes a replica and restarts its timers. A leader wakes its followers with
heartbeats, and a follower woken by another source wakes its leader. The driver monitors nodes, and wakes groups whose
leader has restarted, stopped, gone silent or lost its quorum.

Invariant: the leader sleeps only when all members not known to be absent have committed the last index and acknowledged
           SLEEP, and they form a quorum.
Invariant: any message sent after SLEEP ends that round, because it wakes the peer and voids its acknowledgement.
Invariant: a leader lease keeps expiring during sleep, while a follower's promise does not.
Invariant: voting rules are unchanged, so sleep can only cost time. Any awake replica bounds the delay by campaigning,
           which wakes the others.
"""

from collections.abc import Collection

from raft.core import Core
from raft.errors import LogLost
from raft.progress import Progress
from raft.read_only import decode_round, encode_round
from raft.types import NO_REPLICA, Message, MessageType, Role

QUIET_REPLIES = frozenset({MessageType.HEARTBEAT_REPLY, MessageType.APPEND_REPLY, MessageType.SLEEP_REPLY})
"""Late answers that do not wake a leader."""


def start_sleep(core: Core, absent: Collection[int]) -> bool:
    """Ask the live members to sleep. Returns False if the group is busy or they are not a quorum."""
    lead = core.leading
    if lead is None or core.asleep:
        return False
    log = core.log
    last = log.last_index
    present = [(peer_id, progress) for peer_id, progress in core.tracker.peers if peer_id not in absent]
    quiet = (
        core.has_term_commit
        and log.commit == last
        and log.applied == last
        and log.stable_index == last
        and lead.transfer_target == NO_REPLICA
        and lead.read_only.is_empty
        and all(progress.match == last for _, progress in present)
        and core.tracker.is_quorum(frozenset([core.id, *(peer_id for peer_id, _ in present)]))
    )
    if not quiet:
        return False
    lead.sleep_index = last
    lead.sleep_round += 1
    # SLEEP replaces a heartbeat, so peers have one heartbeat interval to respond.
    lead.beat_due = False
    core.heartbeat_elapsed = 0
    lead.sleep_acks.clear()
    lead.absent = frozenset(absent)
    context = encode_round(lead.sleep_round)
    for peer_id, progress in present:
        progress.sent_commit = last  # SLEEP carries the commit index
        core.send(
            Message(
                MessageType.SLEEP,
                to_id=peer_id,
                index=last,
                log_term=log.last_term,
                commit=log.commit,
                context=context,
            )
        )
    _maybe_fall_asleep(core)
    return True


def on_sleep(core: Core, message: Message) -> None:
    log = core.log
    held = log.matches(index=message.index, term=message.log_term)
    if not held and message.index > log.commit and not core.barred:
        raise LogLost(message.index)  # the leader only asks members that have acknowledged its whole log
    same = held and message.index == log.last_index
    # A barred replica must keep sending requests until it recovers.
    quiet = same and log.stable_index == message.index and not core.barred
    if quiet:
        log.commit_to(message.commit)
        core.asleep = True
    core.send(
        Message(
            MessageType.SLEEP_REPLY,
            to_id=message.from_id,
            index=message.index,
            reject=not quiet,
            context=message.context,
        )
    )


def on_sleep_reply(core: Core, message: Message, progress: Progress) -> None:
    lead = core.leading
    progress.recent_active = True
    if lead is None or lead.sleep_index == 0 or decode_round(message.context) != lead.sleep_round:
        return
    if message.reject:
        wake(core)
        return
    lead.sleep_acks.add(message.from_id)
    _maybe_fall_asleep(core)


def _maybe_fall_asleep(core: Core) -> None:
    lead = core.leading
    assert lead is not None
    waits_for = [
        peer_id for peer_id, _ in core.tracker.peers if peer_id not in lead.absent and peer_id not in lead.sleep_acks
    ]
    if not waits_for:
        assert core.log.commit == core.log.last_index
        lead.sleep_index = 0
        core.asleep = True
        for peer_id, progress in core.tracker.peers:
            # This persists during sleep. Absent members must not be transfer targets. The others have just responded,
            # even if a quorum check has since reset their flags.
            progress.recent_active = peer_id not in lead.absent
            progress.active_before = False


def rouse(core: Core, from_id: int) -> None:
    """Wake on a message, and wake the leader too if it was not the sender.

    Otherwise this replica would get no heartbeats from the sleeping leader and eventually campaign.
    """
    slept = core.asleep
    wake(core)
    if slept and from_id != core.leader_id:
        call_leader(core)


def call_leader(core: Core) -> None:
    """Wake the leader, if it is another replica."""
    if core.leading is None and core.leader_id != NO_REPLICA:
        core.send(Message(MessageType.WAKE, to_id=core.leader_id))


def wake(core: Core) -> None:
    """Restart the timers and cancel any sleep round."""
    lead = core.leading
    if not core.asleep and (lead is None or lead.sleep_index == 0):
        return
    core.asleep = False
    core.election_elapsed = 0
    if lead is not None:
        lead.sleep_index = 0
        lead.beat_due = True
        core.heartbeat_elapsed = 0
        # Nothing was sent during sleep, so peers do not count as unresponsive.
        core.tracker.reset_active()
    assert core.role != Role.LEADER or lead is not None


def on_leader_silent(core: Core, leader_id: int) -> bool:
    """Treat an election timeout of silence from the leader's node as missed heartbeats.

    A sleeping leader sends none. The replica may vote immediately, and campaigns within one more timeout.
    """
    if not core.asleep or core.leading is not None or core.leader_id != leader_id:
        return False
    core.asleep = False
    core.election_elapsed = max(core.election_elapsed, core.config.election_ticks)
    return True
