"""A node connects to exactly the nodes that share a group with it, and to former ones for a while longer.

Random histories of descriptor changes are compared with a full recount.
"""

import random
from dataclasses import dataclass

import pytest

from kvstore.base.shards import Replica, ReplicaRole, ShardDescriptor
from kvstore.server.multiraft.peer_set import PeerSet

LINGER_MS = 1_000


@dataclass
class State:
    descriptor: ShardDescriptor


def state(group: int, nodes: str, learners: str = "") -> State:
    """Each letter names a node. The local node is `a`."""
    roles = [(node, ReplicaRole.VOTER) for node in nodes] + [(node, ReplicaRole.LEARNER) for node in learners]
    replicas = tuple(Replica(node, number, role) for number, (node, role) in enumerate(roles, 1))
    return State(ShardDescriptor(group, 1, b"a", b"b", 1, 1, replicas))


@pytest.fixture
def neighbours() -> PeerSet:
    return PeerSet("a", linger_ms=LINGER_MS)


def test_a_learner_counts_at_once(neighbours: PeerSet) -> None:
    neighbours.settle(1, state(1, "abc"), 0)
    assert neighbours.grew
    assert neighbours.nodes(0) == ["b", "c"]
    assert not neighbours.grew
    neighbours.settle(1, state(1, "abc", "d"), 5)
    assert neighbours.grew
    assert neighbours.nodes(5) == ["b", "c", "d"]


def test_a_former_one_lingers(neighbours: PeerSet) -> None:
    neighbours.settle(1, state(1, "abc"), 0)
    neighbours.settle(2, state(2, "abd"), 0)
    neighbours.nodes(0)
    neighbours.settle(1, state(1, "ab"), 100)
    assert neighbours.nodes(100 + LINGER_MS - 1) == ["b", "c", "d"]
    assert neighbours.nodes(100 + LINGER_MS) == ["b", "d"]
    neighbours.drop(2, 5_000)
    assert neighbours.nodes(5_000 + LINGER_MS) == ["b"]  # still shared by group 1
    assert not neighbours.grew


def test_a_peer_that_returns_in_time_causes_no_change(neighbours: PeerSet) -> None:
    neighbours.settle(1, state(1, "abc"), 0)
    neighbours.nodes(0)
    neighbours.settle(1, state(1, "ab"), 100)
    neighbours.settle(1, state(1, "abc"), 200)
    assert not neighbours.grew
    assert neighbours.nodes(10_000) == ["b", "c"]


def test_a_replica_without_state_has_no_neighbours(neighbours: PeerSet) -> None:
    neighbours.settle(1, None, 0)
    assert neighbours.nodes(0) == []
    neighbours.settle(1, state(1, "abc"), 0)
    neighbours.settle(1, None, 100)
    assert neighbours.nodes(100 + LINGER_MS) == []
    neighbours.drop(7, 0)  # never seen


@pytest.mark.parametrize("seed", range(50))
def test_any_history_comes_to_the_same_as_counting_again(seed: int, neighbours: PeerSet) -> None:
    rng = random.Random(seed)
    held: dict[int, State | None] = {}
    reported: list[str] = []
    expected: set[str] = set()
    for _ in range(60):
        group = rng.randint(1, 4)
        if rng.random() < 0.2:
            held.pop(group, None)
            neighbours.drop(group, 0)
        else:
            held[group] = None if rng.random() < 0.2 else state(group, "".join(rng.sample("abcdef", rng.randint(1, 4))))
            neighbours.settle(group, held[group], 0)
        expected = {place.node for one in held.values() if one for place in one.descriptor.replicas} - {"a"}
        assert neighbours.grew or expected <= set(reported)
        if rng.random() < 0.5:
            reported = neighbours.nodes(0)
            assert expected <= set(reported)
    assert set(neighbours.nodes(LINGER_MS)) == expected
