"""Divides a node's limited resource, such as buffer memory or slots, among keyspaces. memory.py sizes the pools.

Invariant: a keyspace gets more for bulk work only while it holds less than remains free, so it leaves room for others.
Invariant: renewals and finishing steps have a reserve that other work cannot take.
Invariant: an empty pool grants any amount up to its total, less what it has lent (account.py).
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Protocol

# Lanes, by urgency. They are plain numbers because looking up an enum member costs as much as a call.
BULK, BEGUN, SMALL, INTERNAL, RENEWAL, FINISHING = range(6)
_RATIOS = (1, 3, 7, 7, 7, 7)
"""By lane, a keyspace may hold this many times what remains free: a half, three quarters or seven eighths of a pool.

So a caller's bulk work leaves room for the small requests of the same keyspace. BEGUN is for bulk work whose refusal
would waste what has been done.
"""


class Lender(Protocol):
    def left_for(self, pool: Pool) -> int: ...
    def settle(self, pool: Pool) -> None: ...


class Pool:
    """A keyspace is named by its name or its number, whichever the front end knows."""

    __slots__ = (
        "_held",
        "_keyspace_max",
        "_queues",
        "_ratio",
        "_waiters",
        "_waiting",
        "floor",
        "lender",
        "lent",
        "reserve",
        "shed",
        "total",
        "used",
    )

    def __init__(self, total: int, *, reserve: int = 0, ratio: int = 1, keyspace_max: int = 0) -> None:
        """The reserve comes on top of the total. `ratio` multiplies those of the lanes."""
        self.total = total
        self.used = 0
        self.shed = 0  # refusals
        self.lender: Lender | None = None  # which alone sets the next two
        self.floor = self.lent = 0
        self.reserve = Pool(reserve) if reserve else None
        self._ratio = ratio
        self._keyspace_max = keyspace_max or sys.maxsize
        self._held: dict[Hashable, int] = {}  # by keyspace; never 0
        self._queues: dict[Hashable, asyncio.Lock] = {}
        self._waiters = Counter[Hashable]()  # in each queue
        self._waiting: list[asyncio.Event] = []  # the head of each queue

    def allows(self, keyspace: Hashable, amount: int = 1, lane: int = BULK) -> bool:
        """Whether there is room outside the reserve."""
        free, held = self.total - self.lent - self.used, self._held.get(keyspace, 0)
        if amount <= free and held < free * self._ratio * _RATIOS[lane] and held < self._keyspace_max:
            return True
        return self.lent > 0 and self.settle() and self.allows(keyspace, amount, lane)

    def fits(self, amount: int) -> bool:
        """Whether there is room, for what belongs to no keyspace."""
        return self.used + amount <= self.total - self.lent or (self.lent > 0 and self.settle() and self.fits(amount))

    @property
    def available(self) -> int:
        """The most that it could hold now."""
        return self.total if self.lender is None else min(self.total, self.lender.left_for(self))

    def settle(self) -> bool:
        """Take back what the other pools can spare, and return whether that was any. Also call it after much was added
        without asking, so that they take notice."""
        lent = self.lent
        if self.lender is not None:
            self.lender.settle(self)
        return self.lent < lent

    def add(self, keyspace: Hashable, amount: int) -> None:
        """Record use, whether or not it is allowed. A negative amount releases it."""
        self.used += amount
        held = self._held.pop(keyspace, 0) + amount
        assert held >= 0, "more was released than taken"
        if held:
            self._held[keyspace] = held
        if self._waiting and amount < 0:
            for released in self._waiting:
                released.set()

    def admit(self, keyspace: Hashable, amount: int = 1, lane: int = BULK) -> Pool | None:
        """The pool to `add` the amount to: this one or its reserve. None means that the work is shed."""
        if lane >= RENEWAL and self.reserve is not None and self.reserve.allows(keyspace, amount):
            return self.reserve
        if self.allows(keyspace, amount, lane):
            return self
        self.shed += 1
        return None

    def take(self, keyspace: Hashable, amount: int = 1, lane: int = BULK) -> Hold | None:
        """None means that the work is shed."""
        pool = self.admit(keyspace, amount, lane)
        return None if pool is None else Hold(pool, keyspace, amount)

    def has_queue(self, keyspace: Hashable) -> bool:
        """Whether callers are in `wait`."""
        return keyspace in self._waiters

    async def wait(
        self, keyspace: Hashable, seconds_max: float | None, amount: int = 1, look: Callable[[], float] | None = None
    ) -> Hold | None:
        """Like `take`, but waits for room first. The callers of one keyspace are served in order.

        The first of them calls `look` while it finds no room. That returns the most seconds until its next call.
        """
        if keyspace not in self._waiters and self.allows(keyspace, amount):
            return Hold(self, keyspace, amount)
        self._waiters[keyspace] += 1
        try:
            async with asyncio.timeout(seconds_max), self._queues.setdefault(keyspace, asyncio.Lock()):
                while not self.allows(keyspace, amount):
                    self._waiting.append(released := asyncio.Event())
                    try:
                        with suppress(TimeoutError):
                            async with asyncio.timeout(None if look is None else look()):
                                await released.wait()
                    finally:
                        self._waiting.remove(released)
        except TimeoutError:
            self.shed += 1
            return None
        finally:
            self._waiters[keyspace] -= 1
            if not self._waiters[keyspace]:
                del self._waiters[keyspace], self._queues[keyspace]
        return Hold(self, keyspace, amount)


class Hold:
    """An amount of a pool, taken without asking. A `with` block releases it, and releasing it again does nothing."""

    __slots__ = ("amount", "keyspace", "pool")

    def __init__(self, pool: Pool, keyspace: Hashable, amount: int = 0) -> None:
        self.pool = pool
        self.keyspace = keyspace
        self.amount = amount
        if amount:
            pool.add(keyspace, amount)

    def resize(self, amount: int) -> None:
        if amount != self.amount:
            self.pool.add(self.keyspace, amount - self.amount)
            self.amount = amount

    def move(self, keyspace: Hashable) -> None:
        """Count the amount towards another keyspace."""
        if keyspace != self.keyspace:
            self.pool.add(self.keyspace, -self.amount)
            self.pool.add(keyspace, self.amount)
            self.keyspace = keyspace

    def release(self) -> None:
        self.resize(0)

    def __enter__(self) -> Hold:
        return self

    def __exit__(self, *_: object) -> None:
        self.resize(0)
