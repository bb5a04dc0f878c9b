"""The exactly-once table: a shard's stored results, and the floor below which they may have been evicted.

A result is dropped when the client's `low` passes it, when it expires, or when the table is full. Eviction takes the
oldest first and raises `floor`, so a retry of an evicted mutation is rejected rather than executed twice. Before that,
large results give up their values, or three of them would evict every other caller's. A session with a fingerprint
also leaves its hash in `executed`, since its retry may have a later issued_at.

Invariant: every result ever stored is still present, if only as NOT_KEPT, or has seq < `low`, or has issued_at <=
           `horizon`. A session is dropped only when this stays true for all its results.
Invariant: expiry and eviction follow (issued_at, session, seq) exactly, so the content depends only on the log.
Invariant: sessions are copy-on-write (`_own`), so splits and merges share them instead of copying results. A flush
           gives up ownership in the same way, so another thread can encode them later.
Invariant: a session is indexed at or before the time slice of its oldest result (or `newest`, if it has none). This
           lower bound is corrected lazily and is not replicated.

Source: Raft thesis, 6.3. See docs/internals/state.md.
"""

from collections.abc import Iterable, Iterator, Mapping
from heapq import heappop, heappush

import msgspec

from kvstore.base.errors import Code
from kvstore.base.limits import KIB
from kvstore.operations import BatchDone, Failure, Mismatch, Result, TxnDone
from kvstore.operations.etcd import NestedDone
from kvstore.server.state.executed_keys import BLOCK_ID_BYTES, Block, ExecutedKeys, encode_block
from kvstore.server.state.maintenance import RULES_0_5, RULES_0_7, TrimResults
from kvstore.server.state.session import Answer, Session, encode_session, result_weight
from kvstore.server.state.shard_meta import StateLimits
from kvstore.storage.protocol import dismantled

SLICE_MS = 100
"""Expiry runs once per slice of issued_at, so a result may outlive its window by this much."""
EVICTED_FRACTION = 32
"""Share of a full table evicted at once: enough to amortise the work, small enough to keep the pause short."""
DRAWN_IN_FRACTION = 64
"""A merge can double the table.

The limit is raised to fit, and each entry then lowers it by this share of the normal limit. Evicting 200,000 results at
once would block the node for 0.5 s.
"""
SESSION_BYTES, ANSWER_BYTES = 640, 110  # of memory, as measured
LARGE_BYTES = 4 * KIB
NOT_KEPT = Failure(
    int(Code.SESSION_EXPIRED), "This write was already executed, but its result was too large to keep.", definite=False
)
_RETURNED_ONLY = (BatchDone, Mismatch, NestedDone, TxnDone)  # two-phase commit acts on its stored results

type _Keyed = dict[bytes, int]
"""The sessions with a fingerprint that have lost a result, and their `newest`."""


class _Visit(msgspec.Struct, gc=False):
    """Undo record for one write's changes to a session."""

    session_id: bytes
    session: Session
    new: bool
    low: int
    newest: int
    dropped: dict[int, Answer]  # dropped because `low` advanced
    added: list[int]  # seqs; the caller of `enter` appends


