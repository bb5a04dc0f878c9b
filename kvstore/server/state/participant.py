"""A shard's side of a two-phase commit (operations/two_phase.py).

When an attempt ends in a shard, its outcome is stored in the session table under the attempt's id. It then follows
splits and merges, and expires, like a client's results.

Invariant: once an attempt has ended in a range, its outcome is stored there or its `issued_at` is at or below the
           table's horizon. Prepare is refused in both cases, so a part is never prepared, or applied, twice.
Invariant: Decide needs the anchor's part, which Abort removes. So an aborted attempt never commits.
Invariant: only Forget removes a commit record. Abort, Resolve and Forget never fail.
"""

from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from kvstore.base.errors import Code
from kvstore.base.limits import MIB, PREPARED_ATTEMPTS_MAX, PREPARED_BYTES_MAX
from kvstore.operations import Failure, Result
from kvstore.operations.clipping import contains
from kvstore.operations.two_phase import (
    PENDING,
    Abort,
    Attempt,
    Branch,
    CommitRecord,
    Committed,
    Decide,
    Decision,
    Forget,
    Prepare,
    Prepared,
    Recall,
    Receipt,
    Resolve,
    Resolved,
    TwoPhaseOperation,
)
from kvstore.server.state.apply import Executor
from kvstore.server.state.conditional import BranchPlan, Evaluation, apply_intents
from kvstore.server.state.locks import LOCKED, LastPart, Part, narrowed, stored_bytes, wanted_by
from kvstore.server.state.session import Answer
from kvstore.server.state.sessions import Sessions

ENDED: Final = Failure(int(Code.UNAVAILABLE), "This attempt to commit the transaction has ended; it took too long.")
OUTCOME_LOST: Final = Failure(
    int(Code.SESSION_EXPIRED), "The shard no longer records whether this transaction was committed.", definite=False
)
NO_RESULT: Final = Failure(int(Code.NOT_FOUND), "The session has no result for this sequence number.")
PART_TOO_LARGE: Final = Failure(
    int(Code.TOO_LARGE), f"A transaction's locks and writes in one shard may take {PREPARED_BYTES_MAX // MIB} MiB."
)
TOO_MANY_PREPARED: Final = Failure(int(Code.OVERLOADED), "Too many transactions are in progress in this shard.")
_ABORTED_SEQ, _COMMITTED_SEQ, _RECEIPT_SEQS = range(3)


