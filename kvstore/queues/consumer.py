"""Finds, waits for and claims messages, for all callers of one Queue object, or all like requests to a node.

Its callers never pick the same entry. Consumers elsewhere may, so collisions widen the number of entries among which
this one picks at random, and successes narrow it again. While nothing collides, it reads ahead and claims in batches.

Invariant: while a caller waits, every partition is followed.
Invariant: a claim in flight is never cancelled. If its caller has left, it is undone once its outcome is known.
"""

import asyncio
import logging
import math
from collections import deque
from contextlib import nullcontext
from functools import partial
from typing import NamedTuple, Protocol

from kvstore.base.errors import DiskFull, TooLarge, Unavailable
from kvstore.queues.batches import BATCH_MAX, Batches, Share, Spawn
from kvstore.queues.head import RETRY_SECONDS, TRANSIENT, Head
from kvstore.queues.messages import Message
from kvstore.queues.partition import Entry, Partition
from kvstore.queues.store import Store

SPREAD_MAX = 128
SPREAD_GROWTH = 4
SPREAD_DECAY = 0.9  # with the growth, about one claim in 14 collides
STAGGER_SECONDS = 0.001  # per unit of spread: idle consumers that collided wake one after another
CROWDED_CLAIMS_MAX = 16  # of a loop whose claims collide: more would leave the others nothing to pick
BATCH_BYTES = 256 * 1_024  # of the values, if they are as large as the last ones
REQUEST_SECONDS = 5.0  # the least that a caller waits for a claim in flight
AVOID_SECONDS = 30.0  # how long a partition that failed is tried only after the others

log = logging.getLogger("kvstore.recipes.queue")


class Choice(NamedTuple):
    head: Head
    entry: Entry


class Turn(Protocol):
    """A place that a caller needs before it may have a message."""

    async def acquire(self) -> None: ...

    def release(self) -> None:
        """Does nothing unless it is held."""


