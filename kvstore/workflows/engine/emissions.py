"""Turns the values that a run emits into writes to its streams. They use no journal entries.

Invariant: as with publications, a value is queued behind the entries that preceded it, and ahead of later ones.
Invariant: a chunk commits together with its stream's head, which has the mark of the last value from workflow code. A
           replay adds exactly the values beyond that mark.
Invariant: the head also lists the steps that have values in the stream and have not completed. So a step's next attempt
           is marked on any worker, and before its first value.
Invariant: a step's heartbeat is queued behind the values that preceded it, and records where they end. An attempt that
           resumes from it does not emit them again, so its mark leaves them valid.
Invariant: a step that has not completed, and that the code no longer waits for, is marked before any later value. That
           follows from the head and the journal, so a crash cannot lose the mark.
Invariant: once an attempt has ended, none of its values is accepted. The lock orders that check with the next attempt.
"""

import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from concurrent.futures import Future
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.client import Delete, Put
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import (
    CHUNK_EVENTS_MAX,
    EVENT_OVERHEAD_BYTES,
    STREAM_BYTES_MAX,
    STREAM_RESERVE_BYTES,
    STREAM_STEPS_MAX,
    STREAMS_MAX,
    TRANSACTION_EMITTED_BYTES_MAX,
)
from kvstore.runs.records import Chunk, Emitted, Entry, Heartbeat, StreamHead, encode, try_decode
from kvstore.runs.transitions import Transition
from kvstore.workflows.engine.scheduler import CannotContinue
from kvstore.workflows.errors import StreamFull

CHUNK_BYTES = 64 * 1024
BACKLOG_BYTES = 256 * 1024  # that steps may offer during one write, before they wait
TOO_MANY = f"a run can have {STREAMS_MAX} streams at most: put related values in one stream"
TOO_LARGE = f"the streams of a run hold {STREAM_BYTES_MAX} bytes at most: emit less, or continue in another run"

Mark = tuple[int, int]  # the order of the last outcome before a value, and its number in its stream since then
_EMPTY = StreamHead()


class Addition(NamedTuple):
    """An event without a value reports that its step's last attempt did not complete, and has no stream's name."""

    name: str
    event: Emitted
    mark: Mark | None = None
    resumed: Heartbeat | None = None  # by the next attempt


def size_of(value: bytes | None) -> int:
    return len(value or b"") + EVENT_OVERHEAD_BYTES


