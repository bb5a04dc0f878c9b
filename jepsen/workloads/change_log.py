"""Reconstructs each key's changes from the writes and observations of the watch workload.

Keys are numbers, in key groups of GROUP_KEYS. A group's first key is a counter, which is only incremented by one.

Invariant: a put's value is unique, and so is an increment's result. A record therefore identifies its write.
"""

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from typing import Any, NamedTuple

from jepsen.checker.history import History, Operation, Outcome
from kvstore.base.limits import HISTORY_SECONDS_DEFAULT

GROUP_KEYS = 4
COMPACTED = "COMPACTED"


def is_counter(key: int) -> bool:
    return key % GROUP_KEYS == 0


def disk_was_full(history: History, operation: Operation) -> bool:
    """A full disk drops history."""
    return any(one.f == "disk-full" and (one.begin_ns or 0) <= (operation.ret_ns or 0) for one in history.annotations)


def may_be_compacted(history: History, operation: Operation) -> bool:
    """Whether the store may have dropped history. Entry timestamps, which age it, may run at twice real time."""
    return (
        bool(history.meta.get("keyspace_settings"))
        or disk_was_full(history, operation)
        or (operation.ret_ns or 0) > HISTORY_SECONDS_DEFAULT * 1e9 / 2
    )


class Record(NamedTuple):
    value: int | None  # None = deleted
    revision: int
    created: int = 0
    version: int = 0

    def mark(self, key: int) -> int:
        """What the write returned. It rises with each change of the key."""
        return self.version if is_counter(key) else self.revision

    def follows(self, before: Record | None) -> bool:
        """Whether this can be the next change. None is an absent key."""
        if before is None or before.value is None:
            return (self.created, self.version) == (self.revision, 1)
        return self.value is None or (self.created, self.version) == (before.created, before.version + 1)


class KeyLog:
    """The changes of one key, by mark. Changes whose outcome is unknown appear only once they are observed."""

    def __init__(self, key: int) -> None:
        self.key = key
        self.marks: list[int] = []  # ascending
        self.values: dict[int, int | None] = {}
        self.writers: dict[int, Operation] = {}
        self.deletes: list[Operation] = []  # all that may have taken effect
        self._unplaced: dict[int | None, list[Operation]] = defaultdict(list)  # writes without a mark, by value
        self._records: dict[int, Record] = {}

    def write(self, operation: Operation, value: int | None, mark: int | None) -> str | None:
        """Add a write, and return the contradiction if there is one. A mark of None is unknown."""
        if value is None:
            self.deletes.append(operation)
        if mark is None:
            self._unplaced[value].append(operation)
            return None
        if mark in self.values:
            return f"returned {mark}, like an earlier write"
        self._add(mark, value)
        self.writers[mark] = operation
        return None

    def _add(self, mark: int, value: int | None) -> None:
        insort(self.marks, mark)
        self.values[mark] = value

    def observe(self, record: Record, by: Operation) -> str | None:
        """Add an observation, and return the contradiction if there is one. All writes must have been added."""
        mark = record.mark(self.key)
        known = self._records.setdefault(mark, record)
        if known != record:
            return f"contradicts {known}"
        if mark in self.values:
            writer = self.writers.get(mark)
            explained = self.values[mark] == record.value and (writer is None or writer.call < by.ret)
        else:
            explained = self._explain(mark, record.value, by)
            self._add(mark, record.value)
        return None if explained else "was invented: no write explains it"

    def _explain(self, mark: int, value: int | None, by: Operation) -> bool:
        if value is None:
            return self.may_be_deleted(self.before(mark), by)
        writes = self._unplaced[0 if is_counter(self.key) else value]
        return bool(writes) and writes.pop(0).call < by.ret and (value == mark or not is_counter(self.key))

    def may_be_deleted(self, mark: int, by: Operation) -> bool:
        """Whether a delete with an unknown revision may have followed this change."""
        began = self.writers[mark].call if mark in self.writers else -1
        return any(began < one.ret and one.call < by.ret for one in self._unplaced[None])

    def before(self, mark: int) -> int:
        """The last mark below this one, or 0."""
        place = bisect_left(self.marks, mark)
        return self.marks[place - 1] if place else 0

    def acknowledged(self, position: int, *, above: int = 0) -> int:
        """The last mark beyond `above` whose write had returned at this position in the history, or 0."""
        later = reversed(self.marks[bisect_right(self.marks, above) :])
        return next((mark for mark in later if mark in self.writers and self.writers[mark].ret < position), 0)

    def began_after(self, position: int, *, upto: int) -> int:
        """A mark, at most `upto`, whose write began after this position in the history, or 0."""
        return next((mark for mark, one in self.writers.items() if mark <= upto and one.call > position), 0)


class ChangeLog(dict[int, KeyLog]):
    def __missing__(self, key: int) -> KeyLog:
        return self.setdefault(key, KeyLog(key))


def changes_of(operation: Any) -> list[tuple[int, int | None, int | None]]:
    """(key, value, mark) of each change that an Operation may have made. An unknown increment has the value 0."""
    if operation.outcome is Outcome.FAILED:
        return []
    if operation.f == "incr":
        return [(operation.key, operation.output or 0, operation.output)]
    if operation.f == "clear":
        return [(key, None, None) for key in range(*operation.input)]
    if operation.f == "write":
        marks = operation.output or [None] * len(operation.input)
        return [(key, value, mark) for (key, value), mark in zip(operation.input, marks, strict=True) if mark != 0]
    return []
