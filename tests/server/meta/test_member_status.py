"""The member list combines the membership records with the state from gossip, and neither hides the other."""

import pytest

from kvstore.server.gossip.events import MemberView
from kvstore.server.gossip.member import Member as GossipMember
from kvstore.server.gossip.member import MemberState
from kvstore.server.meta.member_status import census, count_states
from kvstore.server.meta.members import Member, MemberRecord, Records

NODE = "ab" * 16
ALIVE, SUSPECT, DEAD, LEFT = MemberState
BOUND = Records([Member(MemberRecord("n1", NODE, "old:1", {"zone": "old"}, "0.1"), 7)], {})
OTHERS = [Member(MemberRecord("n2", "cd" * 16, "other:1"), 7)]
REMOVED = Records(OTHERS, {NODE: "n1"})
UNBOUND = Records(OTHERS, {})
UNWRITTEN = Records([], {})


def view(state: MemberState, *, name: str = "n1", node: str = NODE, heard: float | None = 99.5) -> MemberView:
    return MemberView(GossipMember(node, name, "new:1", 1_000_000, state, {"zone": "a"}, "0.2"), 90.0, heard, 0.00025)


@pytest.mark.parametrize(
    ("records", "state", "reported"),
    [
        (BOUND, ALIVE, "alive"),
        (BOUND, SUSPECT, "suspect"),
        (BOUND, DEAD, "dead"),
        (BOUND, LEFT, "left"),  # stopped, not removed
        (BOUND, None, "dead"),  # unknown to gossip
        (UNBOUND, ALIVE, "alive"),  # still joining
        (UNBOUND, SUSPECT, "suspect"),
        (UNBOUND, DEAD, None),
        (UNBOUND, LEFT, None),
        (UNBOUND, None, None),
        (REMOVED, ALIVE, None),  # it has not yet learned of its removal
        (REMOVED, LEFT, None),
        (None, ALIVE, "alive"),  # the records are unavailable, so gossip alone decides
        (None, DEAD, "dead"),
        (None, LEFT, "left"),
        (None, None, None),
        (UNWRITTEN, ALIVE, "alive"),  # likewise in a cluster that has only just formed
        (UNWRITTEN, DEAD, "dead"),
    ],
)
def test_table(records: Records | None, state: MemberState | None, reported: str | None) -> None:
    views = [] if state is None else [view(state)]
    rows = census(records, views, 100.0)
    assert [row["state"] for row in rows if row["name"] == "n1"] == ([] if reported is None else [reported])
    assert sum(count_states(rows).values()) == len(rows)


def test_without_records_a_former_node_is_not_listed_beside_its_successor() -> None:
    rows = census(None, [view(LEFT), view(ALIVE, node="f" * 32)], 100.0)
    assert [(row["name"], row["state"]) for row in rows] == [("n1", "alive")]


def test_gossip_overrides_a_nodes_stored_record() -> None:
    (row,) = census(BOUND, [view(ALIVE)], 100.0)
    assert (row["address"], row["labels"], row["version"]) == ("new:1", {"zone": "a"}, "0.2")
    assert (row["round_trip_ms"], row["state_age_ms"], row["heard_age_ms"]) == (0.25, 10_000, 500)
    assert row["incarnation"] == 1_000_000


def test_without_gossip_the_record_is_reported() -> None:
    (row,) = census(BOUND, [], 100.0)
    assert (row["name"], row["node_id"], row["address"]) == ("n1", NODE, "old:1")
    assert (row["labels"], row["version"]) == ({"zone": "old"}, "0.1")
    assert row["incarnation"] is row["round_trip_ms"] is row["state_age_ms"] is row["heard_age_ms"] is None


def test_a_node_that_never_answered_was_not_heard() -> None:
    (row,) = census(BOUND, [view(ALIVE, heard=None)], 100.0)
    assert row["heard_age_ms"] is None


def test_two_nodes_of_one_name_are_both_reported_in_a_certain_order() -> None:
    views = [view(ALIVE, node="cd" * 16), view(ALIVE), view(ALIVE, name="a", node="ff" * 16)]
    rows = census(BOUND, views, 100.0)
    assert [(row["name"], row["node_id"]) for row in rows] == [("a", "ff" * 16), ("n1", NODE), ("n1", "cd" * 16)]
    assert count_states(rows) == {"alive": 3, "suspect": 0, "dead": 0, "left": 0}
