"""The watch checker accepts correct histories and names the violation in each incorrect one."""

from typing import Any

import pytest

from jepsen.workloads.change_log import Record
from jepsen.workloads.watch_check import Event, Poll, Subscription, WatchCheck
from tests.jepsen.scripted_histories import history

Steps = list[tuple[Any, ...]]
A, B, GONE, C = Record(1, 10, 10, 1), Record(2, 20, 10, 2), Record(None, 30), Record(3, 40, 40, 1)
PROGRESS = Event("progress")


def op(f: str, key: Any, argument: Any, result: Any, outcome: str = "ok") -> Steps:
    process = int(outcome == "info")
    return [(process, "invoke", f, key, argument), (process, outcome, f, key, result)]


def write(*records: Record, outcome: str = "ok") -> Steps:
    return [step for one in records for step in op("write", None, [[1, one.value]], [one.revision], outcome)]


def watch(*, start: int = 0, initial: bool = False, previous: bool = False) -> Steps:
    return op("poll", 0, None, Poll(Subscription(start, 8, initial, previous, True), 0, False, [], None))


def poll(*events: Event | Record, resume: int | None = None, error: str | None = None, f: str = "poll") -> Steps:
    full = [change(one) if isinstance(one, Record) else one for one in events]
    return op(f, 0, None, Poll(None, resume or 0, resume is not None, full, error))


def change(record: Record, previous: Record | None = None, key: int = 1) -> Event:
    return Event("change", key, record, previous)


def listed(record: Record) -> Event:
    return Event("listed", 1, record)


ALL = watch() + write(A, B, GONE, C)
PREVIOUS = watch(previous=True) + write(A, B, GONE, C)
INITIAL = write(A) + watch(initial=True) + write(B)
BATCH = watch() + op("write", None, [[1, 1], [2, 1]], [10, 10]) + op("write", None, [[5, 1]], [10])
CLEARED = watch() + write(A) + op("clear", None, [1, 4], 1) + write(C)
COUNTED = watch() + op("incr", 0, None, 1)

VALID = [
    ALL + poll(A, B, PROGRESS, GONE, C, f="drain"),
    ALL + poll(A, B, GONE) + poll(B, GONE, C, resume=1),
    write(A) + watch() + write(B) + poll(B, f="drain"),
    watch() + write(A, outcome="info") + poll(f="drain"),
    watch() + write(A, outcome="info") + poll(A, f="drain"),
    PREVIOUS + poll(A, change(B, A), change(GONE, B), C),
    INITIAL + poll(listed(A), PROGRESS, B) + poll(listed(B), PROGRESS, resume=0, f="drain"),
    INITIAL + write(GONE) + poll(PROGRESS, f="drain"),
    BATCH + poll(A, change(A, key=2), change(A, key=5)),
    BATCH + poll(A) + poll(change(A, key=5), change(A, key=2), resume=1),
    CLEARED + poll(A, GONE, C),
    CLEARED + op("read", 1, None, [35, None]),
    COUNTED + op("incr", 0, None, None, "info") + poll(change(A, key=0), change(B, key=0)),
    ALL + op("read", 1, None, [29, B]) + op("read", 1, None, [30, None]),
    ALL + op("history", 1, 2, [C, GONE]) + op("history", 1, 9, [C, GONE, B, A]),
    [*ALL, ("nemesis", "invoke", "disk-full", None, None), *poll(A, error="COMPACTED", f="drain")],
]
INVALID = [
    ("change 10 of key 1 was lost", ALL + poll(B)),
    ("change 20 of key 1 was lost", ALL + poll(A, GONE)),
    ("change 30 of key 1 was lost", ALL + poll(A, B, C)),
    ("change 40 of key 1 was lost", ALL + poll(A, B, GONE, f="drain")),
    ("change 40 of key 1 was lost", ALL + poll(f="drain")),
    ("change 20 of key 1 was lost", ALL + poll(A, B) + poll(GONE, resume=1)),
    ("lost between", CLEARED + poll(A, C)),
    ("repeated", ALL + poll(A, A)),
    ("repeated", ALL + poll(A, B) + poll(A, resume=1)),
    ("reordered", ALL + poll(A, B) + poll(A, resume=2)),
    ("invented", watch() + poll(A) + write(A)),
    ("invented", watch() + write(A, outcome="fail") + poll(A)),
    ("invented", watch() + write(A) + poll(A, GONE)),
    ("invented", watch() + write(A, outcome="info") + poll(A, B._replace(value=1))),
    ("invented", COUNTED + poll(change(A, key=0), change(B, key=0))),
    ("like an earlier write", COUNTED + op("incr", 0, None, 1)),
    ("contradicts", ALL + poll(A) + op("read", 1, None, [10, A._replace(version=2)])),
    ("predates", write(A) + watch() + poll(A)),
    ("outside the watched range", watch(start=2) + write(A) + poll(A)),
    ("wrong previous", PREVIOUS + poll(A, B)),
    ("wrong previous", PREVIOUS + poll(A, change(B, A), change(GONE, A))),
    ("not listed", INITIAL + poll(PROGRESS)),
    ("not listed", INITIAL + poll(B)),
    ("listed again", INITIAL + poll(listed(A), listed(B))),
    ("repeated", INITIAL + poll(listed(B), PROGRESS, B)),
    ("lost", INITIAL + poll(f="drain")),
    ("stale", write(A, B) + watch(initial=True) + poll(listed(A))),
    ("together", BATCH + poll(A, change(A, key=5), change(A, key=2))),
    ("last changed at 20", ALL + op("read", 1, None, [25, A])),
    ("last changed at 20", ALL + op("read", 1, None, [25, None])),
    ("change 40 of key 1 was lost", ALL + op("history", 1, 2, [GONE, B])),
    ("change 30 of key 1 was lost", ALL + op("history", 1, 2, [C, B])),
    ("change 10 of key 1 was lost", ALL + op("history", 1, 9, [C, GONE, B])),
    ("COMPACTED without cause", ALL + poll(error="COMPACTED")),
    ("COMPACTED without cause", ALL + op("read", 1, None, [25, "COMPACTED"])),
]


@pytest.mark.parametrize("steps", VALID)
def test_valid_history(steps: Steps) -> None:
    assert WatchCheck(history(*steps)).run() == []


@pytest.mark.parametrize(("violation", "steps"), INVALID)
def test_invalid_history(violation: str, steps: Steps) -> None:
    (complaint,) = WatchCheck(history(*steps)).run()
    assert violation in complaint.text


def test_short_history_excuses_only_the_compacted_error() -> None:
    for steps, complaints in ((poll(A, error="COMPACTED"), 0), (poll(A, C), 1), (poll(A, error="INVALID"), 1)):
        short = history(*ALL, *steps)
        short.meta["keyspace_settings"] = {"history_seconds": 1}
        assert len(WatchCheck(short).run()) == complaints
