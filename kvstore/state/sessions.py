"""The exactly-once table: a shard's stored results, and the floor below which they may have been evicted.

A result is dropped when the client's `low` passes it, when it expires, or when the table is full. Eviction takes the
oldest first and raises `floor`, so a retry of an evicted mutation is rejected rather than executed twice.

Invariant: every result ever stored is still present, or has seq < `low`, or has issued_at <= max(floor, stamp -
           window). A session is dropped only when this stays true for all its results.
Invariant: expiry and eviction follow (issued_at, session, seq) exactly, so the content depends only on the log.
Invariant: sessions are copy-on-write (`_own`), so splits and merges share them instead of copying results. A flush
           gives up ownership in the same way, so another thread can encode them later.
Invariant: a session is indexed at or before the time slice of its oldest result (or `newest`, if it has none). This
           lower bound is corrected lazily and is not replicated.

Source: Raft thesis, 6.3. See docs/state.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from heapq import heappop, heappush
from typing import NamedTuple

from kvstore.base.operations import Result
from kvstore.state.session import Answer, Session, encode_session, result_weight
from kvstore.state.shard_meta import StateLimits
from kvstore.storage.protocol import dismantled

SLICE_MS = 100
"""Expiry looks at whole slices of issued_at, once a slice: an answer stays up to this much longer than its window."""
EVICTED_FRACTION = 32
"""When the table is too large, this part of it goes at once: the work is shared by as many entries, and stays short."""
DRAWN_IN_FRACTION = 64
"""A merge may make a table of twice the size. It may stay as large as it is then, and each entry takes this part of the
bound from what it is over: to evict 200,000 answers at once would hold everything up for half a second."""


class _Visit(NamedTuple):
    """What a write found when it entered a session, and what it did: enough to take it back."""

    session_id: bytes
    session: Session
    new: bool
    low: int
    newest: int
    dropped: dict[int, Answer]  # by the rise of `low`
    added: list[int]  # seqs; the caller of `enter` appends


class ChangedSessions(Mapping[bytes, bytes | None]):
    """What a flush writes of a table: each as it was when the flush began, encoded when it is asked for (by the thread
    that writes, in its slices: 200,000 answers take 50 ms). None = forgotten."""

    __slots__ = ("_sessions",)

    def __init__(self, sessions: Mapping[bytes, Session | None]) -> None:
        """Of sessions that nobody changes any more."""
        self._sessions = sessions

    def __getitem__(self, session_id: bytes) -> bytes | None:
        session = self._sessions[session_id]
        return None if session is None else encode_session(session)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._sessions)

    def __len__(self) -> int:
        return len(self._sessions)


class Sessions:
    """All sessions of a shard."""

    __slots__ = (
        "_changed",
        "_expired_slice",
        "_filed",
        "_owner",
        "_unsaved",
        "_visits",
        "answer_bytes",
        "answer_bytes_over",
        "answers",
        "answers_over",
        "floor",
        "limits",
        "table",
    )

    def __init__(self, limits: StateLimits, floor: int, *, answers_over: int = 0, answer_bytes_over: int = 0) -> None:
        self.limits = limits
        self.floor = floor
        self.answers_over = answers_over  # by so much a merge has raised the bounds; falls with every entry
        self.answer_bytes_over = answer_bytes_over
        self.table: dict[bytes, Session] = {}
        self.answers = 0  # in all sessions
        self.answer_bytes = 0  # of all weights
        self._filed: dict[int, dict[bytes, None]] = {}  # sessions by slice
        self._expired_slice = -1  # all slices below it have been dropped
        self._changed: dict[bytes, Session | None] = {}  # since take_changes, as they are now; None = forgotten
        self._visits: list[_Visit] = []  # of this entry
        self._owner = object()  # what sessions that are this table's own carry
        self._unsaved = False  # after a split or a merge: the next flush has to write all of it

    # -- a split, a merge

    def fork(self) -> Sessions:
        """The same table for the child of a split. Not within an entry."""
        assert not self._visits
        child = Sessions(
            self.limits, self.floor, answers_over=self.answers_over, answer_bytes_over=self.answer_bytes_over
        )
        self._owner = object()  # from here on nobody owns what is in both
        child.table = dict(self.table)
        child.answers = self.answers
        child.answer_bytes = self.answer_bytes
        child._filed = {at: dict(filed) for at, filed in self._filed.items()}
        child._expired_slice = self._expired_slice
        child._unsaved = True
        return child

    def absorb(self, other: Sessions) -> None:
        """All that the other table knows as well, which nobody changes any more. Not within an entry; `end_entry` has
        to follow, which drops what is too old or too much. Who knows a session in both tables knows an answer if either
        did; the higher `low` and the higher floor hold, since what lies below them may have been forgotten."""
        assert not self._visits
        assert not other._visits
        self.floor = max(self.floor, other.floor)
        if self.table.keys().isdisjoint(other.table):  # at C's pace, which takes a tenth of the time
            self.answers += other.answers
            self.answer_bytes += other.answer_bytes
            for at, filed in other._filed.items():
                self._filed.setdefault(at, {}).update(filed)
            self.table.update(other.table)
        else:
            self._take_in(other.table)
        other._owner = object()  # nobody owns what is in both
        self._unsaved = True
        self._expired_slice = -1  # theirs may have been dropped up to an earlier slice
        self.answers_over = max(0, self.answers + len(self.table) - self.limits.answers_max)
        self.answer_bytes_over = max(0, self.answer_bytes - self.limits.answer_bytes_max)

    def _take_in(self, others: dict[bytes, Session]) -> None:
        """Of two tables that have sessions in common: most of them are the same ones, since a split, or were when both
        were read from the disk."""
        known = self.table.get
        new: dict[bytes, Session] = {}
        differing: list[bytes] = []
        for session_id, theirs in others.items():
            ours = known(session_id)
            if ours is None:
                new[session_id] = theirs
            elif ours is not theirs and not ours.is_like(theirs):
                differing.append(session_id)
        for session_id, theirs in new.items():
            self.answers += len(theirs.answers)
            if theirs.weights:
                self.answer_bytes += sum(theirs.weights.values())
            self._filed.setdefault(theirs.slice, {})[session_id] = None
        self.table.update(new)
        for session_id in differing:
            self._unite(session_id, others[session_id])

    def _unite(self, session_id: bytes, theirs: Session) -> None:
        session = self._own(session_id, self.table[session_id])
        at = min(session.slice, theirs.slice)
        self._unfile(session_id, session)
        for seq, answer in theirs.answers.items():
            if seq >= session.low and seq not in session.answers:
                session.remember(seq, answer)
                self.answers += 1
                self.answer_bytes += session.weights.get(seq, 0)
        session.newest = max(session.newest, theirs.newest)
        if theirs.low > session.low:
            self._raise_low(session_id, session, theirs.low)
        self._file(session_id, session, at)

    def _own(self, session_id: bytes, session: Session) -> Session:
        """The session, to be changed: if another table may hold it too, a copy that takes its place here."""
        if session.owner is self._owner:
            return session
        copy = self.table[session_id] = session.copy(self._owner)
        return copy

    # -- while a write is applied

    def enter(self, session_id: bytes, low: int, fingerprint: bytes = b"") -> tuple[Session, list[int]]:
        """The session, with what lies below `low` dropped, and a list for the seqs that the caller adds to its
        answers. A new session is in the table only after `keep`."""
        session = self.table.get(session_id)
        added: list[int] = []
        if session is None:
            session = Session(low, self._owner, fingerprint=fingerprint)
            self._visits.append(_Visit(session_id, session, True, low, 0, {}, added))
            return session, added
        session = self._own(session_id, session)
        low_before = session.low
        dropped = self._raise_low(session_id, session, low) if low > low_before else {}
        self._visits.append(_Visit(session_id, session, False, low_before, session.newest, dropped, added))
        return session, added

    def keep(self, session_id: bytes, session: Session, *, issued_at: int, added: list[int]) -> None:
        """Account for the answers with these seqs, which the caller has put into session.answers."""
        self.answers += len(added)
        self._changed[session_id] = session
        session.on_added(issued_at, added)
        at = issued_at // SLICE_MS
        if session_id not in self.table:
            self.table[session_id] = session
            self._file(session_id, session, at)
        elif at < session.slice:
            self._unfile(session_id, session)
            self._file(session_id, session, at)

    def weigh(self, session: Session, seq: int, result: Result) -> None:
        """Count the bytes of an answer that is not a number."""
        weight = result_weight(result)
        session.weights[seq] = weight
        self.answer_bytes += weight

    def _raise_low(self, session_id: bytes, session: Session, low: int) -> dict[int, Answer]:
        answers = session.answers
        if low - session.low <= len(answers):
            dropped = {seq: answers.pop(seq) for seq in range(session.low, low) if seq in answers}
        else:  # a large step, or a session with few answers: look at the answers, not at the numbers between
            dropped = {seq: answer for seq, answer in answers.items() if seq < low}
            for seq in dropped:
                del answers[seq]
        session.low = low
        if session.weights:
            for seq in [seq for seq in session.weights if seq < low]:
                self.answer_bytes -= session.weights.pop(seq)
        self.answers -= len(dropped)
        self._changed[session_id] = session
        return dropped

    def roll_back(self) -> None:
        """Everything as it was after the entry before."""
        for visit in reversed(self._visits):
            if visit.new:
                if self.table.pop(visit.session_id, None) is not None:
                    self._changed[visit.session_id] = None
                continue
            session = visit.session
            for seq in visit.added:
                del session.answers[seq]
                session.weights.pop(seq, None)
            for seq, answer in visit.dropped.items():
                session.remember(seq, answer)
            session.low = visit.low
            session.newest = visit.newest
        self._visits.clear()
        self._recount()

    def _recount(self) -> None:
        """Make everything that follows from the table anew."""
        self._filed = {}
        self.answers = self.answer_bytes = 0
        for session_id, session in list(self.table.items()):
            self.answers += len(session.answers)
            self.answer_bytes += sum(session.weights.values())
            self._file(session_id, self._own(session_id, session), session.oldest()[0] // SLICE_MS)

    # -- after an entry

    def end_entry(self, stamp: int) -> None:
        """Drop what has expired, then what is too much. No roll_back after this."""
        self._visits.clear()
        expired = (stamp - self.limits.window_ms) // SLICE_MS
        if expired > self._expired_slice:
            self._expired_slice = expired
            self._expire(expired)
        limits = self.limits
        if self.answers_over or self.answer_bytes_over:
            self.answers_over = _drawn_in(self.answers_over, limits.answers_max)
            self.answer_bytes_over = _drawn_in(self.answer_bytes_over, limits.answer_bytes_max)
        if self._exceeds(limits.answers_max + self.answers_over, limits.answer_bytes_max + self.answer_bytes_over):
            self._evict()
        assert self.answers >= 0
        assert self.answer_bytes >= 0

    def _expire(self, expired: int) -> None:
        """Drop all answers issued in a slice below `expired`, and the sessions that have nothing else."""
        bound = expired * SLICE_MS
        for at in [at for at in self._filed if at < expired]:
            for session_id in self._filed.pop(at):
                session = self.table[session_id]
                if session.newest < bound:
                    self._forget(session_id, session)
                    continue
                session = self._own(session_id, session)
                while (item := session.oldest())[0] < bound:
                    self._drop(session_id, session, item[1])
                self._file(session_id, session, item[0] // SLICE_MS)

    def _evict(self) -> None:
        """Drop the oldest until there is room again for a while, and raise the floor to the last one dropped."""
        answers_keep = _kept(self.limits.answers_max, self.answers_over)
        bytes_keep = _kept(self.limits.answer_bytes_max, self.answer_bytes_over)
        heap: list[tuple[int, bytes, int]] = []  # the oldest item of each session that was looked at
        at = min(self._filed)
        while self._exceeds(answers_keep, bytes_keep):
            while self._filed and (not heap or at <= heap[0][0] // SLICE_MS):
                for session_id in self._filed.pop(at):
                    issued_at, seq = self.table[session_id].oldest()
                    heappush(heap, (issued_at, session_id, seq))
                at = min(self._filed, default=0)
            issued_at, session_id, seq = heappop(heap)
            session = self.table[session_id]
            self.floor = max(self.floor, issued_at)
            if len(session.answers) <= 1 and session.newest <= self.floor:
                self._forget(session_id, session)  # nothing is left of it, so it is not copied to be changed
                continue
            session = self._own(session_id, session)
            self._drop(session_id, session, seq)
            issued_at, seq = session.oldest()
            heappush(heap, (issued_at, session_id, seq))
        for issued_at, session_id, _ in heap:
            session, at = self.table[session_id], issued_at // SLICE_MS
            if session.slice != at:  # thousands were only looked at, and a copy of each would be most of the work
                session = self._own(session_id, session)
            self._file(session_id, session, at)

    def _exceeds(self, answers_max: int, answer_bytes_max: int) -> bool:
        return self.answers + len(self.table) > answers_max or self.answer_bytes > answer_bytes_max

    def _drop(self, session_id: bytes, session: Session, seq: int) -> None:
        del session.answers[seq]
        self.answers -= 1
        self.answer_bytes -= session.weights.pop(seq, 0)
        self._changed[session_id] = session

    def _forget(self, session_id: bytes, session: Session) -> None:
        """The caller has taken it out of _filed."""
        self.answers -= len(session.answers)
        self.answer_bytes -= sum(session.weights.values())
        del self.table[session_id]
        self._changed[session_id] = None

    def _file(self, session_id: bytes, session: Session, at: int) -> None:
        session.slice = at
        self._filed.setdefault(at, {})[session_id] = None

    def _unfile(self, session_id: bytes, session: Session) -> None:
        filed = self._filed[session.slice]
        del filed[session_id]
        if not filed:
            del self._filed[session.slice]

    # -- bytes

    def take_changes(self) -> ChangedSessions:
        """Every session that changed since the last call, as it is to be stored. The first call for the child of a
        split, and the first one after a merge, give all that there are."""
        changes, self._changed = self._changed, {}
        if self._unsaved:
            changes.update(self.table)
            self._unsaved = False
        self._owner = object()  # nobody owns any of them now
        return ChangedSessions(changes)

    def load(self, records: Mapping[bytes, bytes]) -> Iterator[None]:
        """Put what was stored into the new table, in steps; all of it, in one call or in several. Raises
        DamagedRecord."""
        for session_id, record in records.items():
            assert session_id not in self.table
            session = self.table[session_id] = Session(0, self._owner)
            yield from session.load(record)
            self.answers += len(session.answers)
            self.answer_bytes += sum(session.weights.values())
            self._file(session_id, session, session.oldest_issued() // SLICE_MS)

    def dismantle(self) -> Iterator[None]:
        """Give the memory back in steps, once the table is over. What others may hold as well is only let go of."""
        while self.table:
            _, session = self.table.popitem()
            if session.owner is self._owner:
                yield from dismantled(session.answers)
            yield


def _drawn_in(over: int, bound: int) -> int:
    return max(0, over - max(1, bound // DRAWN_IN_FRACTION))


def _kept(bound: int, over: int) -> int:
    """Down to where eviction goes; one that is drawn in goes no further than it must."""
    return bound + over if over else bound - bound // EVICTED_FRACTION
