"""Checks the `etcd` workload. Revisions order all writes, so no search is needed.

    f        key   input                result
    put      key   value                [revision, succeeded, records, expected mod_revision]
    delete   key                        the same
    read     key                        [revision, records]
    scan           whether in the past  [revision, records, whether an empty page had `more`]
    clear                               [revision, number of objects deleted]
    fill           [value, keys]        [revision, number of objects written]
    lease                               as in lease_check.py
    drain                               [revision, records, leases, highest compaction requested, segments by watcher]

Every acknowledged write, event and returned record is evidence of a change. Each check compares one observation with
all the evidence, so a write with an unknown outcome counts exactly if someone saw it.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from jepsen.checker.history import History, Operation, Outcome
from jepsen.workloads.base import Complaint, results
from jepsen.workloads.change_log import disk_was_full
from jepsen.workloads.lease_check import check_lives

ROOT = "/registry/"
OBJECTS = f"{ROOT}pods/"
WRITES = ("put", "delete")


class Record(NamedTuple):
    key: str
    revision: int
    value: str | None  # None for a deletion
    created: int = 0
    version: int = 0
    lease: int = 0


class Segment(NamedTuple):
    """What one watch delivered."""

    prefix: str
    first: int  # its start_revision
    reached: int  # by its events and progress responses
    events: list[tuple[Record, Record | None]]  # each with its prev_kv
    compacted: int  # the compact_revision with which it ended, or 0

    def encode(self) -> list[Any]:
        events = [[list(new), old and list(old)] for new, old in self.events]
        return [self.prefix, self.first, self.reached, events, self.compacted]

    @classmethod
    def decode(cls, row: Sequence[Any]) -> Segment:
        prefix, first, reached, events, compacted = row
        return cls(prefix, first, reached, [(Record(*new), old and Record(*old)) for new, old in events], compacted)


class Changes:
    """All changes for which there is evidence."""

    def __init__(self, history: History) -> None:
        self.complaints: list[Complaint] = []
        self.records: dict[tuple[str, int], tuple[Record, Operation]] = {}
        for one, output in results(history, *WRITES, "read", "scan", "drain"):
            for record in _records(one, output):
                known, other = self.records.setdefault((record.key, record.revision), (record, one))
                if known != record:
                    self.complaints.append(Complaint(f"{record} was also seen as {known}", [one, other]))
        for one, (revision, succeeded, _, _) in results(history, *WRITES):
            if succeeded:
                self._add(Record(str(one.key), revision, None if one.input is None else str(one.input)), one)
        seen_at = {record.value: record.revision for record, _ in self.records.values()}
        acknowledged = {one.line: output[0] for one, output in results(history, "fill")}
        self._shared_values: set[str | None] = {None}
        for one, value, keys in _fills(history):
            self._shared_values.add(value)
            if revision := acknowledged.get(one.line) or seen_at.get(value):  # one of its keys is evidence for all
                for key in keys:
                    self._add(Record(key, revision, value), one)
        self._revisions: dict[str, list[int]] = {}
        self._keys: dict[int, list[str]] = {}
        for key, revision in sorted(self.records):
            self._revisions.setdefault(key, []).append(revision)
            self._keys.setdefault(revision, []).append(key)
        self._whole = self._keys.keys() - _partly_seen(history)  # the revisions of which all changes are known

    def _add(self, written: Record, by: Operation) -> None:
        known, other = self.records.setdefault((written.key, written.revision), (written, by))
        if known.value != written.value:
            self.complaints.append(Complaint(f"{written} was seen as {known}", [by, other]))

    def keys(self, prefix: str) -> list[str]:
        return [key for key in self._revisions if key.startswith(prefix)]

    def between(self, prefix: str, first: int, last: int) -> Iterator[tuple[str, int]]:
        for revision in range(first, last + 1):
            yield from ((key, revision) for key in self._keys.get(revision, ()) if key.startswith(prefix))

    def contradiction(self, key: str, revision: int, claimed: int) -> str | None:
        """Why the key cannot have had the mod_revision `claimed` (0: absent) at this revision."""
        revisions = self._revisions.get(key, [])
        at = bisect_right(revisions, revision)
        last = self.records[key, revisions[at - 1]][0] if at else Record(key, 0, None)
        if claimed:
            wrong = claimed != last.revision
        else:  # an unknown revision may have deleted it
            wrong = last.value is not None and all(one in self._whole for one in range(last.revision, revision + 1))
        return f"{key} had mod_revision {claimed} at revision {revision}, but it was {last}" if wrong else None

    def shared_revisions(self) -> Iterator[Complaint]:
        """Only the keys of one delete or of one fill share a revision."""
        for revision, keys in self._keys.items():
            found = [self.records[key, revision] for key in keys]
            values = {record.value for record, _ in found}
            if len(values) > 1 or (len(found) > 1 and not values <= self._shared_values):
                yield Complaint(f"revision {revision} was given to changes of {keys}", [one for _, one in found])


def _fills(history: History) -> list[tuple[Operation, str, list[str]]]:
    inputs: list[tuple[Operation, Any]] = [(one, one.input) for one in history.operations if one.f == "fill"]
    return [(one, value, keys) for one, (value, keys) in inputs]


def _partly_seen(history: History) -> set[int]:
    """The revisions of deletions that only a watcher of some objects reported. They may have deleted others too."""
    seen: dict[bool, set[int]] = {False: set(), True: set()}
    for _, output in results(history, "drain"):
        for segment in (Segment.decode(row) for rows in output[4] for row in rows):
            seen[OBJECTS.startswith(segment.prefix)] |= {new.revision for new, _ in segment.events if new.value is None}
    return seen[False] - seen[True]


def _records(one: Operation, output: Any) -> Iterator[Record]:
    yield from (Record(*row) for row in output[2 if one.f in WRITES else 1])
    for rows in output[4] if one.f == "drain" else ():
        for segment in map(Segment.decode, rows):
            yield from (record for event in segment.events for record in event if record is not None)


def check_etcd(history: History) -> Iterator[Complaint]:
    changes = Changes(history)
    yield from changes.complaints
    yield from changes.shared_revisions()
    yield from _real_time(history)
    yield from _origins(history, changes)
    yield from check_lives(history)
    yield from _clears(history, changes)
    for one, output in results(history, *WRITES, "read", "scan", "drain"):
        yield from (Complaint(f"the {one.f} at line {one.line} {why}", [one]) for why in _result(one, output, changes))
    for drain, (revision, records, leases, compacted, watchers) in results(history, "drain"):
        problems = [f"{row[0]} outlived its lease" for row in records if Record(*row).lease]
        problems += [f"{leases} leases never ended"] if leases else []
        limit = revision + 1 if disk_was_full(history, drain) else compacted  # it drops the latest change too
        for rows in watchers:
            problems += check_watcher([Segment.decode(row) for row in rows], changes, revision, limit)
        yield from (Complaint(text, [drain]) for text in problems)


def _real_time(history: History) -> Iterator[Complaint]:
    """A revision is at least that of every operation that returned before the call, and a write's is higher."""
    changing = (*WRITES, "clear", "fill")
    current = [pair for pair in results(history, *changing, "read", "scan") if pair[0].input is not True]
    returned = sorted(current, key=lambda pair: pair[0].ret, reverse=True)
    highest, witness = 0, None
    for one, output in sorted(current, key=lambda pair: pair[0].call):
        while returned and returned[-1][0].ret < one.call:
            earlier, (revision, *_) = returned.pop()
            if revision > highest:
                highest, witness = revision, earlier
        if witness is not None and output[0] < highest + (one.f in changing and bool(output[1])):
            text = f"the {one.f} at line {one.line} returned revision {output[0]} after revision {highest} was returned"
            yield Complaint(text, [witness, one])


