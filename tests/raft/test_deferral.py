"""A busy leader batches the followers' work that no commit waits for. Uses a leader with scripted peers."""

from collections.abc import Callable

import pytest

from raft import ConfChange, ConfChangeKind, ConfChangeSingle, Message, MessageType
from raft.deferral import BATCH_BYTES, BATCH_ENTRIES, BATCH_TICKS, TURN_ENTRIES

from .lone import Lone, only


def _counts(sent: list[Message], peer: int) -> list[int]:
    """The number of entries in each append to the peer."""
    return [len(one.entries) for one in only(sent, MessageType.APPEND) if one.to_id == peer]


def _commit(leader: Lone, data: bytes = b"x") -> list[Message]:
    leader.node.propose(data)
    sent = leader.drain() + leader.acknowledge(2)
    assert leader.node.commit == leader.node.last_index
    return sent


@pytest.fixture
def leader() -> Lone:
    """Leads 2 and the deferred follower 3, which lacks one committed entry."""
    leader = Lone(late_commits=True, spare_heartbeats=True)
    leader.lead_with_commit()
    _commit(leader)
    leader.node.defer_followers()
    leader.acknowledge(3)
    assert _counts(_commit(leader), 3) == []
    return leader


def test_entries_for_the_deferred_follower_and_commit_indexes_travel_in_batches(leader: Lone) -> None:
    sent = [message for _ in range(2 * BATCH_ENTRIES) for message in _commit(leader)]
    assert _counts(sent, 2) == [1] * 2 * BATCH_ENTRIES
    assert _counts(sent, 3) == [BATCH_ENTRIES] * 2
    assert len({message.commit for message in sent}) == 3


def test_a_large_entry_is_not_deferred(leader: Lone) -> None:
    assert _counts(_commit(leader, bytes(BATCH_BYTES)), 3) == [2]


RELEASES: dict[str, Callable[[Lone], object]] = {
    "tick": lambda leader: [leader.node.tick(leader.now_ms) for _ in range(BATCH_TICKS)],
    "resume": lambda leader: leader.node.resume_followers(),
    "commit wanted": lambda leader: leader.node.tell_commit(),
    "unreachable": lambda leader: leader.node.report_unreachable(2),
    "transfer": lambda leader: leader.node.transfer_leader(3),
    "membership": lambda leader: leader.node.propose_conf_change(
        ConfChange((ConfChangeSingle(ConfChangeKind.ADD_LEARNER, 4),))
    ),
}


@pytest.mark.parametrize("event", RELEASES)
def test_the_deferred_follower_catches_up_when_it_is_needed(leader: Lone, event: str) -> None:
    RELEASES[event](leader)
    (append,) = [one for one in only(leader.drain(), MessageType.APPEND) if one.to_id == 3]
    assert (append.entries[-1].index, append.commit) == (leader.node.last_index, leader.node.commit)


def test_a_read_on_the_deferred_follower_does_not_wait_for_the_batch(leader: Lone) -> None:
    heartbeat = only(leader.step(MessageType.READ_INDEX, 3, context=b"read"), MessageType.HEARTBEAT)[0]
    sent = leader.step(MessageType.HEARTBEAT_REPLY, 2, context=heartbeat.context)
    (reply,), (append,) = only(sent, MessageType.READ_INDEX_REPLY), only(sent, MessageType.APPEND)
    assert (append.to_id, append.commit, append.entries[-1].index) == (3, reply.index, reply.index)


def test_a_batch_collects_the_entries_of_several_ticks(leader: Lone) -> None:
    leader.node.tell_commit()
    leader.drain()
    sent = [message for _ in range(2 * BATCH_TICKS) for message in _commit(leader) + leader.tick()]
    assert _counts(sent, 3) == [BATCH_TICKS] * 2


def test_an_idle_group_ends_it(leader: Lone) -> None:
    leader.tick(BATCH_TICKS + 1)
    assert _counts(_commit(leader), 3) == [1]


def test_an_entry_that_waits_a_whole_tick_goes_to_the_deferred_follower(leader: Lone) -> None:
    leader.node.tell_commit()
    leader.drain()
    leader.node.propose_many([b"x", b"y"])
    assert _counts(leader.drain() + leader.tick(), 3) == []
    assert _counts(leader.tick(), 3) == [2]
    leader.acknowledge(3)
    assert leader.node.commit == leader.node.last_index


@pytest.mark.parametrize(("per_tick", "races"), [(1, False), (TURN_ENTRIES // 8, True)])
def test_the_deferred_follower_races_again_after_enough_entries(leader: Lone, per_tick: int, races: bool) -> None:
    for _ in range(leader.config.election_ticks):
        for _ in range(per_tick):
            _commit(leader)
        leader.tick()
    assert (_counts(_commit(leader), 3) == [1]) == races


def test_the_slower_follower_is_deferred_even_if_it_has_responded_since() -> None:
    leader = Lone(late_commits=True)
    leader.lead_with_commit()
    _commit(leader)
    leader.acknowledge(3)
    leader.node.defer_followers()
    assert [one.to_id for one in _commit(leader)] == [2]


def test_followers_that_commit_without_the_leaders_disk_are_not_deferred() -> None:
    leader = Lone(late_commits=True)
    leader.lead_with_commit()
    leader.slow_disk = True
    for _ in range(2):
        leader.node.propose(b"x")
        assert [one.to_id for one in leader.drain()] == [2, 3]
        leader.acknowledge(2)
        leader.acknowledge(3)
        leader.node.defer_followers()
