"""Every update against every known state, and every kind of packet from a sender in every state.

The tables cover the full product, with a fresh core for each row. Expected results follow the rules in the paper, not
the implementation.
"""

import itertools

import pytest

from kvstore.server.gossip.events import MemberChanged
from kvstore.server.gossip.member import MemberState
from kvstore.server.gossip.packet import Ack, Gossip, Nack, Ping, PingRequest, Sync
from tests.server.gossip.cores import ALIVE, DEAD, LEFT, SUSPECT, Core, Crate, bodies, member, node_id, raw_id

KNOWN_STATES = [None, *MemberState]


def core_that_believes(state: MemberState | None, piggyback: Crate | None = None) -> Core:
    """Return a core that has node 1 in `state` at incarnation 5. Node 2 is alive, as a gossip target."""
    core = Core(member(2), piggyback=piggyback, answered=True)
    if state is not None:
        core.hear(member(1, 4), source=2)
        core.hear(member(1, 5, state), source=2)
        assert core.state(1) == state
    core.advance(3 * core.settings.gossip_seconds * core.settings.retransmit_factor)
    assert core.swim.waiting == 0
    assert core.swim.health == 0
    core.sent()
    core.events.clear()
    return core


@pytest.mark.parametrize(
    ("known_state", "reported", "incarnation"), list(itertools.product(KNOWN_STATES, MemberState, [4, 5, 6])), ids=str
)
def test_an_update_from_a_packet(known_state: MemberState | None, reported: MemberState, incarnation: int) -> None:
    core = core_that_believes(known_state)
    before = core.swim.member(node_id(1))
    core.hear(member(1, incarnation, reported), source=2)
    sent = core.advance(0.0)
    if known_state is None:
        believed, spreads = (incarnation, reported), not reported >= DEAD
    elif incarnation > 5 or (incarnation == 5 and reported > known_state):
        believed, spreads = (incarnation, reported), True
    else:
        believed, spreads = (5, known_state), False
    after = core.swim.member(node_id(1))
    assert after is not None
    assert (after.incarnation, after.state) == believed
    assert core.events == ([MemberChanged(before, after)] if before != after else [])
    assert any(news.node == raw_id(1) for each in bodies(sent, Gossip) for news in each.news) == spreads


@pytest.mark.parametrize(("known_state", "reported"), list(itertools.product(KNOWN_STATES, MemberState)), ids=str)
def test_an_update_from_push_pull(known_state: MemberState | None, reported: MemberState) -> None:
    core = core_that_believes(known_state)
    core.swim.pull_state([member(1, 6, reported)], core.now)
    expected = SUSPECT if reported is DEAD and known_state is not None else reported
    assert core.state(1) is expected


@pytest.mark.parametrize(("reported", "incarnation"), list(itertools.product(MemberState, [4, 5, 6])), ids=str)
def test_an_update_about_myself_is_refuted(reported: MemberState, incarnation: int) -> None:
    core = core_that_believes(ALIVE)
    core.hear(member(0, incarnation, reported))
    refuted = incarnation == 6 or (incarnation == 5 and reported is not ALIVE)
    assert core.swim.me.state is ALIVE
    assert core.swim.me.incarnation == (incarnation + 1 if refuted else 5)
    assert core.swim.counters.refutations == refuted
    assert core.swim.health == (refuted and reported in (SUSPECT, DEAD))
    sent = core.advance(0.0)
    assert any(news.node == raw_id(0) for each in sent for news in each.news) == refuted


@pytest.mark.parametrize(("reported", "incarnation"), list(itertools.product(MemberState, [4, 5, 6])), ids=str)
def test_a_leaving_member_does_not_refute(reported: MemberState, incarnation: int) -> None:
    core = core_that_believes(ALIVE)
    core.swim.leave(core.now)
    core.hear(member(0, incarnation, reported))
    assert core.swim.me.state is LEFT
    assert core.swim.me.incarnation == max(incarnation, 5)
    assert core.swim.counters.refutations == 0


@pytest.mark.parametrize("known_state", KNOWN_STATES, ids=str)
def test_every_ping_is_answered_and_suspects_are_notified(known_state: MemberState | None) -> None:
    core = core_that_believes(known_state)
    core.hear(member(3), source=2)  # queue an update
    core.sent()
    core.hear(body=core.ping(1), source=1)
    (answer,) = core.sent()
    assert answer.address == "10.0.0.1:7001"
    assert answer.body == Ack(9, raw_id(0), 0, core.digest)
    reported = [news.node for news in answer.news]
    assert (raw_id(1) in reported) == (known_state in (SUSPECT, DEAD))
    assert (raw_id(3) in reported) == (known_state is not None), "a stranger gets a bare answer"


@pytest.mark.parametrize("known_state", KNOWN_STATES, ids=str)
def test_a_member_with_another_view_gets_the_latest_updates_again(known_state: MemberState | None) -> None:
    core = core_that_believes(known_state)
    core.hear(member(3), source=2)
    core.advance(2.0)
    assert core.swim.waiting == 0
    for digest, reported in ((core.digest, False), (core.digest + 1, True)):
        core.hear(body=Ping(9, raw_id(1), raw_id(0), 0, digest), source=1)
        (answer,) = bodies(core.sent(), Ack)
        assert (raw_id(3) in [news.node for news in answer.news]) is (reported and known_state is not None)


@pytest.mark.parametrize("known_state", KNOWN_STATES, ids=str)
def test_a_request_is_relayed_for_members(known_state: MemberState | None) -> None:
    core = core_that_believes(known_state)
    core.hear(body=PingRequest(9, raw_id(1), raw_id(2)), source=1)
    sent = core.sent()
    if known_state is None:
        assert sent == []
        assert core.swim.counters.refused == {"stranger": 1}
    else:
        (ping,) = sent
        assert ping.address == "10.0.0.2:7001"
        assert isinstance(ping.body, Ping)
        assert ping.body.target == raw_id(2)


@pytest.mark.parametrize("known_state", KNOWN_STATES, ids=str)
def test_members_may_compare_payload(known_state: MemberState | None) -> None:
    core = core_that_believes(known_state)
    core.hear(body=Sync(raw_id(1), b"parts"), source=1)
    assert core.piggyback.asked_about == ([] if known_state is None else [b"parts"])
    assert core.swim.counters.refused.get("stranger", 0) == (known_state is None)


@pytest.mark.parametrize("known_state", KNOWN_STATES, ids=str)
@pytest.mark.parametrize("body", [Ack(9, raw_id(1), 0, 0), Nack(9, raw_id(1)), Gossip()], ids=lambda body: str(body))
def test_unsolicited_packets_have_no_effect(known_state: MemberState | None, body: Ack | Nack | Gossip) -> None:
    core = core_that_believes(known_state)
    view = core.swim.view()
    core.hear(body=body, source=1)
    assert core.sent() == []
    assert core.swim.view() == view
    assert core.events == []


@pytest.mark.parametrize("known_state", KNOWN_STATES, ids=str)
def test_a_ping_for_another_node_is_not_answered(known_state: MemberState | None) -> None:
    """A new process at a departed member's address must not make that member appear alive."""
    core = core_that_believes(known_state)
    core.hear(body=core.ping(1, 7), source=1)
    assert core.sent() == []
    assert core.swim.counters.refused == {"misdirected": 1}