def _clears(history: History, changes: Changes) -> Iterator[Complaint]:
    """A range delete leaves no object at its revision, and a watcher of all objects gets all its events or none."""
    segments = [Segment.decode(row) for _, output in results(history, "drain") for rows in output[4] for row in rows]
    for one, (revision, deleted) in results(history, "clear"):
        name = f"the clear at line {one.line}"
        for key in changes.keys(OBJECTS):
            if why := changes.contradiction(key, revision, 0):
                yield Complaint(f"{name} shows that {why}", [one])
        for segment in segments:
            covers = deleted and OBJECTS.startswith(segment.prefix) and segment.first <= revision <= segment.reached
            if covers and (events := sum(new.revision == revision for new, _ in segment.events)) != deleted:
                yield Complaint(f"{name} deleted {deleted} keys, but a watch delivered {events} events", [one])


def _origins(history: History, changes: Changes) -> Iterator[Complaint]:
    """Each object's value comes from one put or fill that may have succeeded, and was written once."""
    puts = {(one.key, one.input): one for one in history.operations if one.f == "put"}
    puts |= {(key, value): one for one, value, keys in _fills(history) for key in keys}
    written: dict[str, int] = {}
    for record, seen in changes.records.values():
        if record.value is None or not record.key.startswith(OBJECTS):
            continue
        put: Any = puts.get((record.key, record.value))
        if put is None:
            yield Complaint(f"nobody wrote {record}", [seen])
        elif put.outcome is Outcome.FAILED or (put.known and not put.output[1]):
            yield Complaint(f"the put of {record} was reported as not done", [put, seen])
        elif written.setdefault(record.value, record.revision) != record.revision:
            yield Complaint(f"the put of {record} was also applied at revision {written[record.value]}", [put, seen])


