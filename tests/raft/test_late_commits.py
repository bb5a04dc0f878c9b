"""The commit index is piggybacked unless it is requested or awaited. Uses a leader with scripted peers."""

from raft import Message, MessageType

from .lone import Lone, only


def _commits_sent(sent: list[Message]) -> list[tuple[int, int]]:
    """(peer, commit index) of each heartbeat that carries only the commit index."""
    return [(one.to_id, one.commit) for one in only(sent, MessageType.HEARTBEAT) if not one.context]


def _committed(**settings: object) -> tuple[Lone, list[Message]]:
    """A leader of 1, 2, 3 that committed an entry on 2's acknowledgement, and the messages that it then sent."""
    leader = Lone(late_commits=True, **settings)  # type: ignore[arg-type]
    leader.lead_with_commit()
    leader.acknowledge(3)
    leader.node.propose(b"x")
    leader.drain()
    sent = leader.acknowledge(2)
    assert leader.node.commit == leader.node.last_index
    return leader, sent


def test_it_waits_until_it_is_asked_for() -> None:
    leader, sent = _committed()
    commit = leader.node.commit
    assert sent == []
    assert leader.acknowledge(3) == []
    leader.node.tell_commit()
    assert _commits_sent(leader.drain()) == [(2, commit), (3, commit)]
    leader.node.tell_commit()
    assert leader.drain() == []


def test_a_follower_without_the_entry_is_notified_later() -> None:
    """Its append is in progress. It gets the commit index once it has the entry."""
    leader, _ = _committed()
    leader.node.tell_commit()
    assert _commits_sent(leader.drain()) == [(2, leader.node.commit)]
    assert _commits_sent(leader.acknowledge(3)) == [(3, leader.node.commit)]
    assert leader.acknowledge(3) == []


def test_the_next_append_carries_it() -> None:
    leader, _ = _committed()
    leader.acknowledge(3)
    commit = leader.node.commit
    leader.node.propose(b"y")
    assert [one.commit for one in only(leader.drain(), MessageType.APPEND)] == [commit, commit]
    leader.node.tell_commit()
    assert leader.drain() == []


def test_a_heartbeat_carries_it() -> None:
    leader, _ = _committed()
    commit = leader.node.commit
    assert [one.commit for one in only(leader.tick(), MessageType.HEARTBEAT) if one.to_id == 2] == [commit]
    leader.node.tell_commit()
    assert leader.drain() == []
    assert _commits_sent(leader.acknowledge(3)) == [(3, commit)]  # 3 acknowledged the entry after the heartbeat


def test_it_goes_before_the_read_index_that_rests_on_it() -> None:
    """The round excludes the requesting follower; otherwise its heartbeat would already carry the commit index."""
    leader, _ = _committed()
    commit = leader.node.commit
    leader.node.step(Message(MessageType.READ_INDEX, to_id=1, from_id=2, term=leader.node.term, context=b"read"))
    assert leader.node.start_round({3})
    (beat,) = leader.node.take_messages()
    sent = leader.step(MessageType.HEARTBEAT_REPLY, from_id=3, context=beat.context)
    to_asker = [one for one in sent if one.to_id == 2]
    assert [one.type for one in to_asker] == [MessageType.HEARTBEAT, MessageType.READ_INDEX_REPLY]
    assert (to_asker[0].commit, to_asker[1].index) == (commit, commit)


def test_a_follower_that_asks_before_it_has_the_entry_gets_it_with_its_acknowledgement() -> None:
    leader, _ = _committed()
    commit = leader.node.commit
    leader.node.step(Message(MessageType.READ_INDEX, to_id=1, from_id=3, term=leader.node.term, context=b"read"))
    assert leader.node.start_round({2})
    (beat,) = leader.node.take_messages()
    sent = leader.step(MessageType.HEARTBEAT_REPLY, from_id=2, context=beat.context)
    assert [(one.type, one.index) for one in sent if one.to_id == 3] == [(MessageType.READ_INDEX_REPLY, commit)]
    assert _commits_sent(leader.acknowledge(3)) == [(3, commit)]


def test_a_follower_has_no_commit_to_broadcast() -> None:
    replica = Lone(late_commits=True)
    replica.node.tell_commit()
    assert replica.drain() == []


def test_a_push_reaches_a_follower_whose_acknowledgement_is_outstanding() -> None:
    leader, _ = _committed()
    commit = leader.node.commit
    leader.node.push_commit()
    sent = leader.drain()
    assert _commits_sent(sent) == [(2, commit)]
    appends = [(one.to_id, one.index, one.commit, one.entries) for one in only(sent, MessageType.APPEND)]
    assert appends == [(3, commit, commit, ())]
    leader.node.push_commit()
    assert leader.drain() == leader.acknowledge(3) == []
