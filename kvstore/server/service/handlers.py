"""Operations that the receiving node carries out itself, because they involve several shards.

Invariant: a handler sees only admitted operations that are alone in their frame, and never a peer's. What it sends to
           a shard is therefore not intercepted again.
Invariant: renewals have the pools' reserves, and a commit that is already decided is never refused.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvstore.base.errors import KVError, Overloaded, Retry, Timeout, Unavailable
from kvstore.base.limits import DEADLINE_MS_MAX, KIB
from kvstore.operations import Batch, Mutation, ReadOperation, Result, Txn
from kvstore.operations.traits import cost, least_urgent
from kvstore.operations.two_phase import Committed
from kvstore.server.replica.backlog import lane_of
from kvstore.server.replica.requests import ReplyTo
from kvstore.server.resources.pool import BULK, RENEWAL, Hold, Pool
from kvstore.server.service.authenticator import Caller
from kvstore.server.service.shards import Shards
from kvstore.wire.stream import Mutate, Read, Refused, Results

CALLS_MAX = 1_024  # in progress on one node, and as many renewals
CALL_BYTES = 8 * KIB  # charged for a call's tasks
COPIES = 2  # of its operations: as they came, and decoded
ATOMIC = frozenset({Txn, Batch})
SHED = "this node is coordinating too many requests that span shards"


@dataclass(frozen=True, slots=True)
class HandlerCall:
    keyspace: int
    frame: Mutate | Read
    caller: Caller

    @property
    def timeout_ms(self) -> int:
        return max(1, min(self.frame.timeout_ms, DEADLINE_MS_MAX))

    @property
    def size(self) -> int:
        return CALL_BYTES + COPIES * len(self.frame.operations)


Handler = Callable[[HandlerCall, Any], Awaitable[Result]]
"""Takes the call and its operation. Returns or raises KVError within the call's timeout."""
Needed = Callable[[int, Any], bool]
"""Takes the keyspace and the operation. False sends the operation to its shard as usual."""
Work = Callable[[], Awaitable[Results | Refused]]


class Handlers:
    complete: Callable[[HandlerCall, Any, Committed], Awaitable[Result]]
    """Turns the stored decision of a two-phase commit into the result of its Txn or Batch."""

    def __init__(self, shards: Shards) -> None:
        self.shards = shards
        self._by_type: dict[type, tuple[Handler, Needed | None]] = {}
        self._calls = Pool(CALLS_MAX, reserve=CALLS_MAX)
        self._requests = shards.environment.memory.requests

    def add(self, kind: type, handler: Handler, *, when: Needed | None = None) -> None:
        self._by_type[kind] = handler, when

    def takes(self, keyspace: int, operations: Sequence[Mutation | ReadOperation]) -> bool:
        if len(operations) != 1 or (found := self._by_type.get(type(operations[0]))) is None:
            return False
        return found[1] is None or found[1](keyspace, operations[0])

    def start(self, call: HandlerCall, operation: Mutation | ReadOperation, reply: ReplyTo) -> None:
        """Calls `reply` once. The work has its own task, so a caller that disconnects does not interrupt it."""
        if type(operation) is Txn:  # a refusal by a participant would only make the commit wait
            try:
                self.shards.router.require_support((operation,))
            except KVError as error:
                reply(_refused(call, error))
                return

        async def work() -> Results:
            return Results(call.frame.id, 0, [await self._by_type[type(operation)][0](call, operation)])

        self.start_frame(call, (operation,), work, reply)

    def start_frame(
        self, call: HandlerCall, operations: Sequence[Mutation | ReadOperation], work: Work, reply: ReplyTo
    ) -> None:
        """Like `start`, for any work that answers the frame."""
        lane = lane_of(least_urgent(operations), len(operations), len(call.frame.operations))
        calls = self._calls.admit(call.keyspace, 1, lane if lane >= RENEWAL else BULK)
        if calls is not None and (requests := self._requests.admit(call.keyspace, call.size, lane)) is not None:
            self._start(call, work, reply, calls, requests)
        else:
            metrics = self.shards.environment.metrics
            metrics.keyspace_shed[call.keyspace] += cost(operations, len(call.frame.operations))
            reply(_refused(call, Overloaded(SHED)))

    def pass_on(
        self, call: HandlerCall, operations: Sequence[Mutation], reply: ReplyTo, answer: Results | Refused
    ) -> None:
        """Reply with a shard's response. A retry finds a Committed there if its shards have merged since."""
        if isinstance(answer, Refused) or Committed not in map(type, answer.results):
            return reply(answer)

        async def work() -> Results:
            results = [
                await self.complete(call, one, result) if type(result) is Committed and type(one) in ATOMIC else result
                for one, result in zip(operations, answer.results, strict=True)
            ]
            return Results(call.frame.id, 0, results)

        def completed(final: Results | Refused) -> None:
            if isinstance(final, Refused):
                final.definite = False  # the frame was applied
            reply(final)

        return self._start(call, work, completed, self._calls, self._requests)

    def _start(self, call: HandlerCall, work: Work, reply: ReplyTo, calls: Pool, requests: Pool) -> None:
        slot, memory = Hold(calls, call.keyspace, 1), Hold(requests, call.keyspace, call.size)
        answer: Results | Refused = _refused(call, Timeout("the node stopped; the outcome is unknown"))

        async def run() -> None:
            nonlocal answer
            try:
                answer = await work()
            except KVError as error:
                answer = _refused(call, error)

        def finish(_: object) -> None:
            slot.release()
            memory.release()
            answer.stamp = answer.stamp or self.shards.stamp_ms(call.frame.shard)
            reply(answer)

        self.shards.spawn(run()).add_done_callback(finish)


def _refused(call: HandlerCall, error: KVError) -> Refused:
    if error.info.retry == Retry.REROUTE:  # the routes were this node's, not the caller's
        error = Unavailable(error.message, definite=error.definite)
    return Refused(
        call.frame.id, 0, error.code, error.message, error.definite, error.retry_after_ms, reason=error.reason
    )
