"""The events that changes produce, and how similar ones are combined.

A table of (before, after, events) gives synthetic routes and members, with one change per row.
"""

import pytest

from kvstore.base.documents import Event
from kvstore.base.shards import Route
from kvstore.server.admin.monitoring.event_log import (
    EVENTS_MAX,
    SHARDS_NAMED_MAX,
    EventLog,
    Kind,
    Level,
    MemberSeen,
    key_text,
)


def route(
    shard: int,
    start: bytes = b"",
    end: bytes = b"",
    *,
    leader: str | None = "n1",
    on: str = "n1 n2 n3",
    conf: int = 1,
    version: int = 1,
) -> Route:
    replicas = tuple((name, f"{name}:1", 1) for name in on.split())
    return Route(shard, 1, start, end, version, conf, 5 if leader else 0, leader, None, replicas)


def member(name: str, state: str = "alive", boots: int = 1) -> MemberSeen:
    return MemberSeen(name * 8, name, state, boots)


def reported(*looks: tuple[list[Route], list[MemberSeen]]) -> list[Event]:
    """Feed the observations to a new event log and return the events that the last one produced."""
    event_log = EventLog()
    number = 0
    for at, (routes, members) in enumerate(looks):
        events = event_log.since(0)
        number = events[-1]["number"] if events else 0
        event_log.look(at, routes, members)
    return event_log.since(number)


NO_LEADER = "shard 2 has no leader; the previous leader was n1"
ROUTES = [
    pytest.param([route(2)], [route(2)], [], id="nothing"),
    pytest.param([], [route(2)], [], id="first seen"),
    pytest.param([route(2)], [route(2, leader="n2")], [(Kind.LEADER, "n2 leads shard 2, replacing n1")], id="leader"),
    pytest.param([route(2)], [route(2, leader=None)], [(Kind.LEADERLESS, NO_LEADER)], id="none"),
    pytest.param(
        [route(2, b"", b"m"), route(3, b"m")],
        [route(2, b"", b"m", leader="n2"), route(3, b"m", leader="n2")],
        [(Kind.LEADER, "n2 leads 2 shards, replacing n1")],
        id="many leaders",
    ),
    pytest.param(
        [route(2)],
        [route(2, b"", b"m", version=2), route(9, b"m", version=2)],
        [(Kind.SPLIT, "shard 2 was split at 'm', the other half is shard 9")],
        id="split",
    ),
    pytest.param(
        [route(2)], [route(2, b"", b"\xff")], [(Kind.SPLIT, "shard 2 was split at b'\\xff'")], id="split, child later"
    ),
    pytest.param(
        [route(2, b"", b"m"), route(9, b"m"), route(4, b"x")],
        [route(2)],
        [(Kind.MERGE, "shard 2 absorbed 2 shards in a merge")],
        id="merge",
    ),
    pytest.param(
        [route(2)],
        [route(2, on="n1 n2 n4", conf=2)],
        [(Kind.REPLICAS, "shard 2: a replica moved from n3 to n4")],
        id="replica moved",
    ),
    pytest.param(
        [route(2, on="n1")],
        [route(2, on="n1 n2", conf=2)],
        [(Kind.REPLICAS, "shard 2: a replica was added on n2")],
        id="replica came",
    ),
    pytest.param(
        [route(2)],
        [route(2, on="n1 n2", conf=2)],
        [(Kind.REPLICAS, "shard 2: a replica was removed from n3")],
        id="replica left",
    ),
    pytest.param([route(2)], [route(2, on="", conf=2)], [], id="a hint without replicas"),
]


@pytest.mark.parametrize(("before", "after", "expected"), ROUTES)
def test_changes_of_routes(before: list[Route], after: list[Route], expected: list[tuple[Kind, str]]) -> None:
    assert [(one["kind"], one["text"]) for one in reported((before, []), (after, []))] == expected


def test_a_leader_is_known_over_the_time_without_one() -> None:
    again = reported(([route(2)], []), ([route(2, leader=None)], []), ([route(2)], []))
    assert [one["text"] for one in again] == ["n1 leads shard 2 again"]
    other = reported(([route(2)], []), ([route(2, leader=None)], []), ([], []), ([route(2, leader="n3")], []))
    assert [one["text"] for one in other] == ["n3 leads shard 2, replacing n1"]


MEMBERS = [
    (member("n2"), member("n2"), None),
    (member("n2"), member("n2", "suspect"), (Level.WARNING, "n2 is suspect: it does not answer probes")),
    (member("n2", "suspect"), member("n2", "dead"), (Level.BAD, "n2 is dead")),
    (member("n2", "dead"), member("n2", boots=2), (Level.INFO, "n2 restarted")),
    (member("n2", "dead"), member("n2"), (Level.GOOD, "n2 is alive again")),
    (member("n2"), member("n2", "left"), (Level.INFO, "n2 has left")),
    (None, member("n2"), (Level.GOOD, "n2 has joined")),
    (None, member("n2", "dead"), None),
]


@pytest.mark.parametrize(("before", "after", "expected"), MEMBERS)
def test_changes_of_members(before: MemberSeen | None, after: MemberSeen, expected: tuple[Level, str] | None) -> None:
    events = reported(([], [before] if before else []), ([], [after]))
    assert [(one["level"], one["text"]) for one in events] == ([expected] if expected else [])


def test_the_first_look_reports_nothing() -> None:
    assert reported(([route(2)], [member("n1"), member("n2", "dead")])) == []


def test_events_are_bounded_and_numbered() -> None:
    event_log = EventLog()
    for number in range(EVENTS_MAX + 10):
        event_log.look(number, [], [member("n2", "dead" if number % 2 else "alive")])
    events = event_log.since(0)
    assert len(events) == EVENTS_MAX
    assert [one["number"] for one in events] == list(range(10, EVENTS_MAX + 10))
    assert [one["at_ms"] for one in event_log.since(EVENTS_MAX + 8)] == [EVENTS_MAX + 9]


def test_an_event_names_a_few_of_many_shards() -> None:
    before = [route(shard, b"%d" % shard, b"%d!" % shard) for shard in range(100, 200)]
    after = [route(shard, b"%d" % shard, b"%d!" % shard, leader="n2") for shard in range(100, 200)]
    (event,) = reported((before, []), (after, []))
    assert (event["count"], len(event["shards"]), event["node"]) == (100, SHARDS_NAMED_MAX, "n2")


@pytest.mark.parametrize(
    ("key", "text"), [(b"a/b", "'a/b'"), (b"\xff\x00", "b'\\xff\\x00'"), (b"k" * 99, "'" + "k" * 44 + "...")]
)
def test_a_key_for_people(key: bytes, text: str) -> None:
    assert key_text(key) == text
