"""Finds, waits for and claims messages, for all callers of one Queue object, or all like requests to a node.

Its callers never pick the same entry. Consumers elsewhere may, so collisions widen the number of entries among which
this one picks at random, and successes narrow it again.

Invariant: a watch is active before the scan that finds nothing, so no wake-up is lost.
Invariant: a claim in flight is never cancelled. If its caller has left, it is undone once its outcome is known.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Coroutine
from typing import Any, Protocol

from kvstore.base.errors import Compacted, DiskFull, InvalidResumeToken, Overloaded, Timeout, Unavailable
from kvstore.queues.messages import Message
from kvstore.queues.partition import Entry, Partition
from kvstore.queues.store import Store

SPREAD_MAX = 128
SPREAD_GROWTH = 4
SPREAD_DECAY = 0.9  # with the growth, about one claim in 14 collides
STAGGER_SECONDS = 0.001  # per unit of spread: idle consumers that collided wake one after another
REQUEST_SECONDS = 5.0  # the least that a caller waits for a claim in flight
RETRY_SECONDS = 0.5
AVOID_SECONDS = 30.0  # how long a partition that failed is tried only after the others
CLOCK_SECONDS = 60.0  # a long timer rereads the client's clock, which may have been corrected; this sends no request
TRANSIENT = (Unavailable, Overloaded, Timeout)

log = logging.getLogger("kvstore.recipes.queue")

Choice = tuple[Partition, Entry]


class Spawn(Protocol):
    def __call__[T](self, work: Coroutine[Any, Any, T], /) -> asyncio.Task[T]:
        """Start a task whose error matters only to those who ask for its result."""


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
    ) -> None:
        """The errors in `final` end a wait, although they are TRANSIENT."""
        self._rotation = deque(store.random.sample(partitions, len(partitions)))
        self._spawn = spawn
        self._final = final
        self._max_attempts = max_attempts
        self._spread = 1.0
        self._callers = self._waiters = 0
        self._chosen: set[bytes] = set()  # due keys with a claim in flight
        self._avoided: dict[Partition, float] = {}
        self._watchers: dict[Partition, asyncio.Task[list[Entry]]] = {}
        self._turn = asyncio.Lock()  # a message wakes only the first idle caller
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
        self._callers += 1
        try:
            while choice := await self._find(store, deadline) or await self._wait(store, deadline):
                if turn is not None:
                    await self._await_turn(turn, *choice)
                taking = self._spawn(self._take(store, *choice, visibility))
                try:
                    left = None if timeout is None else max(deadline - now(), REQUEST_SECONDS)
                    await asyncio.wait([taking], timeout=left)
                    if not taking.done():
                        raise Unavailable("the claim got no response in time")
                except BaseException:
                    self._undoing.append(undoing := self._spawn(self._undo(store, *choice, taking)))
                    undoing.add_done_callback(self._undoing.remove)
                    if turn is not None:
                        turn.release()
                    raise
                if turn is not None and (taking.cancelled() or taking.exception() or taking.result() is None):
                    turn.release()
                try:
                    if message := taking.result():
                        return message
                except (*TRANSIENT, DiskFull) as error:
                    is_full = isinstance(error, DiskFull)
                    if now() >= deadline or (is_full and not waits_for_room):
                        raise
                    if is_full and not warned:
                        warned = True
                        log.warning("a claim waits, because %s", error.message)
                    await asyncio.sleep(max(RETRY_SECONDS, min(error.retry_after_ms / 1_000, deadline - now())))
            return None
        finally:
            self._callers -= 1

    async def undone(self) -> None:
        """Wait until the claims whose callers have left are undone."""
        while self._undoing:
            await asyncio.wait(self._undoing)

    async def _find(self, store: Store, deadline: float) -> Choice | None:
        """Try the partitions in turn. A caller that can wait leaves empty and failing ones to the watchers."""
        now = asyncio.get_running_loop().time
        waits = now() < deadline
        for partition in sorted(self._rotation, key=lambda one: self._avoided.get(one, 0) > now()):
            if waits and partition in self._watchers and not self._watchers[partition].done():
                continue
            self._rotation.remove(partition)
            self._rotation.append(partition)
            try:
                if choice := self._choose(store, partition, await self._head(store, partition)):
                    return choice
            except TRANSIENT:
                self._avoided[partition] = now() + AVOID_SECONDS
                if now() >= deadline:
                    raise
                break
        return None

    async def _wait(self, store: Store, deadline: float) -> Choice | None:
        if (left := deadline - asyncio.get_running_loop().time()) <= 0:
            return None
        self._waiters += 1
        try:
            async with asyncio.timeout(None if left == math.inf else left), self._turn:
                while True:
                    for partition in self._rotation:
                        if partition not in self._watchers:
                            self._watchers[partition] = self._spawn(self._watch(store, partition))
                    await asyncio.wait(self._watchers.values(), return_when=asyncio.FIRST_COMPLETED)
                    partition = next(one for one, task in self._watchers.items() if task.done())
                    watcher = self._watchers.pop(partition)
                    if not watcher.cancelled() and (choice := self._choose(store, partition, watcher.result())):
                        return choice
        except TimeoutError:
            return None
        finally:
            self._waiters -= 1
            while self._watchers and not self._waiters:
                self._watchers.popitem()[1].cancel()

    async def _watch(self, store: Store, partition: Partition) -> list[Entry]:
        """Return the head of the partition once it has a ready entry."""
        now = asyncio.get_running_loop().time
        while True:
            try:
                async with store.watch(prefix=partition.due, timeout=math.inf) as events:
                    while True:
                        entries = await self._head(store, partition)
                        wake = min((entry.ready_at for entry in entries), default=math.inf)
                        if wake <= store.time():
                            return entries
                        while (left := wake - store.time()) > 0:
                            event = await events.next(min(left + 0.001, max(left / 2, CLOCK_SECONDS)))
                            if event is not None and event.type == "put":
                                wake = min(wake, partition.entry(event).ready_at)
                        end = now() + store.random.randrange(int(self._spread)) * STAGGER_SECONDS
                        while (left := end - now()) > 0 and await events.next(left):
                            pass  # the next scan covers these events
            except self._final:
                raise
            except (*TRANSIENT, Compacted, InvalidResumeToken):
                await asyncio.sleep(RETRY_SECONDS)

    async def _head(self, store: Store, partition: Partition) -> list[Entry]:
        choosing = self._callers - max(self._waiters - 1, 0)  # only the first waiter chooses
        return await partition.head(store, int(self._spread) + choosing, self._chosen)

    def _choose(self, store: Store, partition: Partition, entries: list[Entry]) -> Choice | None:
        now = store.time()
        ready = [entry for entry in entries if entry.ready_at <= now and entry.key not in self._chosen]
        if not ready:
            return None
        entry = ready[store.random.randrange(min(len(ready), int(self._spread)))]
        self._chosen.add(entry.key)
        return partition, entry

    async def _await_turn(self, turn: Turn, partition: Partition, entry: Entry) -> None:
        try:
            await turn.acquire()
        except BaseException:
            self._put_back(partition, entry)
            raise

    async def _take(self, store: Store, partition: Partition, entry: Entry, visibility: float) -> Message | None:
        message = None
        try:
            if entry.state.receipt and entry.state.attempts >= self._max_attempts:
                await partition.expire(store, entry)
            elif message := await partition.claim(store, entry, visibility):
                self._spread = max(self._spread * SPREAD_DECAY, 1)
            else:
                self._spread = min(self._spread * SPREAD_GROWTH, SPREAD_MAX)
            return message
        finally:
            if message is None:
                self._put_back(partition, entry)
            else:
                self._chosen.remove(entry.key)

    def _put_back(self, partition: Partition, entry: Entry) -> None:
        self._chosen.remove(entry.key)
        if partition in self._watchers:
            self._watchers[partition].cancel()  # it skipped this key, which may still be there: scan again

    async def _undo(
        self, store: Store, partition: Partition, entry: Entry, taking: asyncio.Task[Message | None]
    ) -> None:
        """If this fails too, the visibility timeout returns the message."""
        if message := await taking:
            await partition.unclaim(store, entry, message)
