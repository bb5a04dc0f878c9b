"""Commits a Txn or Batch that spans shards: Prepare everywhere, Decide at the anchor, Resolve elsewhere.

An attempt that meets a lock, a stale route or a silent shard before its decision is aborted as a whole. The next one
divides the request again, and keeps its age, so it eventually wins every lock conflict.

Slow commits alone do not let the resolver abort an attempt: it counts from when a lock is applied, and its Abort queues
behind a Decide that was sent earlier. Only the time between the first and the last vote matters. If that was too long,
the next attempt prepares the slower shards first.

Invariant: a commit takes no lock before it is admitted, and is never shed afterwards.
Invariant: Decide runs under the caller's session at the caller's first key, like the same request in one shard. Of
           all attempts on all nodes, at most one therefore commits. A failed condition is decided in the same way.
Invariant: once Decide was sent, only the anchor's response tells the outcome. Without one, the error is indefinite
           and the locks are left to the resolver.
"""

import asyncio
import contextlib

from kvstore.base.errors import (
    DiskFull,
    KVError,
    Locked,
    NotFound,
    Overloaded,
    Retry,
    SessionExpired,
    Timeout,
    Unavailable,
)
from kvstore.base.limits import SESSION_BYTES
from kvstore.operations import Batch, Failure, Result, Txn, TxnDone, first_key
from kvstore.operations.batches import as_txn, batch_result
from kvstore.operations.traits import cost
from kvstore.operations.two_phase import Attempt, Committed, Decide, KeyRange, Prepare, Prepared, Recall
from kvstore.server.service.commit.admission import SHARD_COST, CommitAdmission
from kvstore.server.service.commit.finisher import Finisher, after, left_ms
from kvstore.server.service.commit.parts import Part, combine, divide
from kvstore.server.service.commit.resolver import ABANDONED_SECONDS
from kvstore.server.service.commit.revisions import MissingReceipt, Revisions
from kvstore.server.service.commit.slow_steps import SLOW_STEP_MS, write_step
from kvstore.server.service.handlers import HandlerCall
from kvstore.server.service.shards import ATTEMPT_MS, Shards
from kvstore.wire.stream import Mutate

PREPARE_MS = 2_000  # extended while the leader stays; includes waiting for the locks of younger transactions
PREPARE_SHARE = 0.7  # of the timeout; the rest lets the decision, or a definite error, reach the caller in time
CLEANUP_SECONDS = 1.0  # then no step is repeated, and the resolver does what remains
PAUSE_SECONDS_MIN = 0.002
PAUSE_SECONDS_MAX = 0.1


class Coordinator:
    def __init__(self, shards: Shards, admission: CommitAdmission) -> None:
        self._shards = shards
        self._admission = admission
        self._finishers = Finisher(shards), Finisher(shards, background=True)

    def is_needed(self, keyspace: int, operation: Txn | Batch) -> bool:
        return self._shards.router.spans(keyspace, operation)

    async def commit(self, call: HandlerCall, operation: Txn | Batch) -> Result:
        commit = _Commit(self._shards, self._finishers, call, operation)
        work = 2 * (SHARD_COST + cost((operation,), len(call.frame.operations)))  # prepared, and then resolved
        async with self._admission.admit(call, work):
            return await commit.complete(await commit.run())

    async def complete(self, call: HandlerCall, operation: Txn | Batch, stored: Committed) -> Result:
        """The result for a retry that went to one shard, and found the decision of a two-phase commit."""
        return await _Commit(self._shards, self._finishers, call, operation).complete(stored)


