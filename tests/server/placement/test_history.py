"""The operator history across driver changes: written promptly, bounded, and read by the next driver.

The drivers run against scripted leaders (fake_driver.py), and share a dictionary as the meta group's records.
"""

from typing import Any

import pytest

from kvstore.operations import Item
from kvstore.server.placement import history
from kvstore.server.placement.driver import PlacementDriver
from kvstore.server.placement.history import ABANDONED, ABANDONED_WHY, SLOTS, History
from kvstore.server.placement.model.moves import add
from kvstore.server.placement.model.operators import Kind, Operator, State
from tests.server.placement.fake_driver import DriverRig, Leaders
from tests.server.placement.views import view_of, with_shards


class Meta:
    """A stub for the part of ShardState that the history reads."""

    def __init__(self, records: dict[bytes, bytes]) -> None:
        self.records = records

    def scan(self, scan: Any) -> Any:
        items = [Item(key, value, 1, 1, 1) for key, value in sorted(self.records.items())]
        return type("Page", (), {"items": items, "cursor": None})


def read(records: dict[bytes, bytes], wall_ms: int = 0) -> History:
    return History.read(Meta(records), lambda: wall_ms)  # type: ignore[arg-type]


def operator(number: int, text: str = "why") -> Operator:
    view = with_shards(view_of("abcd"), "abc")
    one = Operator(number, add(view, view.shards[2], to="d", kind=Kind.REPAIR, reason=text), began=5.0)
    one.history.append((5.0, f"started: {text}"))
    return one


def describe(one: Operator) -> dict[str, Any]:
    return one.describe(one.began + 1.5, str)


async def test_the_next_driver_reports_its_predecessors_operators() -> None:
    leaders = Leaders("abc", "bca")
    first = DriverRig(leaders, "abcd")
    first.driver = PlacementDriver(leaders, now=first.now, history=read(leaders.records, 1_000_000))
    first.desired = type(first.desired)(draining={"c": "c"})
    await first.seconds(8)
    (done, *_) = [row for row in first.driver.describe() if row["state"] == "done"]
    assert len(leaders.records) == len(first.driver.describe())
    assert sum(leaders.batches) <= 2 * len(leaders.records)  # at most one write at the start and one at the end
    await first.driver.close()

    second = PlacementDriver(leaders, now=50.0, first_id=2_000_001, history=read(leaders.records, 1_060_000))
    rows = {row["id"]: row for row in second.describe()}
    again = rows[done["id"]]
    assert {name: again[name] for name in ("kind", "reason", "state", "steps", "history", "seconds")} == {
        name: done[name] for name in ("kind", "reason", "state", "steps", "history", "seconds")
    }
    assert again["age_seconds"] >= 60
    await second.close()


def test_an_unfinished_operator_is_reported_as_abandoned() -> None:
    book = read({})
    book.note(operator(7))
    writes, states = book.pending_writes(describe)
    assert states == {7: State.RUNNING}
    (row,) = read({write.key: write.value for write in writes}, 9_000).rows()
    assert (row["id"], row["state"], row["error"], row["age_seconds"]) == (7, ABANDONED, ABANDONED_WHY, 10.5)


def test_it_is_written_until_it_is_confirmed_and_then_only_when_it_has_ended() -> None:
    book = read({})
    one = operator(7)
    book.note(one)
    writes, states = book.pending_writes(describe)
    assert book.pending_writes(describe) == (writes, states)
    book.confirmed(states)
    assert book.pending_writes(describe) == ([], {})
    one.end(State.DONE, 9.0)
    book.note(one)
    again, ended = book.pending_writes(describe)
    assert [write.key for write in again] == [write.key for write in writes]  # in place
    book.confirmed({7: State.RUNNING})  # a stale confirmation
    assert book.pending_writes(describe)[1] == ended
    book.confirmed(ended)
    assert book.pending_writes(describe) == ([], {})


def test_the_records_are_a_ring_of_bounded_size() -> None:
    records: dict[bytes, bytes] = {}
    for term in range(3):
        book = read(records)
        for number in range(SLOTS - 50):
            one = operator(term * 1_000 + number, "long " * 1_000)
            one.history += [(6.0, "event " * 1_000)] * 100
            one.end(State.FAILED, 9.0, "because " * 1_000)
            book.note(one)
            writes, states = book.pending_writes(describe)
            records |= {write.key: write.value for write in writes}
            book.confirmed(states)
            assert len(book.found) + number + 1 <= SLOTS or not number
    assert len(records) == SLOTS
    assert max(map(len, records.values())) < 8_192
    ids = sorted(row["id"] for row in read(records).rows())
    assert ids[-1] == 2 * 1_000 + SLOTS - 51
    assert len(ids) == SLOTS
    assert [one for one in ids if one >= 2_000] == list(range(2_000, 2_000 + SLOTS - 50))  # the oldest are gone


def test_a_meta_group_that_takes_nothing_bounds_what_waits() -> None:
    book = read({})
    for number in range(3 * SLOTS):
        book.note(operator(number))
    writes, _ = book.pending_writes(describe)
    assert len(writes) == history.SAVED_MAX
    assert len(book._pending) == SLOTS


def test_records_of_another_version_are_left_out() -> None:
    assert read({b"operators/000": b"\xc1", b"operators/001": b"\x90"}).rows() == []


async def test_a_driver_without_a_quorum_continues_and_writes_later(monkeypatch: pytest.MonkeyPatch) -> None:
    leaders = Leaders("abc")
    placement_service = DriverRig(leaders, "abcd")
    leaders.deaf = True
    placement_service.desired = type(placement_service.desired)(draining={"c": "c"})
    await placement_service.seconds(6)
    assert placement_service.driver.describe()
    assert not leaders.records
    leaders.deaf = False
    await placement_service.seconds(4)
    assert len(leaders.records) == len(placement_service.driver.describe())
    await placement_service.driver.close()