class Consumer:
    def __init__(
        self,
        store: Store,
        partitions: list[Partition],
        max_attempts: int,
        spawn: Spawn,
        final: tuple[type[Exception], ...] = (),
        *,
        of_loop: bool = False,
    ) -> None:
        """The errors in `final` end a wait, although they are TRANSIENT.

        A consumer `of_loop` keeps its watches between claims, so it must be closed. Its callers share transactions.
        """
        self._heads = deque(Head(one, self, spawn, final) for one in store.random.sample(partitions, len(partitions)))
        self._store = store  # of the last caller that waited
        self._spawn = spawn
        self._max_attempts = max_attempts
        self._of_loop = of_loop
        self._spread = 1.0
        self._callers = 0
        self._waiters: dict[asyncio.Future[Choice], None] = {}  # in the order of arrival
        self._scanned: Head | None = None  # callers use up its page before they turn to the next
        self._staggered: dict[Head, asyncio.TimerHandle] = {}
        self._crowd = asyncio.Semaphore(CROWDED_CLAIMS_MAX)
        self._batches = Batches[Entry, Message | None](spawn)
        self._batch_size = 1
        self._undoing: list[asyncio.Task[None]] = []

    async def claim(
        self,
        store: Store,
        timeout: float | None,
        visibility: float,
        turn: Turn | None = None,
        *,
        waits_for_room: bool = True,
    ) -> Message | None:
        """A full keyspace refuses a claim only once its overdraft is used up. That waits, if `waits_for_room`.

        `turn` is acquired once there is a message to claim, and is still held if one is returned.
        """
        now, warned = asyncio.get_running_loop().time, False
        deadline = math.inf if timeout is None else now() + timeout
        while True:
            async with self._crowd if self._of_loop and not self._is_alone else nullcontext():
                self._callers += 1
                try:
                    if not (choice := await self._find(store, deadline) or await self._wait(store, deadline)):
                        return None
                    taken = await self._take(store, choice, visibility, turn, deadline)
                finally:
                    self._callers -= 1
                    if not (self._callers or self._of_loop):
                        self._close()
            try:
                if message := taken.result():
                    return message
            except (*TRANSIENT, DiskFull) as error:
                is_full = isinstance(error, DiskFull)
                if now() >= deadline or (is_full and not waits_for_room):
                    raise
                if is_full and not warned:
                    warned = True
                    log.warning("a claim waits, because %s", error.message)
                await asyncio.sleep(max(RETRY_SECONDS, min(error.retry_after_ms / 1_000, deadline - now())))

    async def close(self) -> None:
        """End the watches, and wait until the claims whose callers have left are undone."""
        self._close()
        await self.undone()

    async def undone(self) -> None:
        while self._undoing:
            await asyncio.wait(self._undoing)

    # -- head.Demand
    @property
    def is_waiting(self) -> bool:
        return bool(self._waiters)

    def wanted(self) -> int:
        return int(self._spread) + self._callers - max(len(self._waiters) - CROWDED_CLAIMS_MAX, 0)

    def pause(self) -> float:
        return 0 if self._is_alone else self._store.random.randrange(int(self._spread)) * STAGGER_SECONDS

    def offer(self, head: Head, *, at_once: bool) -> None:
        if not self._waiters or (head in self._staggered and not at_once):
            return
        if not at_once and (pause := self.pause()):
            self._staggered[head] = asyncio.get_running_loop().call_later(pause, self._offer_late, head)
            return
        while self._waiters and head.ready:
            del self._waiters[waiter := next(iter(self._waiters))]
            if not waiter.done() and (choice := self._choose(self._store, head)):
                waiter.set_result(choice)

    def fail(self, error: Exception) -> None:
        while self._waiters:
            if not (waiter := self._waiters.popitem()[0]).done():
                waiter.set_exception(error)

    @property
    def _is_alone(self) -> bool:
        return self._spread < 2

    def _offer_late(self, head: Head) -> None:
        del self._staggered[head]
        self.offer(head, at_once=True)

    def _close(self) -> None:
        for head in self._heads:
            head.close()

    def _choose(self, store: Store, head: Head) -> Choice | None:
        return None if (entry := head.choose(store, int(self._spread))) is None else Choice(head, entry)

    async def _find(self, store: Store, deadline: float) -> Choice | None:
        """Try the partitions in turn. A caller that can wait leaves empty and failing ones to their followers."""
        head = self._scanned
        if head and head.ready and self._is_alone and head.is_fresh and not head.is_followed:
            return self._choose(store, head)
        now = asyncio.get_running_loop().time
        waits = now() < deadline
        for head in sorted(self._heads, key=lambda one: one.avoided_until > now()):
            if head.is_followed and not head.ready and waits:
                continue
            try:
                if head.is_followed and head.ready and head.is_fresh:
                    return self._choose(store, head)
                if choice := await self._scan(store, head, shared=waits):
                    return choice
            except TRANSIENT:
                head.avoided_until = now() + AVOID_SECONDS
                head.forget(store)
                if now() >= deadline:
                    raise
                break
            finally:
                self._heads.remove(head)
                self._heads.append(head)
        return None

    async def _scan(self, store: Store, head: Head, *, shared: bool) -> Choice | None:
        while True:
            choices = head.choices
            await (head.share_scan(store) if shared else head.scan(store))
            self._scanned = head
            if (choice := self._choose(store, head)) or choices == head.choices or not shared:
                return choice  # otherwise other callers have used up the page

    async def _wait(self, store: Store, deadline: float) -> Choice | None:
        loop = asyncio.get_running_loop()
        if loop.time() >= deadline:
            return None
        waiter: asyncio.Future[Choice] = loop.create_future()
        self._store, self._waiters[waiter] = store, None
        try:
            for head in self._heads:
                if head.is_followed:
                    self.offer(head, at_once=False)  # what it has found since this caller passed it
                else:
                    head.follow(store)
            async with asyncio.timeout_at(deadline) if deadline < math.inf else nullcontext():
                return await waiter
        except BaseException as error:
            self._waiters.pop(waiter, None)
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                waiter.result().head.put_back([waiter.result().entry])
            if type(error) is not TimeoutError:
                raise
            return None
        finally:
            if not (self._waiters or self._of_loop):
                for head in self._heads:
                    head.stop()

    async def _take(
        self, store: Store, choice: Choice, visibility: float, turn: Turn | None, deadline: float
    ) -> Share[Message | None]:
        """Returns the claim once it has ended. The turn is then held only if that has a message."""
        head, entry = choice
        if turn is not None:
            try:
                await turn.acquire()
            except BaseException:
                head.put_back([entry])
                raise
        if entry.state.receipt and entry.state.attempts >= self._max_attempts:
            taken = Share(self._spawn(self._expire(store, head, entry)), 0)
        else:
            most = self._batch_size if self._of_loop and self._is_alone else 1
            taken = self._batches.add(head, entry, partial(self._claim_all, store, head, visibility), most)
        task, left = taken.task, max(deadline - asyncio.get_running_loop().time(), REQUEST_SECONDS)
        try:
            await asyncio.wait([task], timeout=None if left == math.inf else left)
            if not task.done():
                raise Unavailable("the claim got no response in time")
        except BaseException:
            self._undoing.append(undoing := self._spawn(self._undo(store, choice, taken)))
            undoing.add_done_callback(self._undoing.remove)
            if turn is not None:
                turn.release()
            raise
        if turn is not None and (task.cancelled() or task.exception() or taken.result() is None):
            turn.release()
        return taken

    async def _claim_all(
        self, store: Store, head: Head, visibility: float, entries: list[Entry]
    ) -> list[Message | None]:
        try:
            messages = await head.partition.claim(store, entries, visibility)
        except BaseException as error:
            head.forget(store, entries)
            if not (isinstance(error, TooLarge) and len(entries) > 1):
                raise
            self._batch_size = 1
            return [None] * len(entries)
        if messages is None:
            self._spread = min(self._spread * SPREAD_GROWTH, SPREAD_MAX)
            (head.spend if len(entries) == 1 else head.put_back)(entries)
            return [None] * len(entries)
        self._spread = max(self._spread * SPREAD_DECAY ** len(entries), 1)
        largest = max((len(message.value) for message in messages if message), default=0)
        self._batch_size = max(1, min(BATCH_BYTES // (largest or 1), BATCH_MAX))
        head.spend(entries)
        return messages

    async def _expire(self, store: Store, head: Head, entry: Entry) -> list[Message | None]:
        try:
            await head.partition.expire(store, entry)
        except BaseException:
            head.forget(store, [entry])
            raise
        head.spend([entry])
        return [None]

    async def _undo(self, store: Store, choice: Choice, taken: Share[Message | None]) -> None:
        """If this fails too, the visibility timeout returns the message."""
        await asyncio.wait([taken.task])
        if message := taken.result():
            await choice.head.partition.unclaim(store, choice.entry, message)
            choice.head.forget(store)  # the message precedes those that were read ahead