def _result(one: Operation, output: Any, changes: Changes) -> Iterator[str]:
    revision, rows = output[0], output[2 if one.f in WRITES else 1]
    found = {row[0]: row[1] for row in rows}
    keys = changes.keys(OBJECTS if one.f == "scan" else ROOT) if one.key is None else [str(one.key)]
    if [row[0] for row in rows] != sorted(found):
        yield "returned keys twice or out of order"
    if one.f == "scan" and any(output[2:]):  # histories of earlier releases have no such field
        yield "got an empty page that announced more keys"
    if one.f in WRITES:
        succeeded, expected = output[1], output[3]
        if succeeded:
            revision, found = revision - 1, {one.key: expected}
        elif found.get(one.key, 0) == expected:
            yield "failed although its comparison held"
    for key in keys:
        if why := changes.contradiction(key, revision, found.get(key, 0)):
            yield f"shows that {why}"


def check_watcher(segments: Sequence[Segment], changes: Changes, end: int, compacted: int) -> Iterator[str]:
    """The watcher must have reached `end`. History may be missing below `compacted`."""
    for segment in segments:
        name = f"the watch of {segment.prefix} from revision {segment.first}"
        delivered = [(new.key, new.revision) for new, _ in segment.events]
        revisions = [revision for _, revision in delivered]
        if revisions != sorted(revisions) or len(set(delivered)) < len(delivered):
            yield f"{name} repeated or reordered events"
        due = set(changes.between(segment.prefix, segment.first, segment.reached))
        for key, revision in sorted(due ^ set(delivered))[:1]:
            yield f"{name} {'missed' if (key, revision) in due else 'delivered'} the change of {key} at {revision}"
        for new, old in segment.events:
            if old is None and new.revision == segment.first <= compacted:
                continue  # as in etcd, a watch from the compaction revision gets no compacted value
            if why := changes.contradiction(new.key, new.revision - 1, old.revision if old else 0):
                yield f"a prev_kv of {name} shows that {why}"
            elif new.value is not None and new.version != (old.version if old else 0) + 1:
                yield f"{name} delivered {new} after {old}"
        if segment.compacted and not segment.reached < segment.compacted <= compacted:
            yield f"{name} was cancelled at revision {segment.reached} as compacted to {segment.compacted}"
    if (reached := max((max(one.reached, one.compacted) for one in segments), default=0)) < end:
        yield f"a watcher stopped at revision {reached} of {end}"
