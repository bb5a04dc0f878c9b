"""Support epochs: who receives one, what ends it, and what it allows a leader to do.

Uses single replicas with scripted messages. Two replicas represent two groups on one node.
"""

import random
from collections.abc import Callable

import pytest

from raft import MessageType
from raft.read_only import encode_round
from raft.support import Support
from tests.raft.lone import Lone


def follower(support: Support, **settings: object) -> tuple[Lone, int]:
    """A follower of leader 2 in term 1 that was asked for its support epoch, and the epoch that it returned."""
    lone = Lone(term=1, **settings)  # type: ignore[arg-type]
    lone.node.offer_support(support)
    (reply,) = lone.step(MessageType.HEARTBEAT, context=encode_round(1), support=1)
    return lone, reply.support


def test_all_replicas_of_a_node_report_one_epoch() -> None:
    support = Support(random.Random(1))
    (_, first), (_, second) = follower(support), follower(support)
    assert first == second == support.epoch > 0


def test_a_follower_reports_no_support_unless_asked() -> None:
    lone, _ = follower(Support(random.Random(1)))
    (reply,) = lone.step(MessageType.HEARTBEAT, context=encode_round(2))
    assert not reply.support


@pytest.mark.parametrize(
    "leave",
    [
        lambda lone: lone.step(MessageType.VOTE, 3, term=2, transfer=True),
        lambda lone: lone.step(MessageType.HEARTBEAT, 3, term=2, context=encode_round(1)),
        lambda lone: lone.node.campaign_without_prevote(),
        lambda lone: lone.node.withdraw_support(),
    ],
    ids=["votes", "follows another", "campaigns", "ends"],
)
def test_the_epoch_ends_when_one_of_them_leaves_its_term(leave: Callable[[Lone], object]) -> None:
    support = Support(random.Random(1))
    (stays, epoch), (leaves, _) = follower(support), follower(support)
    stays.step(MessageType.HEARTBEAT, context=encode_round(2))
    stays.step(MessageType.PRE_VOTE, 3, term=2)
    stays.tick(3)
    assert support.epoch == epoch
    leave(leaves)
    assert support.epoch != epoch


def test_one_that_is_not_counted_on_ends_nothing() -> None:
    support = Support(random.Random(1))
    lone, _ = follower(support)
    lone.node.campaign_without_prevote()
    epoch = support.epoch
    lone.drain()
    lone.step(MessageType.HEARTBEAT, 3, term=5, context=encode_round(1))
    assert support.epoch == epoch


def leader(**settings: object) -> Lone:
    lone = Lone(shared_rounds=True, **settings)  # type: ignore[arg-type]
    lone.become_leader()
    return lone


def ask(lone: Lone) -> list[int]:
    """Start a read round and return the voters that are asked for their support epoch."""
    lone.node.read_index(b"read")
    return [one.to_id for one in lone.drain() if one.type == MessageType.HEARTBEAT and one.support]


def test_a_leader_learns_it_with_a_round_of_reads_and_needs_no_other_one() -> None:
    lone = leader()
    assert lone.node.shared_read_index([2]) is None, "nothing of its term is committed"
    lone.acknowledge(2)
    assert lone.node.shared_read_index([2]) is None
    assert ask(lone) == [2, 3]
    lone.step(MessageType.HEARTBEAT_REPLY, 2, context=encode_round(99), support=7)
    assert lone.node.shared_read_index([2]) == lone.node.commit
    assert lone.node.shared_read_index([2, 3]) is None
    assert ask(lone) == [3]
    assert lone.node.has_support(2, 7, term=lone.node.term)


def test_another_epoch_is_none_and_is_asked_for_again() -> None:
    lone = leader()
    lone.acknowledge(2)
    ask(lone)
    lone.step(MessageType.HEARTBEAT_REPLY, 2, context=encode_round(99), support=7)
    assert not lone.node.has_support(2, 8, term=lone.node.term)
    assert lone.node.shared_read_index([2]) is None
    assert ask(lone) == [2, 3]


def test_it_counts_for_one_leadership() -> None:
    lone = leader()
    lone.acknowledge(2)
    ask(lone)
    lone.step(MessageType.HEARTBEAT_REPLY, 2, context=encode_round(99), support=7)
    lone.step(MessageType.HEARTBEAT, 3, term=lone.node.term + 1, context=encode_round(1))
    assert not lone.node.has_support(2, 7, term=lone.node.term)
    lone.become_leader()
    lone.acknowledge(2)
    assert lone.node.shared_read_index([2]) is None
    ask(lone)
    lone.step(MessageType.HEARTBEAT_REPLY, 2, context=encode_round(99), support=7)
    assert lone.node.has_support(2, 7, term=lone.node.term)
    assert not lone.node.has_support(2, 7, term=lone.node.term - 2), "another one may have led between"


def test_a_lease_takes_rounds_of_its_own() -> None:
    lone = leader(lease_reads=True)
    lone.acknowledge(2)
    assert ask(lone) == []
    assert lone.node.shared_read_index([2]) is None
