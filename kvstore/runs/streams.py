"""Reads the streams of a run: one page, or everything until the run stops. The client and the REST API share this.

A stream is a sequence of events, with positions from 1, stored in chunks. Its owner writes it: see engine/emissions.py.

Invariant: a stored chunk never changes, and positions have no gaps. A position thus resumes a stream on any node.
Invariant: a run's last chunks commit no later than the record that stops it, and are deleted no earlier than it.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from kvstore.base.errors import Compacted, Invalid, InvalidResumeToken
from kvstore.operations import Found, Page
from kvstore.runs.errors import RunNotFound, UnreadableRecord
from kvstore.runs.keys import RunKeys, prefix_end
from kvstore.runs.limits import CHUNK_EVENTS_MAX, STREAM_PAGE_MAX, STREAM_POSITION_MAX
from kvstore.runs.records import STOPPED, Chunk, Emitted, Run, StreamHead, decode
from kvstore.runs.store import missing, same

Numbered = tuple[int, Emitted]  # an event and its position
Change = tuple[bytes, bytes | None]  # a key and its new value


class Reads(Protocol):
    async def get_record(self, key: bytes, /) -> Found | None: ...

    async def scan_page(self, *, start: bytes, end: bytes, limit: int, reverse: bool) -> Page: ...


class Changes(Protocol):
    """An open watch."""

    async def next(self) -> Sequence[Change]:
        """Those that have arrived. Safe to cancel."""

    async def close(self) -> None: ...


class Source(Reads, Protocol):
    async def watch(self, start: bytes, end: bytes) -> Changes: ...


class Part(NamedTuple):
    run: Run  # as it was before the events were read
    events: list[Numbered]
    more: bool  # further events may be stored already


def check_position(after: object) -> None:
    if type(after) is not int or not 0 <= after <= STREAM_POSITION_MAX:
        raise Invalid(f"after must be a position in the stream, or 0 for its beginning, not {after!r:.60}")


async def read(
    store: Reads, run_id: str, name: str, after: int, limit: int = STREAM_PAGE_MAX, created_at: int | None = None
) -> Part:
    """The events that follow a position. Raises RunNotFound or UnreadableRecord."""
    keys = RunKeys(run_id)
    start, end = keys.chunk(name, after + 1), keys.chunk(name, after + limit + CHUNK_EVENTS_MAX)
    run = run_of(run_id, await value_at(store, keys.record), created_at)
    page = await store.scan_page(start=start, end=end, limit=limit, reverse=False)
    run_of(run_id, await value_at(store, keys.record), run.created_at)  # or a deletion could pass for the stream's end
    events: list[Numbered] = []
    for item in page.items:
        events += _events(item.value, after + len(events))
    return Part(run, events[:limit], page.cursor is not None or len(events) >= limit)


class Sieve:
    """Withholds the values that a known mark replaces, and the marks that replace nothing that it has let through.

    The values up to `after` count as let through, since an earlier reader may have taken them.
    """

    def __init__(self, after: int) -> None:
        self._after = after
        self._known = after  # every mark up to here has been noted
        self._replaced: dict[str, deque[range]] = {}  # by step. Both ends of the ranges ascend
        self._passed: dict[str, int] = {}  # by step: the position of the last value that was let through

    def note(self, events: Iterable[Numbered]) -> None:
        """The events must follow, or overlap, those that were noted before."""
        for position, event in events:
            if event.value is None and position > self._known:
                ranges = self._replaced.setdefault(event.step, deque())
                while ranges and ranges[-1].start >= event.since:
                    ranges.pop()
                ranges.append(range(event.since, position))
            self._known = max(self._known, position)

    async def read_ahead(self, store: Reads, run_id: str, name: str) -> None:
        """Note the marks up to the stream's current end, without keeping values. Safe to cancel. Raises like `read`."""
        data = await value_at(store, RunKeys(run_id).stream(name))
        head, more = StreamHead() if data is None else decode(StreamHead, data), True
        while more and self._known < head.length - head.unmarked:
            _, events, more = await read(store, run_id, name, self._known)
            self.note(events)
        self._known = max(self._known, head.length)

    def passes(self, position: int, event: Emitted) -> bool:
        """Positions must not decrease from one call to the next."""
        if event.value is None:
            return event.since <= self._passed.get(event.step, self._after)
        if ranges := self._replaced.get(event.step):
            while ranges and ranges[0].stop <= position:
                ranges.popleft()
            if ranges and position in ranges[0]:
                return False
        self.admit(position, event)
        return True

    def admit(self, position: int, event: Emitted) -> None:
        """The reader gets this event, whether or not it has been replaced."""
        if event.step and event.value is not None:
            self._passed[event.step] = position