class Emissions:
    def __init__(
        self, generation: int, keys: RunKeys, entries: Mapping[str, Entry], heartbeats: dict[bytes, bytes]
    ) -> None:
        self.used = False  # until then, no other method needs to be called
        self._generation = generation
        self._keys = keys
        self._entries = entries
        self._heartbeats = heartbeats
        self._heads: dict[str, StreamHead] = {}  # including the queued writes
        self._lock = threading.Lock()  # for the rest, which steps use on any thread
        self._names: set[str] = set()
        self._bytes = 0  # stored, queued and offered
        self._offered: list[Addition] = []
        self._backlog = 0  # the bytes of those
        self._beats: dict[str, tuple[int, Heartbeat]] = {}  # each step's latest, and how many of those precede it
        self._waiting: list[Future[None]] = []
        self._closed = False

    def load(self, heads: Mapping[str, StreamHead]) -> None:
        self.used, self._names, self._bytes = True, set(heads), sum(head.size for head in heads.values())
        for name, head in heads.items():
            current = head.generation == self._generation
            self._heads[name] = head if current else StreamHead(head.length, head.size, unmarked=head.unmarked)

    def check_size(self) -> None:
        """Workflow code gets no exception, which a replay could not repeat. It has a reserve to report a full step."""
        if self._bytes > STREAM_BYTES_MAX + STREAM_RESERVE_BYTES:
            raise CannotContinue(TOO_LARGE)

    def close(self) -> None:
        with self._lock:
            self._closed = True
        self._take()

    # -- steps
    def begin(self, step: str, attempt: int, resumed: Heartbeat | None, wake: Callable[[], object]) -> None:
        with self._lock:
            if self._offered or any(step in head.steps or step in head.kept for head in self._heads.values()):
                self._offered.append(Addition("", Emitted(None, step, attempt), resumed=resumed))
                wake()

    def offer(
        self, name: str, event: Emitted, wanted: Callable[[], bool], wake: Callable[[], object]
    ) -> Future[None] | None:
        """Take a step's value, on any thread. If the store is behind, the step must wait for the returned future."""
        self.used = True
        with self._lock:
            if self._closed or not wanted():
                return None
            self._admit(name, size := size_of(event.value))
            if not self._offered:
                wake()
            self._offered.append(Addition(name, event))
            self._bytes += size
            self._backlog += size
            if self._backlog < BACKLOG_BYTES:
                return None
            self._waiting.append(room := Future[None]())
            return room

    def offer_heartbeat(self, step: str, heartbeat: Heartbeat, wanted: Callable[[], bool]) -> None:
        """Take it, on any thread, for the run's next write."""
        with self._lock:
            if not self._closed and wanted():
                self._beats.pop(step, None)  # keeps them in order
                self._beats[step] = len(self._offered), heartbeat

    def from_steps(self) -> list[Transition]:
        """Invariant: only the first offer wakes the run, so this looks under the lock, where that offer is complete."""
        offered, beats = self._take()
        if not (offered or beats):
            return []
        plans, start = [], 0
        for step, (end, heartbeat) in beats.items():
            plans += self._append(offered[start:end])
            streams = {name: head.length + 1 for name, head in self._heads.items() if step in head.steps}
            key, start = self._keys.heartbeat(step), end
            self._heartbeats[key] = encode(replace(heartbeat, streams=streams))
            plans.append(Transition([], [Put(0, key, self._heartbeats[key])]))
        return plans + self._append(offered[start:])

    def replace_unfinished(self, awaited: Container[str], *, resumable: bool) -> list[Transition]:
        """Mark the values of the steps that have ended without a result. Call `from_steps` first.

        While the run is `resumable`, a retry of it would continue such a step from its heartbeat, which therefore keeps
        its values. Otherwise the heartbeat goes with them.
        """
        plans, marks = [], []
        for step in dict.fromkeys(step for head in self._heads.values() for step in (*head.steps, *head.kept)):
            if step in awaited or self._has_completed(step):
                continue
            resumed = None
            if (key := self._keys.heartbeat(step)) in self._heartbeats:
                if resumable:
                    resumed = try_decode(Heartbeat, self._heartbeats[key])
                else:
                    del self._heartbeats[key]
                    plans.append(Transition([], [Delete(0, key)]))
            marks.append(Addition("", Emitted(None, step), resumed=resumed))
        return plans + self._append(marks) if marks else []

    def _take(self) -> tuple[list[Addition], dict[str, tuple[int, Heartbeat]]]:
        with self._lock:
            offered, beats, waiting = self._offered, self._beats, self._waiting
            self._offered, self._beats, self._waiting, self._backlog = [], {}, [], 0
        for room in waiting:
            if room.set_running_or_notify_cancel():
                room.set_result(None)
        return offered, beats

    def _admit(self, name: str, size: int) -> None:
        if self._bytes + size > STREAM_BYTES_MAX:
            raise StreamFull(TOO_LARGE)
        if not self._admit_name(name):
            raise StreamFull(TOO_MANY)

    def _admit_name(self, name: str) -> bool:
        if len(self._names) < STREAMS_MAX:
            self._names.add(name)
        return name in self._names

    # -- transactional steps
    def reserve(self, name: str, size: int) -> None:
        """Raises StreamFull unless there is room for a transaction's values, which have this size so far."""
        if size > TRANSACTION_EMITTED_BYTES_MAX:
            raise StreamFull(f"a transactional step can emit {TRANSACTION_EMITTED_BYTES_MAX} bytes at most")
        with self._lock:
            self._admit(name, size)

    def committed(self, heads: Mapping[str, StreamHead]) -> None:
        """A transaction has stored the writes of `plan`. Nothing else was queued in between."""
        with self._lock:
            self._bytes += sum(head.size - self._heads.get(name, _EMPTY).size for name, head in heads.items())
        self.used = True
        self._heads.update(heads)

    # -- workflow code
    def from_workflow(self, values: Iterable[tuple[str, bytes, Mark]]) -> list[Transition]:
        self.used, new = True, []
        with self._lock:
            for name, value, mark in values:
                if mark > self._heads.get(name, _EMPTY).mark:
                    if not self._admit_name(name):
                        raise CannotContinue(TOO_MANY)
                    new.append(Addition(name, Emitted(value), mark))
                    self._bytes += size_of(value)
        return self._append(new)

    def rewind(self, order: int) -> list[Transition]:
        """After a retry, later outcomes use the discarded ones' orders again. No mark may cover their values."""
        ahead = {name: replace(head, mark=(order + 1, 0)) for name, head in self._heads.items() if head.mark[0] > order}
        self._heads.update(ahead)
        return [Transition([], [Put(0, self._keys.stream(name), encode(head))]) for name, head in ahead.items()]

    # -- writes
    def _append(self, additions: Iterable[Addition]) -> list[Transition]:
        heads, writes = self.plan(additions)
        self._heads.update(heads)
        return [Transition([], list(puts)) for puts in writes]

    def plan(self, additions: Iterable[Addition]) -> tuple[dict[str, StreamHead], list[tuple[Put, Put]]]:
        """The new heads, and the writes in order, of which each pair must commit together. It changes nothing."""
        heads, writes = dict(self._heads), []
        by_name: dict[str, list[Addition]] = {}
        for one in additions:
            for name in (one.name,) if one.name else sorted({*heads, *by_name}):
                by_name.setdefault(name, []).append(one)
        for name, own in by_name.items():
            for part in _parts(own):
                head, chunk = self._extended(name, heads.get(name, _EMPTY), part)
                if chunk.events:
                    heads[name], key = head, self._keys.chunk(name, head.length)
                    writes.append((Put(0, key, encode(chunk)), Put(0, self._keys.stream(name), encode(head))))
        return heads, writes

    def _extended(self, name: str, head: StreamHead, additions: list[Addition]) -> tuple[StreamHead, Chunk]:
        events: list[Emitted] = []
        steps, kept, mark, size, unmarked = dict(head.steps), dict(head.kept), head.mark, head.size, head.unmarked
        for _, event, marked, resumed in additions:
            if event.value is not None:
                events.append(event)
                mark, size, unmarked = marked or mark, size + size_of(event.value), unmarked + 1
                if event.step:
                    steps.setdefault(event.step, head.length + len(events))
                continue
            since = steps.pop(event.step, 0)
            if resumed is None:
                since = kept.pop(event.step, since)
            elif 0 < since < resumed.streams.get(name, 0):
                kept.setdefault(event.step, since)
                since = resumed.streams[name]
            if since:
                events.append(replace(event, since=since))
                unmarked = 0
        length, steps, kept = head.length + len(events), self._repeatable(steps), self._repeatable(kept)
        return StreamHead(length, size, self._generation, mark, steps, kept, unmarked), Chunk(head.length + 1, events)

    def _repeatable(self, steps: dict[str, int]) -> dict[str, int]:
        return dict([pair for pair in steps.items() if not self._has_completed(pair[0])][-STREAM_STEPS_MAX:])

    def _has_completed(self, step: str) -> bool:
        return (entry := self._entries.get(step)) is not None and entry.status == "completed"


class Withheld:
    """The values from one call of a transactional step's function. They commit with it, or not at all."""

    def __init__(self, emissions: Emissions, step: str, attempt: int) -> None:
        self._emissions = emissions
        self._step = step
        self._attempt = attempt
        self._values: list[Addition] = []
        self._bytes = 0
        self._heads: dict[str, StreamHead] = {}

    def offer(self, name: str, value: bytes) -> None:
        self._emissions.reserve(name, self._bytes + size_of(value))
        self._bytes += size_of(value)
        self._values.append(Addition(name, Emitted(value, self._step, self._attempt)))

    def writes(self) -> list[Put]:
        if not self._values:
            return []
        self._heads, pairs = self._emissions.plan(self._values)
        return [put for pair in pairs for put in pair]

    def committed(self) -> None:
        if self._heads:
            self._emissions.committed(self._heads)


def _parts(additions: list[Addition]) -> Iterator[list[Addition]]:
    start = size = 0
    for index, one in enumerate(additions):
        if index - start == CHUNK_EVENTS_MAX or size >= CHUNK_BYTES:
            yield additions[start:index]
            start, size = index, 0
        size += size_of(one.event.value)
    yield additions[start:]
