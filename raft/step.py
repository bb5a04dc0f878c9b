"""Applies the term rules to a message, then dispatches it by type and role.

Invariant: a higher term first makes the replica a follower of that term, except for pre-votes and for vote requests
           refused because a leader is active.
Invariant: a lower term changes nothing. The sender is notified of the current term if it could otherwise get stuck.

Paper: 5.1. Thesis: 4.2.3, 9.6.
"""

from raft import election, follower, hibernation, leader
from raft.core import Core
from raft.errors import StepRefused
from raft.types import NO_REPLICA, Message, MessageType, Role

FROM_LEADER = frozenset(
    {
        MessageType.APPEND,
        MessageType.HEARTBEAT,
        MessageType.SNAPSHOT,
        MessageType.TIMEOUT_NOW,
        MessageType.READ_INDEX_REPLY,
        MessageType.SLEEP,
    }
)
VOTE_REQUESTS = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})
VOTE_REPLIES = frozenset({MessageType.VOTE_REPLY, MessageType.PRE_VOTE_REPLY})

_TYPES = range(max(MessageType) + 1)
# Indexed by type. This is the hot path, and a set lookup would call the enum's Python-level hash function.
_IS_QUIET = [kind in hibernation.QUIET_REPLIES for kind in _TYPES]
_IS_FROM_LEADER = [kind in FROM_LEADER for kind in _TYPES]
_IS_OF_ELECTION = [kind in VOTE_REQUESTS or kind in VOTE_REPLIES for kind in _TYPES]
_WAKE = MessageType.WAKE
_APPEND = MessageType.APPEND
_APPEND_REPLY = MessageType.APPEND_REPLY
_FOLLOWER = Role.FOLLOWER


def step(core: Core, message: Message) -> None:
    """Raises StepRefused."""
    if message.to_id != core.id:
        raise StepRefused(f"the message is for replica {message.to_id}, but this is replica {core.id}")
    sender = message.from_id
    if sender == NO_REPLICA or sender == core.id:
        raise StepRefused("the message has no valid sender")
    kind = message.type
    if kind is _WAKE and message.term < core.term:
        return  # from or to a former leader
    if (core.asleep or core.leading is not None) and not _IS_QUIET[kind]:
        hibernation.rouse(core, sender)
    if message.term < core.term:
        _on_old_term(core, message)
    elif _IS_OF_ELECTION[kind]:
        _on_election(core, message)
    elif message.term > core.term and not _adopt_term(core, message):
        return
    elif _IS_FROM_LEADER[kind]:
        _on_leader(core, message)
    elif kind is not _WAKE:  # WAKE needs no further handling
        _on_peer(core, message)


def _on_election(core: Core, message: Message) -> None:
    if message.type in VOTE_REQUESTS:
        _on_candidate(core, message)
    elif message.term == core.term or _adopt_term(core, message):
        election.on_vote_reply(core, message)


def _adopt_term(core: Core, message: Message) -> bool:
    """Handle a higher term. Returns False if the message needs no further processing."""
    if message.type == MessageType.PRE_VOTE_REPLY and not message.reject:
        return True  # it names the term that we would campaign at
    core.become_follower(message.term, NO_REPLICA)
    return message.type in FROM_LEADER or message.type in VOTE_REPLIES


def _on_old_term(core: Core, message: Message) -> None:
    kind = message.type
    if kind in VOTE_REQUESTS:
        election.refuse(core, message)
    elif kind in (MessageType.APPEND, MessageType.SNAPSHOT) or (kind == MessageType.HEARTBEAT and message.context):
        # After our failed campaign, we ignore the old leader but it would never learn our term. This response makes it
        # step down, so that a new election lets us rejoin (thesis, 4.2.3).
        core.send_durable(Message(MessageType.APPEND_REPLY, to_id=message.from_id, reject=True))
    elif kind in VOTE_REPLIES and message.reject:
        # Rejecting a pre-vote does not raise the term, so a sender stuck in an old term may know a later commit.
        election.learn_commit(core, message)


def _on_candidate(core: Core, message: Message) -> None:
    if message.term > core.term:
        if election.refuses_candidates(core, message):
            return
        if message.type == MessageType.VOTE:
            core.become_follower(message.term, NO_REPLICA)
    election.on_vote_request(core, message)


def _on_leader(core: Core, message: Message) -> None:
    """Handle a message from the current leader."""
    assert core.leading is None, "two leaders in one term"
    if core.diverged_term == core.term:
        return  # see follower.py
    sender = message.from_id
    if core.role is not _FOLLOWER:
        core.become_follower(core.term, sender)
    assert core.leader_id == sender or core.leader_id == NO_REPLICA, "two leaders in one term"
    core.leader_id = sender
    core.gone_leader_id = NO_REPLICA
    core.election_elapsed = 0
    kind = message.type
    if kind is _APPEND:
        follower.on_append(core, message)
    elif kind == MessageType.HEARTBEAT:
        follower.on_heartbeat(core, message)
    elif kind == MessageType.SNAPSHOT:
        follower.on_snapshot(core, message)
    elif kind == MessageType.TIMEOUT_NOW:
        follower.on_timeout_now(core, message)
    elif kind == MessageType.READ_INDEX_REPLY:
        follower.on_read_index_reply(core, message)
    else:
        hibernation.on_sleep(core, message)


def _on_peer(core: Core, message: Message) -> None:
    """Handle a message addressed to the current leader."""
    if core.leading is None:
        raise StepRefused("this replica is not the leader")
    kind = message.type
    progress = core.tracker.progress.get(message.from_id)
    if kind is _APPEND_REPLY and progress is not None:
        leader.on_append_reply(core, message, progress)
        return
    if progress is None:
        # Any response would reset the sender's election timer, and it would never notice that it was removed.
        raise StepRefused(f"replica {message.from_id} is not a member")
    if kind == MessageType.READ_INDEX:
        leader.on_lost(core, message, progress)
        leader.on_read_index(core, message)
    elif kind == MessageType.HEARTBEAT_REPLY:
        leader.on_heartbeat_reply(core, message, progress)
    elif kind == MessageType.SLEEP_REPLY:
        hibernation.on_sleep_reply(core, message, progress)
    else:
        raise StepRefused(f"unknown message type {kind}")