class _Commit:
    """One request, through all its attempts."""

    def __init__(
        self, shards: Shards, finishers: tuple[Finisher, Finisher], call: HandlerCall, operation: Txn | Batch
    ) -> None:
        assert isinstance(call.frame, Mutate)
        self._shards = shards
        # The cleaner waits for a slow shard. Giving up would leave the locks in place until a resolver finds them.
        self._finisher, self._cleaner = finishers
        self._keyspace = call.keyspace
        self._frame = call.frame
        self._operation = operation
        self._anchor = first_key(operation)
        self._txn = as_txn(operation) if isinstance(operation, Batch) else operation
        self._age = self._txn.age or min(max(0, call.frame.issued_at), 1 << 62) or shards.router.stamp_ms()
        self._deadline = after(call.timeout_ms / 1_000)
        self._prepare_by = after(PREPARE_SHARE * call.timeout_ms / 1_000)
        self._delays: dict[int, float] = {}  # by shard: seconds by which its Prepare follows the slowest shard's

    async def run(self) -> Result:
        """The result that the anchor has stored, or a permanent Failure. Raises KVError."""
        pause = PAUSE_SECONDS_MIN
        while True:
            try:
                return await self._attempt()
            except KVError as error:
                if not error.definite:
                    raise
                if isinstance(error, Locked) and self._txn.age:  # this caller retries by itself, with fresh reads
                    raise
                if error.info.retry == Retry.NEVER or isinstance(error, DiskFull):
                    return await self._recall(error)
                if type(error) is Overloaded:  # each attempt also costs the other shards a lock and its release
                    pause = PAUSE_SECONDS_MAX
                if after(pause) >= self._prepare_by:
                    raise
            await asyncio.sleep(pause * self._shards.environment.rng.uniform(0.5, 1.0))
            pause = min(2 * pause, PAUSE_SECONDS_MAX)

    async def _attempt(self) -> Result:
        shards, operation = self._shards, self._operation
        parts = await divide(shards, self._keyspace, self._txn)
        issued_at = max(shards.stamp_ms(part.route.id) for part in parts)
        attempt = Attempt(shards.environment.rng.randbytes(SESSION_BYTES), self._anchor, self._age, issued_at)
        ranges = [(part.route.start, part.route.end) for part in parts]
        try:
            done = combine(self._txn, parts, await self._prepare(attempt, parts, ranges))
        except KVError as error:
            await self._release(attempt, ranges)
            raise _aborted(error) from None
        result = batch_result(operation, done) if isinstance(operation, Batch) else done
        return await self._decide(
            Decide(operation.seq, self._anchor, attempt, "then" if done.failed is None else "otherwise", ranges, result)
        )

    async def _prepare(self, attempt: Attempt, parts: list[Part], locked: list[KeyRange]) -> list[Prepared]:
        """Raises the first error at once. Removes the ranges from `locked` that certainly hold no lock."""
        timeout_ms = left_ms(self._prepare_by, SLOW_STEP_MS)
        first_vote = asyncio.Event()
        times: dict[int, tuple[float, float]] = {}  # by shard: when its step began and ended

        async def prepare(part: Part) -> Prepared:
            route = part.route
            operation = Prepare(0, route.start, route.end, attempt, part.clipped.txn)
            if delay := self._delays.get(route.id):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(delay):
                        await first_vote.wait()
            sent_at = after(0)
            try:
                vote = await write_step(
                    self._shards, self._keyspace, operation, usual_ms=PREPARE_MS, timeout_ms=timeout_ms, route=route
                )
            except KVError as error:
                if error.definite:
                    locked.remove((route.start, route.end))
                raise
            finally:
                times[route.id] = sent_at, after(0)
            assert isinstance(vote, Prepared)
            first_vote.set()
            return vote

        tasks = [asyncio.create_task(prepare(part)) for part in parts]
        try:
            async with asyncio.timeout(timeout_ms / 1_000):  # a forwarded step alone may take longer
                votes = await asyncio.gather(*tasks)
        except BaseException as error:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            if isinstance(error, TimeoutError):
                raise Timeout from None
            raise
        finally:
            self._delays = (delays := _delays(times, self._shards.timeout_scale)) or self._delays
        if delays:  # a resolver is already aborting the attempt
            raise Timeout
        return votes

    async def _decide(self, decide: Decide) -> Result:
        attempt = decide.attempt
        try:
            stored = await self._ask_anchor(decide)
        except KVError as error:
            if not await self._is_committed(attempt):
                await self._release(attempt, decide.ranges)
                raise _aborted(error) from None
            stored = Committed(attempt, decide.branch, decide.ranges, decide.result, [])
        if isinstance(stored, Committed) and stored.attempt.id == attempt.id:
            self._shards.environment.metrics.txn_commits += 1
        else:  # a duplicate was decided first
            await self._release(attempt, decide.ranges)
        return stored

    async def _is_committed(self, attempt: Attempt) -> bool:
        """Raises Timeout. After False, a Decide that is still on its way is refused."""
        with contextlib.suppress(KVError):
            decision = await self._finisher.settle(self._keyspace, attempt, self._deadline)
            if decision.branch is not None or decision.certain:
                return decision.branch is not None
        raise Timeout("the shard that decides the transaction did not respond; the outcome is unknown")

    async def _release(self, attempt: Attempt, ranges: list[KeyRange]) -> None:
        """Unlock an attempt that can no longer commit. This continues beyond the caller's deadline."""
        self._shards.environment.metrics.txn_aborts += 1

        async def release() -> None:
            await self._cleaner.resolve(self._keyspace, attempt, None, ranges, after(CLEANUP_SECONDS))

        patience = min(CLEANUP_SECONDS, max(0, self._prepare_by - after(0)))
        await asyncio.wait([self._shards.spawn(release())], timeout=patience)

    async def _recall(self, error: KVError) -> Result:
        """An earlier try may have committed before the cause of this error arose, such as the end of a lease."""
        if self._frame.session:
            try:
                return await self._ask_anchor(Recall(self._operation.seq, self._anchor))
            except NotFound:
                pass
            except KVError as other:
                if isinstance(other, SessionExpired) and not other.definite:  # it was executed, and its result dropped
                    return Failure(other.code, other.message, definite=False)
                error = _aborted(other)
        if error.info.retry != Retry.NEVER:
            raise error
        return Failure(error.code, error.message, reason=error.reason)

    async def _ask_anchor(self, operation: Decide | Recall) -> Result:
        timeout_ms = left_ms(self._deadline, SLOW_STEP_MS)
        return await write_step(
            self._shards, self._keyspace, operation, usual_ms=ATTEMPT_MS, timeout_ms=timeout_ms, on_behalf=self._frame
        )

    async def complete(self, stored: Result) -> Result:
        """Resolve a commit. The caller waits only if its result needs the revisions of other shards."""
        if not isinstance(stored, Committed):
            return stored
        if isinstance(stored.result, TxnDone) and not self._txn.results:
            self._shards.spawn(self._clean_up(stored))  # reads of current data wait for the remaining locks
            return TxnDone(stored.result.failed, [])
        with contextlib.suppress(MissingReceipt):
            result = Revisions(stored.receipts).fill(self._operation, stored)
            self._shards.spawn(self._clean_up(stored))
            return result
        receipts = await self._finisher.finish(self._keyspace, stored, self._deadline)
        if receipts is None:
            self._shards.spawn(self._clean_up(stored))
            raise Timeout("the transaction is committed, but a shard has not reported its revision yet")
        try:
            return Revisions(receipts).fill(self._operation, stored)
        except MissingReceipt:
            message = "the transaction was committed, but a shard no longer has its result"
            return Failure(SessionExpired.code, message, definite=False)

    async def _clean_up(self, stored: Committed) -> None:
        await self._cleaner.finish(self._keyspace, stored, after(CLEANUP_SECONDS))


def _delays(times: dict[int, tuple[float, float]], timeout_scale: float) -> dict[int, float]:
    """The delays that would have made the steps end together. Empty if they ended close enough for the resolver."""
    ends = [ended for _, ended in times.values()]
    if not ends or max(ends) - min(ends) <= ABANDONED_SECONDS * timeout_scale:
        return {}
    slowest = max(ended - began for began, ended in times.values())
    return {shard: slowest - (ended - began) for shard, (began, ended) in times.items()}


def _aborted(error: KVError) -> KVError:
    """The error of an attempt that cannot commit, whatever became of the step that failed."""
    if isinstance(error, Timeout):
        return Unavailable("a shard of the transaction did not respond in time; nothing was changed")
    error.definite = True
    return error
