"""The rules for writes with a session: when to execute, when to return a stored result, and when to refuse.

Invariant: range, shard epoch and locks are checked after the stored-result lookup and before execution, in one step.
Invariant: an operation that fails stores nothing, so a retry runs it again.
"""

from collections.abc import Sequence
from itertools import repeat
from operator import attrgetter
from typing import Final, cast

import msgspec

from kvstore.base.errors import Code
from kvstore.operations import (
    DeletePage,
    Failure,
    Mutation,
    Put,
    RangeDeleted,
    Result,
)
from kvstore.operations.etcd import NestedTxn
from kvstore.server.state import large_delete
from kvstore.server.state.apply import ANSWERS_TOO_LARGE, STALE_ROUTE, Executor
from kvstore.server.state.command import (
    DecodedWrite,
    FingerprintedWrite,
    OwnedWrite,
    Write,
)
from kvstore.server.state.deletion import DELETING
from kvstore.server.state.dispatch import dispatch
from kvstore.server.state.nested import SPREAD
from kvstore.server.state.recorder import Recorder
from kvstore.server.state.session import Answer, Session
from kvstore.server.state.sessions import Sessions

SESSION_EXPIRED: Final = Failure(
    int(Code.SESSION_EXPIRED),
    "The shard no longer records whether this mutation was applied; this attempt changed nothing.",
)
RESULT_DROPPED: Final = Failure(
    int(Code.SESSION_EXPIRED),
    "A write with this Idempotency-Key was already executed, but its result is no longer kept.",
    definite=False,
)
ISSUED_AHEAD: Final = Failure(
    int(Code.INVALID),
    "issued_at is too far ahead of the shard's timestamp; derive it from the stamp field of the latest response.",
)
KEY_REUSED: Final = Failure(
    int(Code.INVALID), "This Idempotency-Key was already used for a different request. Use a new key for each request."
)
ANSWER_HELD_BACK: Final = msgspec.structs.replace(ANSWERS_TOO_LARGE, definite=False)
"""Returned for a retry whose stored result is too large for this response."""

_SEQ = attrgetter("seq")


