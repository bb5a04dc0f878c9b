"""Checks that every watch, past read and key history is a gapless excerpt of the same changes.

operation  key      input                         output
write               [[key, value or null], ...]   a revision for each; 0 = nothing to delete
clear               [start, end]
incr       key                                    the sum
read       key                                    [revision, Record or null or "COMPACTED"]
history    key      limit                         Records, newest first
poll       watcher                                Poll
drain      watcher                                Poll, which must reach every acknowledged write
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from jepsen.checker.history import NEVER, History, Operation, Value
from jepsen.workloads.base import Complaint
from jepsen.workloads.change_log import COMPACTED, GROUP_KEYS, ChangeLog, KeyLog, Record, changes_of, may_be_compacted


class Subscription(NamedTuple):
    start: int
    end: int
    initial: bool
    previous: bool
    progress: bool

    @property
    def keys(self) -> range:
        return range(self.start, self.end)


class Event(NamedTuple):
    kind: str  # "listed", "change" or "progress"
    key: int = -1
    record: Record | None = None
    previous: Record | None = None


class Poll(NamedTuple):
    subscription: Subscription | None  # starts a new stream
    offset: int  # the events continue the stream's first `offset`; later ones were discarded
    resumed: bool  # from a token
    events: Sequence[Event]
    error: str | None  # ends the stream

    @classmethod
    def decode(cls, output: Any) -> Poll:
        subscription, offset, resumed, events, error = output
        decoded = [Event(kind, key, new and Record(*new), old and Record(*old)) for kind, key, new, old in events]
        return cls(subscription and Subscription(*subscription), offset, resumed, decoded, error)


class WatchCheck:
    def __init__(self, history: History) -> None:
        self.counts: Counter[str] = Counter()
        self._history = history
        self._log = ChangeLog()
        self._streams: dict[Value, _Stream] = {}

    def run(self) -> list[Complaint]:
        return [Complaint(f"the {one.f} at line {one.line}: {text}", [one]) for one, text in self._violations()]

    def _violations(self) -> Iterator[tuple[Operation, str]]:
        for one in self._history.operations:
            for key, value, mark in changes_of(one):
                if text := self._log[key].write(one, value, mark):
                    yield one, f"key {key} {text}"
        known = sorted((one for one in self._history.operations if one.known), key=lambda one: one.ret)
        for one in known:
            for key, record in _observations(one):
                if text := self._log[key].observe(record, one):
                    yield one, f"{record} of key {key} {text}"
        checks = {"read": self._read, "history": self._key_history, "poll": self._poll, "drain": self._poll}
        for one in known:
            if one.f in checks and one.output is not None:
                yield from ((one, text) for text in checks[one.f](one))

    def _error(self, operation: Operation, error: str) -> Iterator[str]:
        if error == COMPACTED and may_be_compacted(self._history, operation):
            self.counts["compacted"] += 1
        else:
            yield f"failed with {error} without cause"

    def _read(self, read: Any) -> Iterator[str]:
        revision, found = read.output
        if found == COMPACTED:
            yield from self._error(read, found)
            return
        self.counts["past_reads"] += 1
        log = self._log[read.key]
        expected = log.before(revision + 1)
        if found is None:
            right = log.values.get(expected) is None or (expected < revision and log.may_be_deleted(expected, read))
        else:
            right = Record(*found).revision == expected
        if not right:
            yield f"key {read.key} at revision {revision} is {found}, but was last changed at {expected}"

    def _key_history(self, read: Any) -> Iterator[str]:
        self.counts["histories"] += 1
        log, records = self._log[read.key], [Record(*one) for one in read.output]
        for newer, older in pairwise(records):
            yield from _succession(log, older, newer)
        complete = not may_be_compacted(self._history, read)
        newest = records[0].mark(log.key) if records else 0
        if (records or complete) and (lost := log.acknowledged(read.call, above=newest)):
            yield _lost(log, lost)
        if complete and 0 < len(records) < read.input and (lost := log.before(records[-1].mark(log.key))):
            yield _lost(log, lost)

    def _poll(self, operation: Operation) -> Iterator[str]:
        poll = Poll.decode(operation.output)
        if poll.subscription is not None:
            self._streams[operation.key] = _Stream(self._log, poll.subscription, operation)
        stream = self._streams[operation.key]
        if poll.resumed:
            self.counts["resumes"] += 1
            stream.rewind(poll.offset)
        for event in poll.events:
            self.counts[f"{event.kind}_events"] += 1
            yield from stream.add(event, operation)
        if poll.error is not None:
            yield from self._error(operation, poll.error)
        elif operation.f == "drain":
            yield from stream.undelivered(operation)


def _observations(operation: Any) -> list[tuple[int, Record]]:
    if operation.f == "read" and operation.output[1] not in (None, COMPACTED):
        return [(operation.key, Record(*operation.output[1]))]
    if operation.f == "history":
        return [(operation.key, Record(*one)) for one in operation.output]
    if operation.f in ("poll", "drain") and operation.output is not None:
        events = Poll.decode(operation.output).events
        return [(event.key, one) for event in events for one in (event.previous, event.record) if one is not None]
    return []


def _lost(log: KeyLog, mark: int) -> str:
    return f"change {mark} of key {log.key} was lost"


def _succession(log: KeyLog, before: Record, record: Record) -> Iterator[str]:
    if record.revision <= before.revision:
        yield f"{record} of key {log.key} was repeated or reordered: it follows {before}"
    elif (skipped := log.before(record.mark(log.key))) != before.mark(log.key):
        yield _lost(log, skipped)
    elif not record.follows(before):
        yield f"a change of key {log.key} was lost between {before} and {record}"


class _Stream:
    """The events of one subscription, across resumptions."""

    def __init__(self, log: ChangeLog, subscription: Subscription, opened: Operation) -> None:
        self._log = log
        self._subscription = subscription
        self._opened = opened
        self._events: list[Event] = []
        self._records: dict[int, list[Record]] = defaultdict(list)
        self._revisions: dict[tuple[int, int], int] = {}  # (key group, revision) -> offset of its last event
        self._listing_events = 0  # including the progress event that ends the listing
        # Writes that begin after this position must be delivered. A listing may absorb earlier ones.
        self._active = NEVER if subscription.initial else opened.ret

    def rewind(self, offset: int) -> None:
        for event in self._events[offset:]:
            if event.record is not None:
                self._records[event.key].pop()
        del self._events[offset:]
        self._revisions.clear()  # a token may point into a revision
        if offset < self._listing_events:
            self._active, self._listing_events = NEVER, 0

    def add(self, event: Event, poll: Operation) -> Iterator[str]:
        self._events.append(event)
        if event.record is None:
            if self._active == NEVER:
                self._active, self._listing_events = poll.ret, len(self._events)
                yield from self._unlisted(poll)
            return
        log, records = self._log[event.key], self._records[event.key]
        if event.key not in self._subscription.keys:
            yield f"key {event.key} is outside the watched range"
        elif event.kind == "change":
            yield from _succession(log, records[-1], event.record) if records else self._first(log, event.record)
            yield from self._previous(log, event.record, event.previous)
            revision, offset = (event.key // GROUP_KEYS, event.record.revision), len(self._events)
            if self._revisions.get(revision, offset - 1) != offset - 1:
                yield f"the changes of revision {revision[1]} in key group {revision[0]} did not arrive together"
            self._revisions[revision] = offset
        elif records or self._active != NEVER:
            yield f"key {event.key} was listed again or outside a listing"
        elif newer := log.acknowledged(self._opened.call, above=event.record.mark(event.key)):
            yield f"the listing of key {event.key} is stale: it lacks change {newer}"
        records.append(event.record)

    def _first(self, log: KeyLog, record: Record) -> Iterator[str]:
        mark = record.mark(log.key)
        if self._subscription.initial and not record.follows(None):
            yield f"key {log.key} was not listed, but {record} does not create it"
        elif lost := log.began_after(self._active, upto=mark - 1):
            yield _lost(log, lost)
        elif log.acknowledged(self._opened.call, above=mark - 1):
            yield f"{record} of key {log.key} predates the watch"

    def _previous(self, log: KeyLog, record: Record, previous: Record | None) -> Iterator[str]:
        if not self._subscription.previous:
            right = previous is None
        else:
            right = record.follows(None) if previous is None else not any(_succession(log, previous, record))
        if not right:
            yield f"{record} of key {log.key} has the wrong previous value {previous}"

    def _unlisted(self, poll: Operation) -> Iterator[str]:
        for key in self._subscription.keys:
            log = self._log[key]
            if not self._records[key] and _exists(log, self._opened, poll):
                yield f"key {key} was not listed"

    def undelivered(self, drain: Operation) -> Iterator[str]:
        for key in self._subscription.keys:
            log, records = self._log[key], self._records[key]
            last = log.acknowledged(drain.call, above=records[-1].mark(key) if records else 0)
            if last and (
                records
                or log.began_after(self._active, upto=last)
                or (self._subscription.initial and _exists(log, drain, drain))
            ):
                yield _lost(log, last)


def _exists(log: KeyLog, first: Operation, last: Operation) -> bool:
    """Whether the key definitely existed from the start of one operation to the end of the other."""
    mark = log.acknowledged(first.call)
    return bool(mark) and not any(log.writers[mark].call < one.ret and one.call < last.ret for one in log.deletes)
