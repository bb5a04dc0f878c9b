"""After a majority is restored from older copies, replicas may have committed different entries at one index."""

import random

import pytest

from raft import Config, ConfState, LogDiverged, MessageType, Role, SnapshotMeta

from .lone import Lone, only

APPEND, HEARTBEAT, SNAPSHOT = MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT


def diverged():
    replica = Lone(terms=[1, 1, 1, 1], commit=4)
    with pytest.raises(LogDiverged):
        replica.append([5], index=2, log_term=1, term=5)
    return replica


@pytest.mark.parametrize("compacted", [0, 2, 4])
@pytest.mark.parametrize(
    ("index", "log_term", "terms"),
    [(2, 1, [5]), (2, 1, [5, 5, 5]), (3, 5, []), (4, 5, []), (4, 5, [5]), (6, 1, [5])],
    ids=["short", "long", "empty", "at-commit", "after-commit", "older-term-later"],
)
def test_an_append_that_contradicts_a_committed_entry_is_reported_and_not_acknowledged(
    index, log_term, terms, compacted
):
    replica = Lone(terms=[1, 1, 2, 2], commit=4, compacted=compacted)
    with pytest.raises(LogDiverged):
        replica.append(terms, index=index, log_term=log_term, term=5)
    assert replica.drain() == []
    assert (replica.node.diverged, replica.node.leader_id, replica.node.last_index) == (True, 0, 4)


@pytest.mark.parametrize(("index", "term"), [(3, 5), (4, 1), (9, 1)])
def test_so_is_a_snapshot(index, term):
    replica = Lone(terms=[1, 1, 2, 2], commit=4)
    assert replica.node.contradicts(index=index, term=term)
    with pytest.raises(LogDiverged):
        replica.step(SNAPSHOT, term=5, snapshot=SnapshotMeta(index, term, ConfState((1, 2, 3))))


def test_the_replica_ignores_that_leader_and_campaigns():
    replica = diverged()
    sent = []
    for _ in range(20):
        assert replica.step(HEARTBEAT, context=bytes(8)) == []
        sent += replica.tick()
    assert only(sent, MessageType.PRE_VOTE) and replica.node.diverged


def test_it_follows_a_later_leader_that_shares_its_log():
    replica = diverged()
    (reply,) = replica.append([6], index=4, log_term=1, term=6)
    assert (reply.reject, reply.index, replica.node.diverged) == (False, 5, True)
    replica.step(HEARTBEAT, commit=5)
    assert not replica.node.diverged


def test_it_can_lead_those_that_share_its_log():
    replica = diverged()
    replica.become_leader()
    assert replica.node.diverged
    replica.acknowledge(3)
    assert not replica.node.diverged


@pytest.mark.parametrize("seed", range(40))
def test_only_a_log_of_another_history_is_a_contradiction(seed):
    rng = random.Random(seed)
    history = sorted(rng.randint(1, 4) for _ in range(10))
    commit = rng.randint(1, 9)
    replica = Lone(terms=history[: rng.randint(commit, 10)], commit=commit, compacted=rng.randint(0, commit))
    for index in range(10):
        replica.append(history[index : rng.randint(index, 10)], index=index, log_term=[0, *history][index], term=5)
    assert not replica.node.diverged
    fork = rng.randrange(commit)
    with pytest.raises(LogDiverged):
        replica.append([6], index=fork, log_term=[0, *history][fork], term=6)


def test_only_the_first_campaign_skips_terms():
    replica = Lone(terms=[3], term_skip=100)
    replica.node.campaign()
    assert {message.term for message in replica.drain()} == {4}
    replica.step(MessageType.PRE_VOTE_REPLY, term=4)
    assert (replica.node.role, replica.node.term) == (Role.CANDIDATE, 104)
    replica.become_candidate()
    assert replica.node.term == 105
    with pytest.raises(ValueError, match="term_skip"):
        Config(replica_id=1, term_skip=-1)
