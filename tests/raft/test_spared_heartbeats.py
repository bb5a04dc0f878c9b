"""Heartbeats are skipped only when redundant. Uses a leader with scripted peers."""

from raft import MessageType

from .lone import Lone, only


def _busy(*peers: int, **settings: object) -> Lone:
    """A leader that has just sent an entry, which these peers have acknowledged."""
    leader = Lone(spare_heartbeats=True, **settings)  # type: ignore[arg-type]
    leader.lead_with_commit()
    leader.tick(2)
    leader.node.propose(b"x")
    leader.drain()
    for peer in peers:
        leader.acknowledge(peer)
    return leader


def test_appends_that_flow_spare_the_heartbeat() -> None:
    leader = _busy(2, 3)
    assert only(leader.tick(), MessageType.HEARTBEAT) == []


def test_the_next_one_comes_well_before_a_peer_would_campaign() -> None:
    """Peers wait at least ten ticks before they campaign."""
    leader = _busy(2, 3)
    assert leader.config.beats_covered == 4
    assert only(leader.tick(4), MessageType.HEARTBEAT) == []
    for _ in range(3):  # no later heartbeat is skipped
        assert len(only(leader.tick(), MessageType.HEARTBEAT)) == 2


def test_with_a_short_election_timeout_an_append_replaces_only_one_heartbeat() -> None:
    leader = _busy(2, 3, election_ticks=4)
    assert only(leader.tick(), MessageType.HEARTBEAT) == []
    assert len(only(leader.tick(), MessageType.HEARTBEAT)) == 2


def test_a_peer_that_does_not_answer_is_asked() -> None:
    """The other peers get the heartbeat too, because a round goes to all of them."""
    leader = _busy(2, 3)
    for ticks in range(4):
        leader.node.propose(b"more")
        leader.drain()
        leader.acknowledge(2)
        assert only(leader.tick(), MessageType.HEARTBEAT) == [], ticks
    leader.node.propose(b"more")
    leader.drain()
    leader.acknowledge(2)
    assert len(only(leader.tick(), MessageType.HEARTBEAT)) == 2


def test_a_peer_that_is_sent_nothing_hears_of_its_leader() -> None:
    """The peer acknowledged recently, but only a message from the leader resets its election timer."""
    leader = _busy(2)
    leader.tick(3)
    leader.acknowledge(3)
    assert only(leader.tick(), MessageType.HEARTBEAT) == []
    assert len(only(leader.tick(), MessageType.HEARTBEAT)) == 2


def test_a_lease_needs_its_rounds() -> None:
    leader = _busy(2, 3, lease_reads=True)
    beats = only(leader.tick(), MessageType.HEARTBEAT)
    assert [beat.lease for beat in beats] == [True, True]


def test_a_read_whose_round_was_lost_is_not_forgotten_while_appends_flow() -> None:
    """The read's round gets no responses. Without the read, this leader would send no heartbeats at all."""
    leader = _busy(2, 3)
    leader.node.read_index(b"read")
    assert len(only(leader.drain(), MessageType.HEARTBEAT)) == 2
    assert only(leader.tick(), MessageType.HEARTBEAT) == []  # the responses may still be in flight
    leader.node.propose(b"y")
    leader.drain()
    for peer in (2, 3):
        leader.acknowledge(peer)
    beats = only(leader.tick(), MessageType.HEARTBEAT)
    assert len(beats) == 2
    leader.step(MessageType.HEARTBEAT_REPLY, context=beats[0].context)
    assert [state.context for ready in leader.readys for state in ready.read_states] == [b"read"]


def test_without_the_setting_every_tick_has_its_heartbeat() -> None:
    leader = Lone()
    leader.lead_with_commit()
    leader.node.propose(b"x")
    leader.drain()
    for peer in (2, 3):
        leader.acknowledge(peer)
    assert len(only(leader.tick(), MessageType.HEARTBEAT)) == 2