class Participant:
    __slots__ = ("_executor", "_locks", "_sessions")

    def __init__(self, executor: Executor, sessions: Sessions) -> None:
        self._executor = executor
        self._locks = executor.locks
        self._sessions = sessions

    def execute(self, operation: TwoPhaseOperation) -> Result:
        """Requires `Executor.covers`."""
        match operation:
            case Prepare():
                return self._prepare(operation)
            case Decide():
                return self._decide(operation)
            case Abort():
                return self._abort(operation.attempt)
            case Resolve():
                end = self._executor.user_bounds[1]
                cursor = end if end and contains(operation.key, operation.end, end) else None
                return Resolved(self._resolve(operation.attempt, operation.branch), cursor)
            case Forget():
                self._locks.update(operation.id, self._locks.parts.get(operation.id, ()), None)
                return 0
            case Recall():
                return NO_RESULT

    def _prepare(self, prepare: Prepare) -> Prepared | Failure:
        attempt, locks, txn = prepare.attempt, self._locks, prepare.txn
        if attempt.id in self._sessions.table or self._is_expired(attempt):
            return ENDED
        wanted = wanted_by(prepare)
        if any(holder.id != attempt.id for holder in locks.holders(wanted)):
            return LOCKED
        failed, then, otherwise = None, BranchPlan([], []), BranchPlan([], [])
        evaluation = Evaluation(self._executor, PENDING, prepare.key, prepare.end, attempt.id)
        if txn is not None:
            verdict = evaluation.first_failed(txn.conditions)
            if isinstance(verdict, Failure):
                return verdict
            failed, otherwise = verdict, evaluation.plan(txn.otherwise)
            if failed is None:
                then = evaluation.plan(txn.then)
            else:
                wanted = wanted_by(replace(prepare, txn=replace(txn, then=[])))
                self._executor.pauses.request_for_retry(txn, self._executor.stamp)
        part = Part(attempt, prepare.key, prepare.end, wanted, then.intents, otherwise.intents)
        if refused := self._refusal(part) or evaluation.charge(then.result_bytes + otherwise.result_bytes):
            return refused
        # A repeated Prepare replaces its range. The locks have kept what it reads unchanged.
        earlier = locks.parts.get(attempt.id, ())
        before = narrowed(earlier, b"", part.start) if part.start else []
        after = narrowed(earlier, part.end, b"") if part.end else []
        locks.update(attempt.id, (*before, part, *after), None)
        return Prepared.of(failed, then.results, otherwise.results, self._executor.revision)

    def _refusal(self, part: Part) -> Failure | None:
        size, locks = stored_bytes(part), self._locks
        if size > PREPARED_BYTES_MAX:
            return PART_TOO_LARGE
        if locks.size + size > PREPARED_BYTES_MAX or len(locks.parts) >= PREPARED_ATTEMPTS_MAX:
            return TOO_MANY_PREPARED
        return None

    def _decide(self, decide: Decide) -> Committed | Failure:
        attempt = decide.attempt
        if self._committed(attempt) is None:
            parts = self._locks.parts.get(attempt.id, ())
            if not any(contains(part.start, part.end, decide.key) for part in parts):
                return OUTCOME_LOST if self._is_expired(attempt) else ENDED
            self._locks.update(attempt.id, parts, CommitRecord(attempt, decide.branch, decide.ranges))
            self._store(attempt, {_COMMITTED_SEQ: Decision(decide.branch)})
        return Committed(attempt, decide.branch, decide.ranges, decide.result, self._resolve(attempt, decide.branch))

    def _abort(self, attempt: Attempt) -> Decision:
        branch = self._committed(attempt)
        certain = branch is not None or attempt.id in self._locks.parts or not self._is_expired(attempt)
        self._resolve(attempt, branch)
        return Decision(branch, certain)

    def _resolve(self, attempt: Attempt, branch: Branch | None) -> list[Receipt]:
        parts = self._locks.parts.get(attempt.id, ())
        if parts:
            self._locks.update(attempt.id, (), self._locks.commits.get(attempt.id))
        if branch is None:
            self._store(attempt, {_ABORTED_SEQ: 0})
        elif parts:
            intents = [one for part in parts for one in (part.then if branch == "then" else part.otherwise)]
            revision = apply_intents(self._executor, intents, {})
            if intents:
                self._note_applied(parts)
            if attempt.anchor is None and (log := self._executor.log) is not None and log.takes_notes:
                revision = self._executor.revision  # for a cut; see service/snapshots.py
            receipts = [Receipt(part.start, part.end, revision) for part in parts]
            self._store(attempt, {_receipt_seq(one): Resolved([one], None) for one in receipts})
        receipts = [result.receipts[0] for result in self._outcomes(attempt) if isinstance(result, Resolved)]
        return sorted(receipts, key=lambda one: one.start)

    def _note_applied(self, parts: tuple[Part, ...]) -> None:
        executor, last = self._executor, self._locks.last_part
        if last is not None:
            is_merged = any((part.start, part.end) != executor.user_bounds for part in parts)
            merged_stamp = executor.stamp if is_merged else last.merged_stamp
            self._locks.last_part = LastPart(executor.stamp, executor.revision, merged_stamp)

    def _committed(self, attempt: Attempt) -> Branch | None:
        if (record := self._locks.commits.get(attempt.id)) is not None:
            return record.branch
        return next((one.branch for one in self._outcomes(attempt) if isinstance(one, Decision)), None)

    def _is_expired(self, attempt: Attempt) -> bool:
        return attempt.issued_at <= self._sessions.horizon(self._executor.stamp)

    def _outcomes(self, attempt: Attempt) -> list[Result]:
        session = self._sessions.table.get(attempt.id)
        return [] if session is None else [answer.result for answer in session.answers.values()]

    def _store(self, attempt: Attempt, outcomes: dict[int, Result]) -> None:
        sessions = self._sessions
        issued_at = max(attempt.issued_at, self._executor.stamp, sessions.floor + 1)
        session, added = sessions.enter(attempt.id, 0)
        for seq, result in outcomes.items():
            if seq not in session.answers:
                session.answers[seq] = Answer(issued_at, result)
                added.append(seq)
                if type(result) is not int:
                    sessions.weigh(attempt.id, session, seq, result)
        if added:
            sessions.keep(attempt.id, session, issued_at=issued_at, added=added)


def _receipt_seq(receipt: Receipt) -> int:
    """Derived from the range, so that receipts from different shards stay apart in a merge."""
    return _RECEIPT_SEQS + int.from_bytes(blake2b(receipt.start, digest_size=7).digest(), "big")
