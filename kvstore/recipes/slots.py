"""Runs a handler for each message of a queue, and keeps the message hidden while it runs.

Invariant: a slot claims a message only when it is free, and is free only when its handler has ended. A thread that
           exceeds its timeout is replaced instead, but each slot leaves at most one behind.
Invariant: a slot claims its next message while it acknowledges the last. A lone slot's handler waits for both, so that
           one which crashes the process costs no other message an attempt.
Invariant: a handler that found no room keeps its slot and its claim until there is room; see no_room.py.
Invariant: a message is acknowledged only if its handler returned without having seen that it was lost.
"""

import asyncio
import inspect
import logging
import traceback
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AsyncContextDecorator, ContextDecorator, suppress
from dataclasses import dataclass
from functools import partial
from types import AsyncGeneratorType, GeneratorType

from prometheus_client import CollectorRegistry

from kvstore.client import Client, DiskFull
from kvstore.queues.consumer import Turn
from kvstore.queues.messages import ClaimLost, Message
from kvstore.recipes import no_room
from kvstore.recipes.consumer_metrics import ConsumerMetrics
from kvstore.recipes.django_connections import repair_async_connections
from kvstore.recipes.handler_threads import HandlerThreads
from kvstore.recipes.retrier import Retrier
from kvstore.recipes.tasks import detach_decimal, first, has_left_a_thread, is_closing, is_ctrl_c, spawn, stop
from kvstore.recipes.turns import SlotTurn, Turns

CLAIMS_MAX = 128  # in flight: a scan must get past their entries
HANDOVER_SECONDS = 1.0  # the longest that a lone slot's handler waits for the last acknowledgement
CLEANUP_SECONDS = 5.0  # after the shutdown timeout, for cancelled handlers to end and their messages to return

Handler = Callable[[Message], object]

log = logging.getLogger("kvstore.recipes.queue")


@dataclass(frozen=True)
class Source:
    """A queue's operations on an asynchronous client."""

    name: str
    visibility: float
    new_key: bytes  # one that only a new message would store
    claim: Callable[[Turn | None], Awaitable[Message | None]]
    extend: Callable[[Message], Awaitable[None]]
    ack: Callable[[Message], Awaitable[None]]
    nack: Callable[[Message, str], Awaitable[bool]]
    release: Callable[[Message], Awaitable[None]]  # makes the message ready, and gives back its attempt
    close: Callable[[], Awaitable[None]]  # also waits until cancelled claims have returned their messages


@dataclass(frozen=True)
class Work:
    """What a consumer loop does with each message, in any keyspace."""

    handler: Handler
    threads: HandlerThreads | None  # None for an async handler
    concurrency: int | None  # None: one handler in each keyspace
    shutdown_timeout: float
    timeout: float | None
    registry: CollectorRegistry


class _StillRunning(Exception):
    """The shutdown timeout has passed, and the handler's thread cannot be stopped."""


