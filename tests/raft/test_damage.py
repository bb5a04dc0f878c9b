"""A replica that lost log records stays safe and recovers them.

Uses scripted messages (lone.py). The transcript is data/damaged.txt.
"""

import pytest

from raft import (
    LogLost,
    MessageType,
    Role,
    StepRefused,
)

from .lone import Lone, only

# -- damage


def test_a_damaged_replica_does_not_vote() -> None:
    replica = Lone(terms=[1], barred=True)
    for kind in (MessageType.PRE_VOTE, MessageType.VOTE):
        (reply,) = replica.step(kind, 3, term=2, index=9, log_term=9)
        assert reply.reject
    assert not replica.node.campaign()
    assert not replica.node.campaign_without_prevote()
    assert replica.tick(100) == []
    replica.step(MessageType.TIMEOUT_NOW, 2, term=3)
    assert replica.node.role == Role.FOLLOWER
    assert replica.node.barred
    replica.node.unbar()
    replica.node.forget_leader()
    assert not replica.step(MessageType.VOTE, 3, term=4, index=9, log_term=9)[0].reject


def test_a_removed_replica_gets_no_read_index():
    """A response would count as contact with a leader, and its node would never collect the replica."""
    leader = Lone()
    leader.lead_with_commit()
    with pytest.raises(StepRefused, match="not a member"):
        leader.step(MessageType.READ_INDEX, 9, context=b"r", lost=1)
    assert leader.drain() == []
    assert only(leader.step(MessageType.READ_INDEX, 2, context=b"r"), MessageType.HEARTBEAT)


def test_a_damaged_replica_says_so() -> None:
    """Every heartbeat response and read request reports the loss until recovery, since any one may be dropped."""
    replica = Lone(terms=[1], barred=True)
    for _ in range(2):
        (reply,) = replica.step(MessageType.HEARTBEAT, commit=4, context=bytes(8))
        assert (reply.lost != 0, reply.index) == (True, 1)
        assert replica.node.commit == 1
        (reply,) = replica.append([], index=4, log_term=1)
        assert (reply.reject, reply.reject_hint) == (True, 1)
    replica.node.read_index(b"r")
    (asked,) = replica.drain()
    assert (asked.lost != 0, asked.index) == (True, 1)
    replica.slow_disk = True
    replica.append([1], index=1, log_term=1)
    (reply,) = replica.step(MessageType.HEARTBEAT, commit=1, context=bytes(8))
    assert reply.index == 1, "what is not on disk yet is not there"
    replica.finish_writes()
    (reply,) = replica.step(MessageType.HEARTBEAT, commit=2, context=bytes(8))
    assert (reply.lost != 0, reply.index) == (True, 2)
    replica.node.unbar()
    (reply,) = replica.step(MessageType.HEARTBEAT, commit=2, context=bytes(8))
    assert reply.lost == 0


def test_each_start_has_another_number() -> None:
    numbers = {Lone(barred=True, seed=seed).node._core.lost for seed in range(20)}
    assert len(numbers) == 20
    assert 0 not in numbers


def test_a_healthy_replica_that_lost_something_stops() -> None:
    replica = Lone(terms=[1])
    with pytest.raises(AssertionError, match="lost"):
        replica.step(MessageType.HEARTBEAT, commit=4)


@pytest.mark.parametrize("barred", [False, True])
def test_a_heartbeat_does_not_commit_the_tail_of_an_earlier_leader(barred: bool) -> None:
    replica = Lone(terms=[1, 1, 1], commit=1, barred=barred)
    (reply,) = replica.step(MessageType.HEARTBEAT, term=2, commit=3, context=bytes(8))
    assert replica.node.commit == 1
    assert reply.index == (1 if barred else 0)


def test_a_conflict_at_an_acknowledged_index_proves_a_loss() -> None:
    replica = Lone(terms=[1, 1, 1], commit=1)
    replica.step(MessageType.HEARTBEAT, term=2, commit=3)
    assert replica.append([], index=5, log_term=2)[0].reject  # an earlier append may just have been dropped
    with pytest.raises(LogLost):
        replica.append([], index=3, log_term=2)


