"""Runs a lone caller's single-key operation on its own thread, which saves two thread switches.

Only the first attempt is made here, and only to a known leader. Anything but a result goes to the dispatcher.

Invariant: direct writes have their own session, with one write outstanding: the lock is held until the call ends.
Invariant: the dispatcher continues a write with the same session, sequence number and timestamp, and knows whether the
           first attempt may have taken effect.
"""

import os
from collections.abc import Coroutine
from threading import get_ident
from time import monotonic
from typing import Any

import msgspec

from kvstore.base.errors import Code, Timeout, Unavailable
from kvstore.base.limits import KIB, SESSION_BYTES
from kvstore.base.shards import Route
from kvstore.client.blocking.blocking_stream import Unresponsive
from kvstore.client.blocking.channels import Channel, Channels
from kvstore.client.blocking.loop_thread import LoopThread
from kvstore.client.blocking.threads import has_green_threads
from kvstore.client.connection import ConnectionLost
from kvstore.client.dispatch.pending import MUTATION, Pending
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.network.flights import Flight
from kvstore.client.network.link import Link
from kvstore.operations import Failure, Found, Get, Mutation, encode
from kvstore.wire.stream import LINEARIZABLE, Gets, Mutate, Refused, Results

OPERATION_BYTES_MAX = 32 * KIB  # below every node's request limit, and quick to send on a slow network


def complete[T](call: Coroutine[Any, Any, T]) -> T:
    """The result of a `Client` call that awaits only a DirectSubmitter, and therefore never suspends."""
    try:
        call.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("the call needs an event loop")


class DirectSubmitter:
    """Replaces `Submitter` for single-key calls, so that `Client` still validates arguments and converts results."""

    def __init__(self, submitter: Submitter, thread: LoopThread, channels: Channels) -> None:
        self.dispatcher = submitter.dispatcher
        self.channels = channels
        self._submitter = submitter
        self._thread = thread
        self._session = os.urandom(SESSION_BYTES)
        self._last_id = 0  # of frames; a write uses its frame's id as its sequence number
        self._clock_offsets_ms: dict[int, float] = {}  # by shard, relative to monotonic time

    def get(self, key: bytes, timeout: float | None) -> Coroutine[Any, Any, Any]:
        return self.change(Get(0, key), key, timeout)

    async def change(self, operation: Mutation | Get, key: bytes, timeout: float | None) -> Any:
        channels = self.channels
        alone = not self.dispatcher.waiting and get_ident() != self._thread.ident and not has_green_threads()
        if alone and channels.lock.acquire(False):
            try:
                now = monotonic()
                seconds = self._submitter.seconds(timeout)
                if (
                    (route := self._route(key)) is not None
                    and route.leader is not None
                    and (channel := channels.find(route.leader, now)) is not None
                    and (frame := self._frame(operation, route, channel, now, seconds)) is not None
                ):
                    return self._attempt(operation, key, frame, route, channel, now + seconds)
            finally:
                channels.release()
        return self._thread.call(self._submit(operation, key, timeout))

    def _route(self, key: bytes) -> Route | None:
        """The event loop may be changing the table, so the result is checked."""
        try:
            route = self.dispatcher.routes.find(key)
        except IndexError:
            return None
        return route if route is not None and route.start <= key and (not route.end or key < route.end) else None

    def _frame(
        self, operation: Mutation | Get, route: Route, channel: Channel, now: float, seconds: float
    ) -> Gets | Mutate | None:
        number = self._last_id = self._last_id + 1
        if isinstance(operation, Get):
            return Gets(number, route.keyspace, [operation.key]) if channel.welcome.node_frames else None
        operation.seq = number
        try:
            encoded = msgspec.Raw(encode([operation]))
        except TypeError, OverflowError:
            return None
        if len(encoded) > OPERATION_BYTES_MAX:
            return None
        stamp = int(now * 1000 + self._clock_offsets_ms.get(route.id, channel.clock_offset_ms))
        limit = channel.link.limits.timeout_ms(seconds)
        return Mutate(number, route.id, route.version, limit, self._session, number, stamp, encoded, route.keyspace)

    def _attempt(
        self, operation: Mutation | Get, key: bytes, frame: Gets | Mutate, route: Route, channel: Channel, end: float
    ) -> Any:
        outcome: Results | Refused | ConnectionLost
        try:
            reply = channel.stream.exchange(frame, end)
            if type(reply) is Results and reply.id == frame.id and len(reply.results) == 1:
                result = reply.results[0]
                if type(frame) is Mutate:
                    if len(self._clock_offsets_ms) > len(self.dispatcher.routes):
                        self._clock_offsets_ms.clear()
                    self._clock_offsets_ms[route.id] = reply.stamp - monotonic() * 1000
                    if type(result) is not Failure:
                        return result
                elif result is None or type(result) is Found:
                    return result
            elif type(reply) is not Refused or reply.id != frame.id:
                raise ConnectionLost("the reply does not match the request")
            elif reply.code == Code.UNAUTHENTICATED:
                channel.stream.close()
            outcome = reply
        except ConnectionLost as lost:
            channel.stream.close()
            outcome = type(lost)(*lost.args)  # a traceback would form a cycle that keeps the client alive
        try:
            return self._thread.call(self._resume(operation, key, frame, route, channel.link, end, outcome))
        except RuntimeError as error:
            if self._thread.accepts_calls and not self.dispatcher.closed:
                raise
            raise Timeout(f"the outcome is unknown: {error}", definite=False) from None

    # -- on the event loop
    async def _submit(self, operation: Mutation | Get, key: bytes, timeout: float | None) -> Any:
        if isinstance(operation, Get):
            return await self._submitter.get(key, timeout)
        return await self._submitter.change(operation, key, timeout)

    async def _resume(
        self,
        operation: Mutation | Get,
        key: bytes,
        frame: Gets | Mutate,
        route: Route,
        link: Link,
        end: float,
        outcome: Results | Refused | ConnectionLost,
    ) -> Any:
        """Continue as if the dispatcher had made the first attempt."""
        dispatcher, loop = self._submitter.runtime.checked(), self._submitter.loop
        seconds = end - monotonic()
        pending = Pending(loop.create_future(), operation, key, loop.time() + seconds, LINEARIZABLE)
        if type(frame) is Mutate:
            pending.mode, pending.session, pending.issued_at = MUTATION, frame.session, frame.issued_at
        flight = Flight(pendings=[pending], route=route, mode=pending.mode, earliest=pending.deadline, block=None)
        dispatcher.waiting += 1  # not `admit`: its refusal would claim that nothing was sent
        if isinstance(outcome, Refused):
            dispatcher.on_refused(dispatcher.shares[link], flight, outcome)
        elif isinstance(outcome, Results) and pending.mode == MUTATION:
            dispatcher.on_results(dispatcher.shares[link], flight, outcome, loop.time())
        else:  # lost, or a get that the node handed back
            if isinstance(outcome, ConnectionLost):
                pending.attempts, pending.uncertain = 1, pending.mode == MUTATION
                pending.error = Unavailable(f"{link.address}: {outcome}")
            if isinstance(outcome, Unresponsive) and not link.in_flight:
                link.drop(str(outcome))  # or the retry would wait for the same node again
            if seconds > 0:
                dispatcher.batcher.others.append(pending)
                dispatcher.batcher.schedule()
            else:
                dispatcher.fail(pending, pending.error or Unavailable("no answer within the deadline"))
        return await pending.future
