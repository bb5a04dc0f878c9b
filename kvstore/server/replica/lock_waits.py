"""Holds requests that met a lock, outside apply, and runs them again when it is released.

A wait that runs out returns the results so far, with the retryable LOCKED for the rest. Nothing here affects safety:
the state machine checks the locks again.

Invariant: a Prepare waits only for younger attempts (wait-die), and other waiters hold no locks, so none deadlock.
Invariant: a new Prepare does not overtake a waiting plain operation or an older Prepare, so neither starves.
Invariant: the caller of a large delete gets its result or an unknown outcome, never a definite refusal.
Source: Rosenkrantz, Stearns, Lewis, "System Level Concurrency Control for Distributed Database Systems", 1978.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from kvstore.base.errors import Code, ShareExceeded
from kvstore.base.limits import KIB, LOCK_WAIT_MIXED_MS, LOCK_WAIT_MS, LOCK_WAITERS_MAX, SMALL_BYTES
from kvstore.operations import Failure, Mutation, ReadOperation, encode
from kvstore.operations.traits import Access, footprint
from kvstore.operations.two_phase import Attempt, Prepare
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.proposals import Proposals
from kvstore.server.replica.requests import Answer, ReadRequest, WriteRequest
from kvstore.server.resources.pool import Hold
from kvstore.server.state.command import DecodedWrite, Write
from kvstore.server.state.deletion import LOCK_ID, Deletion
from kvstore.server.state.locks import LOCKED, AccessSet, Locks, wanted_by
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import Refused, Results

DELETERS_MAX = 4  # one caller's attempts; it no longer waits for the earlier ones
DELETE_WAITERS_DIVISOR = 16
WAITING_OPERATION_BYTES = 4 * KIB  # what its front end holds besides its data
TOO_MANY_WAIT = Failure(
    int(Code.OVERLOADED), "Too many requests wait for a large delete of these keys.", reason=ShareExceeded.reason
)

_Rank = tuple[int, bytes]
_PLAIN: _Rank = (-1, b"")  # before every attempt


@dataclass(slots=True)
class _Waiter:
    request: ReadRequest | WriteRequest
    answer: Results  # sent if the wait ends now
    write: DecodedWrite | None
    until_ms: int
    rank: _Rank = _PLAIN
    accesses: list[Access] = field(default_factory=list)
    claim: AccessSet = field(init=False)

    @property
    def size(self) -> int:
        return self.request.bytes if isinstance(self.request, WriteRequest) else 0

    @property
    def blocked(self) -> list[int]:
        return [index for index, result in enumerate(self.answer.results) if result is LOCKED]


class LockWaits:
    __slots__ = ("_deleters", "_environment", "_held", "_proposals", "_releases", "waiters")

    def __init__(self, proposals: Proposals, environment: Environment) -> None:
        self._proposals = proposals
        self._environment = environment
        self.waiters: list[_Waiter] = []
        self._deleters: deque[tuple[WriteRequest, Write, list[int]]] = deque()  # with the operations' seqs
        self._held = Hold(environment.memory.requests, 0)  # the waiting writes
        self._releases = -1  # `Locks.releases` at the last wake

    def answer(self, request: ReadRequest | WriteRequest, answer: Results, deletion: Deletion | None) -> None:
        """Send the answer, or hold the request if some of its operations met a lock."""
        blocked = answer.results.count(LOCKED)
        if not blocked or (isinstance(request, WriteRequest) and request.resumed):
            request.answer(answer)
            return
        if deletion is not None and deletion.concurrent is not None and self._is_crowded():
            self._environment.metrics.lock_refusals += blocked
            results = [TOO_MANY_WAIT if one is LOCKED else one for one in answer.results]
            request.answer(msgspec.structs.replace(answer, results=results))
            return
        self._environment.metrics.lock_waits += blocked
        now_ms = self._environment.clock.boot_ms()
        limit_ms = LOCK_WAIT_MS if blocked == len(answer.results) else LOCK_WAIT_MIXED_MS
        until_ms = now_ms + min(limit_ms, (request.deadline_ms - now_ms) // 2)
        self._hold(_Waiter(request, answer, request.write if isinstance(request, WriteRequest) else None, until_ms))

    def _is_crowded(self) -> bool:
        """Requests that wait for a large delete hold memory for seconds, also in the nodes that retry them. They get a
        small part of the pool, or they would shut out the keyspace's other requests."""
        weight = sum([one.size + WAITING_OPERATION_BYTES * len(one.answer.results) for one in self.waiters])
        return weight * DELETE_WAITERS_DIVISOR > self._held.pool.total

    def await_delete(self, request: WriteRequest) -> None:
        """Hold a request that began a large delete, or repeats it, until that or the request's deadline ends."""
        self._deleters.append((request, request.write.write, [one.seq for one in request.write.operations]))
        if len(self._deleters) > DELETERS_MAX:
            self._deleters.popleft()[0].expire()

    def answer_deleters(self, state: ShardState) -> None:
        """If some operations of a frame have no result, its caller repeats it in the same session."""
        while self._deleters:
            request, write, seqs = self._deleters.popleft()
            if (results := state.known_answers(write, seqs)) is None:
                request.expire()
            else:
                request.answer(Results(request.frame_id, state.stamp, results))

    def overtakes(self, operations: Sequence[Mutation]) -> bool:
        """Whether the frame has only Prepares, and one wants a lock that a waiter should get first."""
        prepares = [one for one in operations if isinstance(one, Prepare)]
        if len(prepares) < len(operations):
            return False
        for prepare in prepares:
            rank, wanted = _rank(prepare.attempt), wanted_by(prepare)
            if any(one.rank < rank and any(map(one.claim.conflicts, wanted)) for one in self.waiters):
                return True
        return False

    def wake(self, locks: Locks, read: Callable[[ReadRequest], Answer]) -> None:
        """Resume the waiters that nothing blocks any more. Call after each entry."""
        if locks.releases == self._releases or LOCK_ID in locks.parts:  # a large delete holds the only locks
            return
        self._releases = locks.releases
        for waiter in sorted(self._take(), key=lambda one: one.rank):
            request = waiter.request
            holders = (rank for rank in map(_rank, locks.holders(waiter.accesses)) if rank != waiter.rank)
            oldest = next(holders, None) if waiter.rank is _PLAIN else min(holders, default=None)
            if oldest is not None:
                self._keep(waiter, may_wait=waiter.rank < oldest)
            elif isinstance(request, WriteRequest):
                self._restage(waiter, request)
            elif isinstance(answer := read(request), Refused):
                request.answer(answer)
            else:
                waiter.answer = answer
                self._hold(waiter)

    def expire(self) -> None:
        """End the waits that have run out."""
        for waiter in self._take():
            self._keep(waiter)

    def end_all(self) -> None:
        while self._deleters:
            self._deleters.popleft()[0].expire()
        for waiter in self._take():
            self._keep(waiter, may_wait=False)

    def _take(self) -> list[_Waiter]:
        waiters, self.waiters = self.waiters, []
        self._held.release()
        return [one for one in waiters if one.request.reply is not None]

    def _hold(self, waiter: _Waiter) -> None:
        request, blocked = waiter.request, waiter.blocked
        if not blocked:
            request.answer(waiter.answer)
            return
        operations: Sequence[Mutation | ReadOperation]
        if isinstance(request, ReadRequest):
            operations = request.operations  # all are read again together, so the earlier claims stay
        else:
            assert waiter.write is not None
            operations, waiter.accesses = waiter.write.operations, []
            request.proposed = len(blocked) < len(operations)  # otherwise a timeout is a definite failure
        for operation in [operations[index] for index in blocked]:
            if isinstance(operation, Prepare):
                waiter.rank = max(waiter.rank, _rank(operation.attempt))
                waiter.accesses += wanted_by(operation)
            else:
                waiter.accesses += footprint(operation)
        waiter.claim = AccessSet(waiter.accesses)
        self._releases = -1  # the next wake checks its rank, and whether the same entry released the lock
        self._keep(waiter)

    def _keep(self, waiter: _Waiter, *, may_wait: bool = True) -> None:
        held, size = self._held, waiter.size
        held.move(self._proposals.backlog.keyspace)
        fits = size <= SMALL_BYTES or held.pool.allows(held.keyspace, size)
        has_room = fits and len(self.waiters) < LOCK_WAITERS_MAX
        if may_wait and has_room and self._environment.clock.boot_ms() < waiter.until_ms:
            self.waiters.append(waiter)
            held.resize(held.amount + size)
        else:
            self._environment.metrics.lock_refusals += len(waiter.blocked)
            waiter.request.answer(waiter.answer)

    def _restage(self, waiter: _Waiter, request: WriteRequest) -> None:
        """Propose only the blocked operations again. Without a session, the others would apply twice."""
        assert waiter.write is not None
        blocked, results = waiter.blocked, waiter.answer.results
        operations = [waiter.write.operations[index] for index in blocked]
        write = msgspec.structs.replace(waiter.write.write, operations=msgspec.Raw(encode(operations)))

        def reply(answer: Answer) -> None:
            if isinstance(answer, Refused):
                if len(blocked) == len(results):
                    request.answer(answer)
                    return
                for index in blocked:
                    results[index] = LOCKED if answer.definite else Failure(answer.code, answer.message, False)
                request.answer(waiter.answer)
                return
            for index, result in zip(blocked, answer.results, strict=True):
                results[index] = result
            self._hold(waiter)

        request.proposed = True
        self._proposals.add(
            WriteRequest(
                frame_id=request.frame_id,
                reply=reply,
                deadline_ms=0,  # the original request's is enforced
                write=DecodedWrite(write, operations),
                operations=len(operations),
                bytes=len(write.operations) + 64,
                arrived_ms=self._environment.clock.boot_ms(),
                cost=request.cost,
                lane=request.lane,
                resumed=True,
            )
        )


def _rank(attempt: Attempt) -> _Rank:
    return max(0, attempt.age), attempt.id