@pytest.mark.parametrize("index", [2, 3])
def test_a_request_to_sleep_at_an_unknown_entry_proves_a_loss(index: int) -> None:
    with pytest.raises(LogLost):
        Lone(terms=[1, 1]).step(MessageType.SLEEP, term=2, index=index, log_term=2, commit=index)


def test_a_candidate_that_is_barred_does_not_win() -> None:
    replica = Lone()
    replica.become_candidate()
    replica.node.bar()
    replica.step(MessageType.VOTE_REPLY, 2)
    assert replica.node.role == Role.FOLLOWER


def test_a_healed_replica_does_not_vote_in_a_term_whose_vote_it_may_have_lost() -> None:
    replica = Lone(terms=[1], barred=True)
    replica.append([5], index=1, log_term=1, term=5)
    replica.node.unbar()
    replica.node.forget_leader()
    assert replica.step(MessageType.VOTE, 3, term=5, index=9, log_term=5)[0].reject
    assert replica.log.initial_state()[0].vote


def _leader() -> Lone:
    """A leader with 6 entries, all acknowledged by replica 2."""
    leader = Lone()
    leader.lead_with_commit()
    leader.node.propose_many([b"x"] * 5)
    leader.drain()
    leader.acknowledge(2)
    return leader


@pytest.mark.parametrize("kind", [MessageType.HEARTBEAT_REPLY, MessageType.READ_INDEX])
def test_a_leader_sends_again_what_was_lost(kind: MessageType) -> None:
    """The leader keeps its commit index, and resends nothing once the replica has the entries again."""
    leader = _leader()
    assert leader.node.commit == 6
    sent = leader.step(kind, 2, lost=7, index=3)
    (message,) = only(sent, MessageType.APPEND)
    assert (message.index, len(message.entries)) == (3, 3)
    assert leader.node.status().progress[2].match == 0
    assert leader.node.commit == 6
    leader.acknowledge(2)
    assert leader.node.status().progress[2].match == 6
    assert only(leader.step(kind, 2, lost=7, index=6), MessageType.APPEND) == []


def test_acknowledgements_of_lost_entries_do_not_count() -> None:
    """After the leader answers the replica's read, an acknowledgement from before the loss must not commit anything.

    The replica considers itself recovered once its log reaches the returned read index.
    """
    leader = Lone()
    leader.lead_with_commit()
    leader.slow_disk = True
    leader.node.propose(b"x")
    leader.drain()
    leader.acknowledge(2)
    assert leader.node.commit == 1, "2 has it, the leader's own disk has not"
    leader.step(MessageType.READ_INDEX, 2, lost=7, index=1, context=b"r")
    leader.finish_writes()
    assert leader.node.commit == 1
    leader.acknowledge(2)
    assert leader.node.commit == 2


def test_it_begins_again_once_for_each_loss() -> None:
    """Otherwise duplicated and reordered reports of one loss would restart replication repeatedly."""
    leader = _leader()
    assert leader.step(MessageType.HEARTBEAT_REPLY, 2, lost=7, index=3) != []
    leader.acknowledge(2)
    for index in (3, 4, 2):
        assert leader.step(MessageType.HEARTBEAT_REPLY, 2, lost=7, index=index) == []
    assert leader.node.status().progress[2].match == 6
    assert leader.step(MessageType.HEARTBEAT_REPLY, 2, lost=9, index=1) != []
    assert leader.node.status().progress[2].match == 0


def test_a_loss_of_what_was_never_acknowledged() -> None:
    """The replica still has everything that it acknowledged, so replication does not restart."""
    leader = _leader()
    assert leader.step(MessageType.HEARTBEAT_REPLY, 2, lost=7, index=6) == []
    assert leader.node.status().progress[2].match == 6
