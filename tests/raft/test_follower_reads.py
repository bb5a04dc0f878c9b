"""A follower's request for a read index confirms the leader, if the two are a quorum."""

import pytest

from raft import MessageType

from .lone import Lone, only


def ask(leader, *, from_id=2, support=1):
    sent = leader.step(MessageType.READ_INDEX, from_id, context=b"read", support=support)
    return [one.index for one in only(sent, MessageType.READ_INDEX_REPLY)]


def test_two_of_three_need_no_round():
    leader = Lone()
    leader.lead_with_commit()
    assert ask(leader) == [leader.node.commit]


@pytest.mark.parametrize(
    ("members", "request_"),
    [({"voters": (1, 2, 3, 4)}, {}), ({"learners": (4,)}, {"from_id": 4}), ({}, {"support": 0})],
    ids=["no quorum", "learner", "not offered"],
)
def test_otherwise_the_read_waits_for_a_round(members, request_):
    leader = Lone(**members)
    leader.lead_with_commit()
    assert ask(leader, **request_) == []


def test_a_new_leader_first_commits_an_entry():
    leader = Lone()
    leader.become_leader()
    assert ask(leader) == []


@pytest.mark.parametrize("barred", [False, True])
def test_a_replica_that_may_have_forgotten_a_term_does_not_count(barred):
    follower = Lone(term=1, barred=barred)
    follower.step(MessageType.HEARTBEAT)
    follower.node.read_index(b"read")
    (request,) = only(follower.drain(), MessageType.READ_INDEX)
    assert request.support == (not barred)