class StreamTail:
    """Reads what is stored, and then follows a watch of the run's record and the chunks.

    Invariant: `sieve` knows the marks up to the stream's end, as of the time when `next` obtained its events.
    """

    def __init__(self, run_id: str, name: str, after: int, created_at: int | None = None) -> None:
        check_position(after)
        self.stopped: Run | None = None  # the finished or paused run, once `next` has returned all events
        self.sieve = Sieve(after)
        self._keys = RunKeys(run_id)
        self._chunks = self._keys.chunks_of(name)
        self._run_id = run_id
        self._name = name
        self._position = after
        self._created_at = created_at  # of the run, once that is known
        self._run: Run | None = None  # the latest record that was seen
        self._watch: Changes | None = None
        self._changes: deque[Change] = deque()
        self._covered = False  # the watch reports every chunk beyond the position
        self._reading = True

    async def next(self, source: Source) -> list[Numbered]:
        """Wait for events. Returns none only once the run has stopped. Safe to cancel. Raises like `read`."""
        while self.stopped is None:
            try:
                events = await (self._read(source) if self._reading else self._follow())
            except Compacted, InvalidResumeToken:  # the reader was slow, or the keyspace was restored
                await self.close()
                continue
            if events:
                self._position = events[-1][0]
                return events
        return []

    async def close(self) -> None:
        watch, self._watch, self._covered, self._reading = self._watch, None, False, True
        self._changes.clear()
        if watch is not None:
            await watch.close()

    async def _read(self, source: Source) -> list[Numbered]:
        try:
            run, events, more = await read(
                source, self._run_id, self._name, self._position, created_at=self._created_at
            )
            self.sieve.note(events)
            if more:
                await self.sieve.read_ahead(source, self._run_id, self._name)
        except RunNotFound:
            if not self._covered:
                raise
            self._reading = False  # after a short retention, the watch still has the last chunks
            return []
        self._run, self._created_at = run, run.created_at
        if more:
            return events
        if run.status in STOPPED:
            self.stopped = run
        elif self._watch is not None:
            self._covered, self._reading = True, False
        elif not events:
            self._watch = await source.watch(self._keys.record, prefix_end(self._chunks))
        return events

    async def _follow(self) -> list[Numbered]:
        assert self._watch is not None
        assert self._run is not None
        while not self._changes:
            self._changes.extend(await self._watch.next())
            for key, value in self._changes:
                if value is not None and key.startswith(self._chunks):
                    chunk = decode(Chunk, value)
                    self.sieve.note(enumerate(chunk.events, chunk.first))
        key, value = self._changes.popleft()
        if key == self._keys.record:
            try:
                self._run = run_of(self._run_id, value, self._created_at)
            except RunNotFound:
                if self._run.status not in STOPPED:
                    await self.close()
                    raise
                self.stopped = self._run
            # Within one revision the record comes before the chunks, so only a read can tell that none is left.
            self._reading = self._run.status in STOPPED
        elif value is not None and key.startswith(self._chunks):
            return _events(value, self._position)
        return []


def _events(data: bytes, after: int) -> list[Numbered]:
    chunk = decode(Chunk, data)
    if chunk.first > after + 1:
        raise UnreadableRecord(f"the stream lacks the positions from {after + 1} to {chunk.first - 1}")
    return list(enumerate(chunk.events, chunk.first))[after + 1 - chunk.first :]


async def value_at(store: Reads, key: bytes) -> bytes | None:
    found = await store.get_record(key)
    return None if found is None else found.value


def run_of(run_id: str, record: bytes | None, created_at: int | None = None) -> Run:
    """Raises RunNotFound if there is none, or RunReplaced: see `same`."""
    if record is None or (run := decode(Run, record)).deleting:
        raise missing(run_id)
    return same(run, created_at)