class Slots:
    """Up to `count` slots. Each delivery adds one, so a queue that is never used has only the first."""

    def __init__(
        self, kv: Client, source: Source, work: Work, metrics: ConsumerMetrics, count: int, turns: Turns | None = None
    ) -> None:
        self._timeout = work.timeout
        self._shutdown_timeout = work.shutdown_timeout
        self._count = count
        self._turns = turns
        self._name = repr(source.name) + ("" if turns is None else f" in keyspace {kv.keyspace!r}")  # for the log
        self._metrics = metrics
        self._kv = kv
        self._source = source
        self._handler = work.handler
        self._loop = asyncio.get_running_loop()
        self._threads = work.threads
        self._claims = asyncio.Semaphore(CLAIMS_MAX)
        self._busy: dict[int, Message] = {}  # by slot
        self._left_behind: dict[int, asyncio.Task[BaseException | None]] = {}  # by slot: the thread's last handler
        self._acknowledging: dict[asyncio.Task[None], Message] = {}  # at most two for each slot
        self._closing = False
        self._expired = self._loop.create_future()  # done when the shutdown timeout has passed
        self._retrier = Retrier(kv, log, metrics.errors.inc, final=(ClaimLost,))
        self._tasks = [spawn(self._serve(0))]
        metrics.slots.inc(count)

    async def close(self, *, at_once: bool = False) -> None:
        """A cancellation skips the rest of the shutdown timeout."""
        self._closing = True
        self._metrics.slots.dec(self._count)
        for slot, task in enumerate(self._tasks):
            if slot not in self._busy:
                task.cancel()
        try:
            await asyncio.wait([*self._tasks, *self._acknowledging], timeout=0 if at_once else self._shutdown_timeout)
        finally:
            self._expired.set_result(None)
            tasks = [*self._tasks, *self._acknowledging, asyncio.ensure_future(self._source.close())]
            try:
                await asyncio.wait(tasks, timeout=CLEANUP_SECONDS)
            finally:
                for message in (*self._busy.values(), *self._acknowledging.values()):
                    self._warn(message, "is left claimed at shutdown, and returns after its visibility timeout")
                await stop(*tasks, *self._left_behind.values())

    async def _serve(self, slot: int) -> None:
        turn = None if self._turns is None else SlotTurn(self._turns, self._kv.keyspace)
        claim = partial(self._source.claim, turn)
        acknowledging: asyncio.Task[None] | None = None
        while not self._closing:
            async with self._claims:
                message = await self._persist("claim", claim)
            assert message is not None
            if len(self._tasks) < self._count and not self._closing:
                self._tasks.append(spawn(self._serve(len(self._tasks))))
            self._busy[slot] = message
            earlier, acknowledging, outcome, overran = acknowledging, None, "lost", None
            try:
                if earlier is not None and self._count == 1:  # not for long: another partition's shard may be down
                    await first(earlier, timeout=min(HANDOVER_SECONDS, self._source.visibility / 3))
                with self._metrics.running.track_inprogress():
                    error, overran = await self._deliver(message, turn)
                    if error is None and not (message.handling.abandoned or self._closing):
                        acknowledging = spawn(self._acknowledge(message))
                        self._acknowledging[acknowledging] = message
                        acknowledging.add_done_callback(self._acknowledging.pop)
                    else:
                        outcome = await self._settle(message, error)
            except ClaimLost:
                self._warn(message, "lost its claim")
            except _StillRunning:
                self._warn(message, "is still being handled, and returns after its visibility timeout")
            finally:
                if turn is not None:
                    turn.release()
                del self._busy[slot]
                if acknowledging is None:
                    self._metrics.messages[outcome].inc()
            if overran is not None:
                await self._leave_behind(slot, overran)
            if earlier is not None:
                await first(earlier)

    async def _acknowledge(self, message: Message) -> None:
        outcome = "lost"
        try:
            outcome = await self._settle(message, None)
        except ClaimLost:
            self._warn(message, "lost its claim")
        finally:
            self._metrics.messages[outcome].inc()

    async def _leave_behind(self, slot: int, handling: asyncio.Task[BaseException | None]) -> None:
        if (earlier := self._left_behind.get(slot)) is not None and not earlier.done():
            log.error("queue %s: a slot waits for two handlers that have exceeded their timeout", self._name)
            try:
                await first(earlier, handling, self._expired)
            except asyncio.CancelledError:
                handling.cancel()
                raise
        if not handling.done():
            self._left_behind[slot] = handling

    async def _deliver(
        self, message: Message, turn: Turn | None
    ) -> tuple[BaseException | None, asyncio.Task[BaseException | None] | None]:
        """The handler's error, and the handler if its thread has exceeded the timeout."""
        if message.deadline <= self._kv.time():  # an outage delayed the claim, so another consumer may have it
            await self._extend_late(message, turn)
        began, overran, state = self._loop.time(), None, message.handling
        state.threaded = self._threads is not None
        handling, extending = spawn(self._call(message)), spawn(self._keep_hidden(message))
        try:
            await first(handling, extending, self._expired, timeout=self._timeout)
            if extending.done() and (state.threaded or state.settling):  # one that settled it may finish
                left = None if self._timeout is None else began + self._timeout - self._loop.time()
                await first(handling, self._expired, timeout=left)
            gone = extending.done() and not (state.threaded or state.settling)
            timed_out = not (handling.done() or self._expired.done() or gone)
            if not handling.done():
                state.overdue = state.abandoned = True
                if not state.threaded:
                    handling.cancel()
                    await first(handling, timeout=CLEANUP_SECONDS)
                    if not handling.done():
                        self._warn(message, "ignores its cancellation, and keeps its slot and claim until it ends")
                    await first(handling)
                elif timed_out:
                    overran = handling
                else:
                    raise _StillRunning
        finally:
            self._metrics.seconds.observe(self._loop.time() - began)
            extending.cancel()
            if turn is not None:
                turn.release()
            if overran is None:
                handling.cancel()
        error: BaseException | None
        if timed_out:
            self._metrics.timeouts.inc()
            error = TimeoutError(f"the handler took longer than {self._timeout:g} s")
        elif handling.cancelled():
            error = None if state.abandoned else RuntimeError("the handler cancelled its own task")
        elif (error := handling.result()) is not None and state.abandoned and self._expired.done():
            self._warn(message, "failed while it was being stopped, and is released", error)
            error = None
        elif self._timeout is not None and self._loop.time() - began > self._timeout:
            self._warn(message, "ended after its timeout, which could not stop it because the event loop was blocked")
        return error, overran

    async def _extend_late(self, message: Message, turn: Turn | None) -> None:
        if turn is not None:
            turn.release()
        await self._persist("extend", partial(self._source.extend, message))
        if turn is not None:
            await turn.acquire()

    async def _settle(self, message: Message, error: BaseException | None) -> str:
        by_handler, source = message.handling.settling, self._source
        if refusal := no_room.refusal_in(self._kv, error):
            hint = "; `fence=message` passes a quota" if isinstance(refusal, DiskFull) else ""
            self._warn(message, f"does not count, and waits for room ({refusal}){hint}")
            await self._wait_for_room(message, refusal)
            error = None
        try:
            if error is not None:
                self._warn(message, "failed", error)
                text = "".join(traceback.format_exception_only(error)).strip()
                if await self._persist("reject", partial(source.nack, message, text)):
                    return "retried"
                log.error("queue %s: message %s is now a dead letter", self._name, message.id)
                return "dead"
            if message.handling.abandoned or refusal:
                await self._persist("release", partial(source.release, message))
                return "released"
            await self._persist("acknowledge", partial(source.ack, message))
            return "acknowledged"
        except ClaimLost:
            if not by_handler:
                raise
            return "settled"

    async def _wait_for_room(self, message: Message, refusal: no_room.Refusal) -> None:
        """The slot waits even if its claim is gone: it would only run the handler again, for the next message."""
        extending = spawn(self._keep_hidden(message))
        try:
            with self._metrics.waiting_for_room.track_inprogress():
                await no_room.wait_for_room(self._kv, refusal, self._source.new_key, lambda: self._closing)
        finally:
            extending.cancel()

    async def _call(self, message: Message) -> BaseException | None:
        """Return the handler's exception. Not even SystemExit may end the client's event loop."""
        detach_decimal()
        task = asyncio.current_task()
        try:
            result = await self._threads.call(self._handler, message) if self._threads else self._handler(message)
            if inspect.iscoroutine(result) and message.handling.abandoned:  # nothing would cancel it any more
                result.close()
                return None
            if inspect.isawaitable(result):  # also from a lambda or a plain decorator
                message.handling.threaded = False
                result = await result
            # A missing `await` must not acknowledge work that has not ended.
            while inspect.iscoroutine(result) or isinstance(result, asyncio.Future | Future):
                result = await (asyncio.wrap_future(result) if isinstance(result, Future) else result)
            if isinstance(result, GeneratorType | AsyncGeneratorType | ContextDecorator | AsyncContextDecorator):
                raise TypeError("the handler returned a generator or a context manager, whose code has not run")
        except BaseException as error:
            if is_ctrl_c(error) or is_closing(error, task):
                raise
            if has_left_a_thread(error):
                self._warn(message, "was interrupted, but its call of asyncio.to_thread runs on: use a plain handler")
            if isinstance(error, asyncio.CancelledError) and task and task.cancelling():
                raise
            return error
        finally:
            if not message.handling.threaded:
                repair_async_connections()
        return None

    async def _keep_hidden(self, message: Message) -> None:
        """Extend the claim when a third of its time has passed. Returns when it is gone."""
        third = self._source.visibility / 3
        with suppress(ClaimLost):
            while True:
                await asyncio.sleep(min(third, message.deadline - self._kv.time() - 2 * third))
                timer = self._loop.call_later(
                    message.deadline - self._kv.time(), setattr, message.handling, "overdue", True
                )
                try:
                    await self._persist("extend", partial(self._source.extend, message))
                finally:
                    timer.cancel()
                message.handling.overdue = message.deadline <= self._kv.time()
        message.handling.overdue = True

    async def _persist[T](self, action: str, work: Callable[[], Awaitable[T]]) -> T:
        return await self._retrier.until_done(f"{action} a message of queue {self._name}", work)

    def _warn(self, message: Message, event: str, error: BaseException | None = None) -> None:
        name = self._name
        log.warning("queue %s: attempt %d of message %s %s", name, message.attempt, message.id, event, exc_info=error)