class ChangedSessions(Mapping[bytes, bytes | None]):
    """The sessions and blocks of executed keys to flush, as of the start of the flush; None means deleted.

    The writer thread encodes them lazily, in slices, since 200,000 results take 50 ms.
    """

    __slots__ = ("_sessions",)

    def __init__(self, sessions: Mapping[bytes, Session | Block | None]) -> None:
        """The sessions must no longer be modified."""
        self._sessions = sessions

    def __getitem__(self, session_id: bytes) -> bytes | None:
        session = self._sessions[session_id]
        if isinstance(session, Session):
            return encode_session(session)
        return None if session is None else encode_block(session)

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
        "_large",
        "_owner",
        "_trim",
        "_unsaved",
        "_visits",
        "ages_from",
        "answer_bytes",
        "answer_bytes_over",
        "answers",
        "answers_over",
        "executed",
        "floor",
        "limits",
        "table",
    )

    def __init__(self, limits: StateLimits, floor: int, *, answers_over: int = 0, answer_bytes_over: int = 0) -> None:
        self.limits = limits
        self.floor = floor
        self.ages_from = 0  # no result expires within the window after this stamp; see maintenance.CorrectTime
        self.answers_over = answers_over  # extra allowance after a merge; shrinks with every entry
        self.answer_bytes_over = answer_bytes_over
        self.table: dict[bytes, Session] = {}
        self.executed = ExecutedKeys(limits.window_ms)
        self.answers = 0  # in all sessions
        self.answer_bytes = 0  # sum of all weights
        self._filed: dict[int, dict[bytes, None]] = {}  # sessions by slice
        self._large: set[bytes] = set()  # of the table's sessions, at least those with a result that may shrink
        self._expired_slice = -1  # all slices below it have been dropped
        self._changed: dict[bytes, Session | None] = {}  # changed since take_changes; None = deleted
        self._visits: list[_Visit] = []  # of this entry
        self._trim: TrimResults | None = None  # of this entry
        self._owner = object()  # token that marks the sessions this table owns
        self._unsaved = False  # after a split or a merge: the next flush has to write all of it

    # -- for the leader's choice of a TrimResults; replicas may differ in these

    @property
    def results_bytes(self) -> int:
        return SESSION_BYTES * len(self.table) + ANSWER_BYTES * self.answers + self.answer_bytes

    @property
    def memory_bytes(self) -> int:
        return self.results_bytes + self.executed.size

    def oldest_end(self, sessions: int) -> int:
        """About the stamp before which that many sessions have their oldest result."""
        at = 0
        for at in sorted(self._filed):
            if (sessions := sessions - len(self._filed[at])) <= 0:
                break
        return (at + 1) * SLICE_MS

    def has_large_before(self, stamp: int) -> bool:
        return any(one[0] < stamp for one in self._large_results())

    # -- a split, a merge

    def fork(self) -> Sessions:
        """Copy the table for the child of a split. Call only between entries."""
        assert not self._visits
        child = Sessions(
            self.limits, self.floor, answers_over=self.answers_over, answer_bytes_over=self.answer_bytes_over
        )
        self._owner = object()  # shared sessions have no owner
        child.table = dict(self.table)
        child.executed.absorb(self.executed)
        child.ages_from = self.ages_from
        child.answers = self.answers
        child.answer_bytes = self.answer_bytes
        child._filed = {at: dict(filed) for at, filed in self._filed.items()}
        child._large = set(self._large)
        child._expired_slice = self._expired_slice
        child._unsaved = True
        return child

    def absorb(self, other: Sessions) -> None:
        """Merge in another table, which must no longer change.

        Call only between entries, and follow with `end_entry` to expire and evict. A session in both tables gets the
        union of their results. The higher `low` and floor win, since results below them may have been dropped.
        """
        assert not self._visits
        assert not other._visits
        self.floor = max(self.floor, other.floor)
        if self.table.keys().isdisjoint(other.table):  # runs in C, 10x faster
            self.answers += other.answers
            self.answer_bytes += other.answer_bytes
            for at, filed in other._filed.items():
                self._filed.setdefault(at, {}).update(filed)
            self.table.update(other.table)
        else:
            self._take_in(other.table)
        self.executed.absorb(other.executed)
        self._large |= other._large
        other._owner = object()  # shared sessions have no owner
        self._unsaved = True
        self._expired_slice = -1  # the other table's expiry may lag
        self.answers_over = max(0, self.answers + len(self.table) - self.limits.answers_max)
        self.answer_bytes_over = max(0, self.answer_bytes - self.limits.answer_bytes_max)

    def restart_ages(self, stamp: int, *, horizon: int) -> None:
        """Keep all results for a window from `stamp`. The floor takes over the horizon, which must never fall."""
        self.ages_from, self.floor = stamp, max(self.floor, horizon)

    def _take_in(self, others: dict[bytes, Session]) -> None:
        """Merge overlapping tables. Most common sessions are shared since a split, or equal copies from disk."""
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
        """Return the session for modification, replacing it with a copy if another table may share it."""
        if session.owner is self._owner:
            return session
        copy = self.table[session_id] = session.copy(self._owner)
        return copy

    # -- while a write is applied

    def horizon(self, stamp: int) -> int:
        """Results issued at or before this time may have expired or been evicted."""
        expired = stamp - self.limits.window_ms
        return max(self.floor, expired) if expired >= self.ages_from else self.floor

    def count_after(self, stamp: int) -> int:
        """Roughly how many sessions have only results dated later. Replicas may differ, so apply must not use it."""
        first = stamp // SLICE_MS
        return sum([len(filed) for at, filed in self._filed.items() if at > first])

    def enter(self, session_id: bytes, low: int, fingerprint: bytes = b"") -> tuple[Session, list[int]]:
        """Drop results below `low`; return the session and a list for the seqs that the caller adds.

        A new session joins the table only on `keep`.
        """
        session = self.table.get(session_id)
        added: list[int] = []
        if session is None:
            session = Session(low, self._owner, fingerprint=fingerprint)
            self._visits.append(_Visit(session_id, session, True, low, 0, {}, added))
            return session, added
        if session.owner is not self._owner:
            session = self._own(session_id, session)
        low_before = session.low
        dropped = self._raise_low(session_id, session, low) if low > low_before else {}
        self._visits.append(_Visit(session_id, session, False, low_before, session.newest, dropped, added))
        return session, added

    def keep(self, session_id: bytes, session: Session, *, issued_at: int, added: list[int]) -> None:
        """Account for the results that the caller added to `session.answers` under these seqs."""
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

    def weigh(self, session_id: bytes, session: Session, seq: int, result: Result) -> None:
        """Account for the size of a structured result."""
        weight = result_weight(result)
        session.weights[seq] = weight
        self.answer_bytes += weight
        if weight >= LARGE_BYTES:
            self._large.add(session_id)

    def trim(self, step: TrimResults) -> None:
        """Takes effect in `end_entry`."""
        self._trim = step

    def _raise_low(self, session_id: bytes, session: Session, low: int) -> dict[int, Answer]:
        answers = session.answers
        # Visit the seq range or the results, whichever is shorter.
        if low - session.low < len(answers):
            dropped = {seq: answers.pop(seq) for seq in range(session.low, low) if seq in answers}
        elif not answers or max(answers) < low:  # the client has seen them all, as it usually has
            dropped, session.answers = answers, {}
        else:
            dropped = {seq: answers.pop(seq) for seq in [*answers] if seq < low}
        session.low = low
        if weights := session.weights:
            for seq in [seq for seq in weights if seq < low]:
                self.answer_bytes -= weights.pop(seq)
        self.answers -= len(dropped)
        self._changed[session_id] = session
        return dropped

    def roll_back(self) -> None:
        """Restore the state after the previous entry."""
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
        self._trim = None
        self._recount()

    def _recount(self) -> None:
        """Rebuild all state derived from the table."""
        self._filed, self._large = {}, set()
        self.answers = self.answer_bytes = 0
        for session_id, session in list(self.table.items()):
            self._count(session_id, session)
            self._file(session_id, self._own(session_id, session), session.oldest()[0] // SLICE_MS)

    def _count(self, session_id: bytes, session: Session) -> None:
        weight = sum(session.weights.values())
        self.answers += len(session.answers)
        self.answer_bytes += weight
        if weight >= LARGE_BYTES:
            self._large.add(session_id)

    # -- after an entry

    def end_entry(self, stamp: int, rules: int = 0) -> None:
        """Expire results, then evict any excess, or first shrink large ones. `roll_back` is not possible then."""
        self._visits.clear()
        limits = self.limits
        expired = (stamp - limits.window_ms) // SLICE_MS
        if expired > self._expired_slice and stamp - limits.window_ms >= self.ages_from:
            self._expire(expired)
        if self.executed.size and stamp - limits.window_ms >= self.ages_from:
            self.executed.expire(stamp - limits.window_ms)
        if self._trim is not None:
            self._remember(self._trim_now(self._trim), rules)
        if self.answers_over or self.answer_bytes_over:
            self.answers_over = _drawn_in(self.answers_over, limits.answers_max)
            self.answer_bytes_over = _drawn_in(self.answer_bytes_over, limits.answer_bytes_max)
        if self.answer_bytes > limits.answer_bytes_max + self.answer_bytes_over and rules >= RULES_0_5:
            self._shrink()
        if self._exceeds(limits.answers_max + self.answers_over, limits.answer_bytes_max + self.answer_bytes_over):
            self._remember(self._evict(), rules)
        assert self.answers >= 0
        assert self.answer_bytes >= 0

    def _remember(self, keyed: _Keyed, rules: int) -> None:
        if rules >= RULES_0_7:
            self.executed.add(keyed.items())

    def _expire(self, expired: int) -> _Keyed:
        """Drop results issued in slices below `expired`, and the sessions left empty."""
        bound = expired * SLICE_MS
        keyed: _Keyed = {}
        first, self._expired_slice = self._expired_slice, expired
        is_short = first >= 0 and expired - first <= len(self._filed)
        for at in range(first, expired) if is_short else [at for at in self._filed if at < expired]:
            for session_id in self._filed.pop(at, ()):
                session = self.table[session_id]
                if session.fingerprint and session.oldest_issued() < bound:
                    keyed[session_id] = session.newest
                if session.newest < bound:
                    self._forget(session_id, session)
                    continue
                session = self._own(session_id, session)
                while (item := session.oldest())[0] < bound:
                    self._drop(session_id, session, item[1])
                self._file(session_id, session, item[0] // SLICE_MS)
        return keyed

    def _trim_now(self, step: TrimResults) -> _Keyed:
        self._trim, expired = None, step.before // SLICE_MS
        self.floor = max(self.floor, expired * SLICE_MS - 1)
        keyed = self._expire(expired) if expired > self._expired_slice else {}
        for one in self._large_results():
            if one[0] < step.large_before:
                self._replace_large(*one)
        return keyed

    def _shrink(self) -> None:
        """Replace the oldest large results by NOT_KEPT, while they take more than half of the table."""
        large = sorted(self._large_results(), reverse=True)
        bytes_max, left = self.limits.answer_bytes_max, sum([one[-1] for one in large])
        while len(large) > 1 and left > bytes_max // 2 and self.answer_bytes > _kept(bytes_max, self.answer_bytes_over):
            left -= large[-1][-1]
            self._replace_large(*large.pop())

    def _large_results(self) -> list[tuple[int, bytes, int, int]]:
        """(issued_at, session, seq, weight) of the results that may shrink."""
        large = [
            (answer.issued_at, session_id, seq, weight)
            for session_id in self._large
            for seq, weight in self.table[session_id].weights.items()
            if weight >= LARGE_BYTES and type((answer := self.table[session_id].answers[seq]).result) in _RETURNED_ONLY
        ]
        self._large = {one[1] for one in large}
        return large

    def _replace_large(self, issued_at: int, session_id: bytes, seq: int, weight: int) -> None:
        session = self._changed[session_id] = self._own(session_id, self.table[session_id])
        session.answers[seq], session.weights[seq] = Answer(issued_at, NOT_KEPT), 0
        self.answer_bytes -= weight

    def _evict(self) -> _Keyed:
        """Evict the oldest results to make headroom, and raise the floor to the last one evicted."""
        answers_keep = _kept(self.limits.answers_max, self.answers_over)
        bytes_keep = _kept(self.limits.answer_bytes_max, self.answer_bytes_over)
        heap: list[tuple[int, bytes, int]] = []  # the oldest item of each visited session
        keyed: _Keyed = {}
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
            if session.fingerprint:
                keyed[session_id] = session.newest
            if len(session.answers) <= 1 and session.newest <= self.floor:
                self._forget(session_id, session)  # it would be empty, so skip the copy-on-write
                continue
            session = self._own(session_id, session)
            self._drop(session_id, session, seq)
            issued_at, seq = session.oldest()
            heappush(heap, (issued_at, session_id, seq))
        for issued_at, session_id, _ in heap:
            session, at = self.table[session_id], issued_at // SLICE_MS
            if session.slice != at:  # copying thousands of unchanged sessions would dominate the cost
                session = self._own(session_id, session)
            self._file(session_id, session, at)
        return keyed

    def _exceeds(self, answers_max: int, answer_bytes_max: int) -> bool:
        return self.answers + len(self.table) > answers_max or self.answer_bytes > answer_bytes_max

    def _drop(self, session_id: bytes, session: Session, seq: int) -> None:
        del session.answers[seq]
        self.answers -= 1
        self.answer_bytes -= session.weights.pop(seq, 0)
        self._changed[session_id] = session

    def _forget(self, session_id: bytes, session: Session) -> None:
        """Delete a session that the caller has already removed from `_filed`."""
        self.answers -= len(session.answers)
        self.answer_bytes -= sum(session.weights.values())
        del self.table[session_id]
        self._large.discard(session_id)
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
        """Return the sessions changed since the last call, for storing.

        The first call on a split child, or after a merge, returns all sessions.
        """
        changes, self._changed = self._changed, {}
        if self._unsaved:
            changes.update(self.table)
            self._unsaved = False
        self._owner = object()  # give up ownership of all sessions
        return ChangedSessions({**changes, **blocks} if (blocks := self.executed.take_changes()) else changes)

    def load(self, records: Mapping[bytes, bytes]) -> Iterator[None]:
        """Load stored sessions into a new table in steps, over one or more calls. Raises DamagedRecord."""
        for session_id, record in records.items():
            if len(session_id) == BLOCK_ID_BYTES:
                self.executed.load(session_id, record)
                continue
            assert session_id not in self.table
            session = self.table[session_id] = Session(0, self._owner)
            yield from session.load(record)
            self._count(session_id, session)
            self._file(session_id, session, session.oldest_issued() // SLICE_MS)

    def drop_stored(self, session_ids: Iterable[bytes]) -> None:
        self._changed.update(dict.fromkeys(session_ids))

    def dismantle(self) -> Iterator[None]:
        """Free a discarded table in steps. Sessions that may be shared are only dereferenced."""
        while self.table:
            _, session = self.table.popitem()
            if session.owner is self._owner:
                yield from dismantled(session.answers)
            yield


def _drawn_in(over: int, bound: int) -> int:
    return max(0, over - max(1, bound // DRAWN_IN_FRACTION))


def _kept(bound: int, over: int) -> int:
    """The size to evict down to. While a raised limit shrinks, evict only the minimum."""
    return bound + over if over else bound - bound // EVICTED_FRACTION