class ExactlyOnce:
    __slots__ = ("_executor", "_recorder", "_sessions")

    def __init__(self, executor: Executor, sessions: Sessions, recorder: Recorder) -> None:
        self._recorder = recorder
        self._executor = executor
        self._sessions = sessions

    def _apply_with_alias(self, decoded: DecodedWrite, alias: Session) -> list[Result]:
        """Apply the operations that were not already applied under the session's other id."""
        write = decoded.write
        done = {one.seq for one in decoded.operations if one.seq in alias.answers or one.seq < alias.low}
        rest = DecodedWrite(write, [one for one in decoded.operations if one.seq not in done])
        results = iter(self.apply(rest, alias_checked=True))
        return [
            self._refuse(alias, one.seq, SESSION_EXPIRED) if one.seq in done else next(results)
            for one in decoded.operations
        ]

    def apply(self, decoded: DecodedWrite, alias_checked: bool = False) -> list[Result]:
        """Apply a write with a session. The guarantee depends on the order of the checks (docs/internals/state.md)."""
        write, executor, sessions = decoded.write, self._executor, self._sessions
        fingerprint = b""
        if type(write) is FingerprintedWrite or type(write) is OwnedWrite:
            fingerprint = write.fingerprint
            if fingerprint and self._is_reused(write):
                return [KEY_REUSED] * len(decoded.operations)
            if type(write) is OwnedWrite and not alias_checked and write.alias in sessions.table:
                return self._apply_with_alias(decoded, sessions.table[write.alias])
            if sessions.executed.size and self._has_lost_result(write):
                return self._refuse_all(sessions.table.get(write.session) or Session(0), decoded, RESULT_DROPPED)
        session, added = sessions.enter(write.session, write.low, fingerprint)
        issued_at, limits = write.issued_at, sessions.limits
        age_ms = executor.stamp - issued_at
        may_be_old = issued_at <= sessions.floor or age_ms >= limits.window_ms  # spares most writes the call
        if may_be_old and issued_at <= sessions.horizon(executor.stamp):
            return self._refuse_all(session, decoded, SESSION_EXPIRED)
        if -age_ms > limits.ahead_ms:
            return self._refuse_all(session, decoded, ISSUED_AHEAD)
        if write.version != executor.version:
            return self._refuse_all(session, decoded, STALE_ROUTE)
        answers = session.answers
        low = session.low
        locked = executor.locks.parts or executor.is_passive
        log = executor.log
        results: list[Result] = []
        operations = decoded.operations
        if len(operations) >= executor.many_keys and not locked and set(map(type, operations)) == {Put}:
            seqs = list(map(_SEQ, operations))
            is_new = min(seqs) >= low and len(set(seqs)) == len(seqs) and answers.keys().isdisjoint(seqs)
            if is_new and (revisions := executor.put_each(cast(list[Put], operations))):
                results += revisions
                answers.update(zip(seqs, map(Answer, repeat(issued_at), results), strict=True))
                added += seqs
                operations = []
        for operation in operations:
            seq = operation.seq
            result: Result
            if seq in answers or seq < low:
                result = self._refuse(session, seq, SESSION_EXPIRED)
            elif type(operation) is Put and not locked and (log is None or log.previous_bytes <= log.full_bytes):
                key = executor.prefix + operation.key
                if executor.start <= key < executor.end:
                    result = executor.write(key, operation.value)
                    answers[seq] = Answer(issued_at, result)
                    added.append(seq)
                else:
                    result = STALE_ROUTE
            elif type(operation) is DeletePage and (page := _deleted_page(session)) is not None:
                result = page
            else:
                result = dispatch(executor, sessions, self._recorder, operation)
                if type(result) is Failure:
                    result = self.after_failure(write, operation, result)
                log = executor.log  # a compaction replaces it
                if type(result) is not Failure:
                    answers[seq] = Answer(issued_at, result)
                    added.append(seq)
                    if type(result) is not int:
                        sessions.weigh(write.session, session, seq, result)
            results.append(result)
        if added:
            sessions.keep(write.session, session, issued_at=issued_at, added=added)
        return results

    def after_failure(self, write: Write, operation: Mutation, failure: Failure) -> Result:
        """Begin a large delete if `dispatch` asks for one, and never tell its caller that nothing happened."""
        if failure is SPREAD:
            assert isinstance(operation, NestedTxn)
            return large_delete.begin(self._executor, self._recorder.history_or_empty(), operation, write)
        return DELETING if large_delete.is_retry(self._executor.deletion, write, operation.seq) else failure

    def _refuse_all(self, session: Session, decoded: DecodedWrite, refusal: Failure) -> list[Result]:
        return [self._refuse(session, operation.seq, refusal) for operation in decoded.operations]

    def _refuse(self, session: Session, seq: int, refusal: Failure) -> Result:
        """Return the stored result if there is one, otherwise the failure."""
        known = session.answers.get(seq)
        if known is None:
            return SESSION_EXPIRED if seq < session.low else refusal
        weight = session.weights.get(seq)
        if weight is not None:
            if self._executor.budget <= 0:
                return ANSWER_HELD_BACK
            self._executor.spend(weight)
        return known.result

    def _sessions_of(self, write: Write) -> list[Session]:
        return [self._sessions.table[one] for one in _ids_of(write) if one in self._sessions.table]

    def _has_lost_result(self, write: Write) -> bool:
        """Whether the write's request was executed, and a result of it was dropped early."""
        if not isinstance(write, FingerprintedWrite) or not write.fingerprint:
            return False
        return any(one in self._sessions.executed for one in _ids_of(write))

    def _is_reused(self, write: Write) -> bool:
        """Whether a different request created the session. Its results must never be returned for this one."""
        if not isinstance(write, FingerprintedWrite) or not write.fingerprint:
            return False
        return any(one.fingerprint not in (b"", write.fingerprint) for one in self._sessions_of(write))

    def known_answers(self, write: Write, seqs: Sequence[int]) -> list[Result] | None:
        """The stored results of these operations, if all have one or are known to have lost it.

        A result never changes, so it may be returned outside the log, even for keys that a split has since moved.
        """
        sessions = [] if self._is_reused(write) else self._sessions_of(write)
        known = {seq: one.answers[seq].result for one in sessions for seq in seqs if seq in one.answers}
        if known.keys() == set(seqs) or self._has_lost_result(write):
            return [known.get(seq, RESULT_DROPPED) for seq in seqs]
        return None

    def knows_any(self, write: Write, seqs: Sequence[int]) -> bool:
        """Whether any of these operations has a stored result."""
        return any(not one.answers.keys().isdisjoint(seqs) for one in self._sessions_of(write))

    def knows_request(self, write: Write) -> bool:
        """Whether the session of a write with a fingerprint was used before."""
        return bool(self._sessions_of(write)) or self._has_lost_result(write)


def _ids_of(write: Write) -> tuple[bytes, ...]:
    return (write.session, write.alias) if type(write) is OwnedWrite else (write.session,)


def _deleted_page(session: Session) -> RangeDeleted | None:
    """The session's only result, if it says where its delete stopped. That holds whatever the shard's range is now."""
    result = next(iter(session.answers.values())).result if len(session.answers) == 1 else None
    return result if type(result) is RangeDeleted and result.cursor is not None else None
