"""Serves a caller that cannot route some of its operations, because it does not see all shard bounds (key_view).

A lease's home key lies outside the caller's grants, so its operations arrive at any shard. This node routes them. It
also coordinates a transaction that, unknown to the caller, reaches a lease in another shard.

Invariant: a frame is refused as a whole only if it is a read, or if none of its operations has had an effect that the
           refusal does not report.
Invariant: no result has a bound that the caller may not see.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.base.errors import Forbidden, KVError, Retry
from kvstore.operations import ChangePage, Failure, Mutation, ReadChanges, ReadOperation, Result, encode, first_key
from kvstore.operations.leases import LeaseInfo, LeasePage, ListLeases, first_home_from, home_key, is_at_home
from kvstore.server.replica.requests import ReplyTo, answered
from kvstore.server.router.attempts import error_of, misdated
from kvstore.server.service.commit.finisher import after, left_ms
from kvstore.server.service.handlers import HandlerCall, Handlers
from kvstore.server.service.key_view import KeyView
from kvstore.wire.stream import Mutate, Read, Refused, Results

_Operation = Mutation | ReadOperation
ToNamedShard = Callable[[Any, Any, ReplyTo], None]
"""Takes a frame, its operations and the reply, and handles it as it would any caller's."""


def check_changes(view: KeyView, operations: Sequence[_Operation]) -> None:
    """The key of a ReadChanges selects a shard, so a free choice would find the bounds by bisection."""
    if any(type(one) is ReadChanges and not view.shows(one.key) for one in operations):
        raise Forbidden("the key of a ReadChanges must lie within one of the caller's grants")


def shown_result(view: KeyView, result: Result) -> Result:
    if type(result) is not ChangePage:
        return result
    start, end = view.rounded(result.start, result.end) or (b"", b"")
    return replace(result, start=start, end=end)


class HiddenShards:
    """One frame, divided into the operations for the shard that it names and the parts that this node routes."""

    def __init__(self, handlers: Handlers, call: HandlerCall, view: KeyView, operations: Sequence[_Operation]) -> None:
        self._handlers = handlers
        self._router = handlers.shards.router
        self._call = call
        self._operations = operations
        self._named: list[int] = []  # positions in the frame, as are the parts
        self._parts: dict[object, list[int]] = defaultdict(list)
        self._timeout_ms = call.timeout_ms
        for position, operation in enumerate(operations):
            if not view.shows(key := first_key(operation)):
                route = None if type(operation) is ListLeases else self._router.find(call.keyspace, key)
                self._parts[route and route.id, type(operation)].append(position)  # a limit refuses only some types
            elif type(call.frame) is Mutate and handlers.takes(call.keyspace, [operation]):
                self._parts[position].append(position)
            else:
                self._named.append(position)

    @property
    def is_needed(self) -> bool:
        return bool(self._parts)

    def start(self, to_named_shard: ToNamedShard, reply: ReplyTo) -> None:
        self._handlers.start_frame(self._call, self._operations, partial(self._run, to_named_shard), reply)

    async def _run(self, to_named_shard: ToNamedShard) -> Results | Refused:
        frame, deadline = self._call.frame, after(self._timeout_ms / 1_000)
        whole = Results(frame.id, 0, [])
        if self._named:  # first, so that its refusal can be the frame's
            named = self._select(self._named)
            answer = await answered(partial(to_named_shard, self._frame_of(named), named))
            if isinstance(answer, Refused):
                return answer
            whole = answer
        results = dict(zip(self._named, whole.results, strict=True))
        self._timeout_ms = left_ms(deadline, self._timeout_ms)
        if self._named or len(self._parts) > 1:  # a shard without a leader must not hold up the other results for long
            self._timeout_ms = min(self._timeout_ms, self._handlers.shards.attempt_ms)
        parts = list(self._parts.values())
        outcomes = await asyncio.gather(*[self._send(self._select(part)) for part in parts], return_exceptions=True)
        for part, outcome in zip(parts, outcomes, strict=True):
            if isinstance(outcome, Results):
                results.update(zip(part, outcome.results, strict=True))
                if type(frame) is Mutate and misdated(outcome):
                    whole.stamp = outcome.stamp  # the caller dates its retry by it
            elif not isinstance(outcome, KVError) or len(part) == len(self._operations):
                raise outcome
            elif type(frame) is Read and outcome.info.retry is Retry.NEVER:
                raise outcome  # the caller divides the frame
            else:
                results |= dict.fromkeys(part, Failure(outcome.code, outcome.message, outcome.definite, outcome.reason))
        return replace(whole, results=[results[position] for position in range(len(results))])

    def _select(self, positions: list[int]) -> list[Any]:
        return [self._operations[position] for position in positions]

    def _frame_of(self, operations: list[Any]) -> Mutate | Read:
        return replace(self._call.frame, operations=msgspec.Raw(encode(operations)), timeout_ms=self._timeout_ms)

    async def _send(self, operations: list[Any]) -> Results:
        frame = replace(self._frame_of(operations), version=0, forward=False)
        call = HandlerCall(self._call.keyspace, frame, self._call.caller)
        if type(operations[0]) is ListLeases:
            deadline = after(self._timeout_ms / 1_000)
            return Results(0, 0, [await self._list(call, one, deadline) for one in operations])
        if not self._handlers.takes(call.keyspace, operations):
            return await self._router.send(call.keyspace, operations[0], call.frame)
        answer = await answered(partial(self._handlers.start, call, operations[0]))
        if isinstance(answer, Refused):
            raise error_of(answer)
        return answer

    async def _list(self, call: HandlerCall, listing: ListLeases, deadline: float) -> Result:
        """A shard's last page ends at its bound, so this continues until the cursor is at a lease."""
        found: list[LeaseInfo] = []
        cursor = first_home_from(listing.key)
        while cursor is not None:
            step = replace(listing, key=cursor, limit=listing.limit - len(found))
            frame = replace(call.frame, operations=msgspec.Raw(encode([step])))
            frame.timeout_ms = left_ms(deadline, frame.timeout_ms)
            (page,) = (await self._router.send(call.keyspace, step, frame)).results
            if not isinstance(page, LeasePage):
                return page
            found += page.leases
            if page.cursor is None or is_at_home(page.cursor):
                return LeasePage(found, page.cursor)
            if len(found) >= listing.limit:
                return LeasePage(found, home_key(found[-1].lease) + b"\0")
            cursor = first_home_from(page.cursor)
        return LeasePage(found, None)
