"""Admits commits and snapshots before they take locks.

Past its capacity, more concurrent attempts only hold their locks for longer, until they time out and are repeated. The
window therefore follows the measured duration of attempts, and keeps it within DELAY_SECONDS of the duration at low
concurrency. That baseline lets a distant or slow shard have many attempts in progress, as long as they do not queue.

Invariant: a call that is shed has sent nothing to any shard.
Invariant: a keyspace can always use its equal share of the window, whatever the others are running or waiting for.
Invariant: a keyspace has waiting calls only while it has running ones, whose end admits them in order.
Source: L. Brakmo, L. Peterson, "TCP Vegas: End to End Congestion Avoidance on a Global Internet", 1995.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from kvstore.base.errors import Overloaded
from kvstore.server.metrics import Metrics
from kvstore.server.service.handlers import SHED, HandlerCall

SHARD_COST = 40  # one shard's steps of an attempt take a node as long as this many puts
WINDOW_MIN = 16 * 2 * SHARD_COST
WINDOW_FIRST = 64 * 2 * SHARD_COST
WINDOW_MAX = 512 * 2 * SHARD_COST  # half of PREPARED_ATTEMPTS_MAX
RUNNING_MIN = 4  # a call counts as at most this fraction of the window, so a stuck one cannot block its keyspace
DELAY_SECONDS = 0.25  # a tenth of the time after which a resolver aborts an attempt
INTERVAL_SECONDS = 0.5
GROWTH = 1.25  # per interval, or per duration of a call if that is longer
SHRINK = 0.25  # at most, so that one stall does not close the window
BASELINE_COST_MAX = WINDOW_MIN + WINDOW_MIN // RUNNING_MIN  # the last call admitted may overshoot the window
WAIT_SECONDS = 1.0  # the longest wait for admission, unless attempts take more than half of that
WAIT_SHARE = 0.25  # of the call's timeout


class Window:
    """The cost that may be in progress. Times are loop times."""

    def __init__(self) -> None:
        self.limit: float = WINDOW_FIRST
        self.seconds = 0.0  # the median duration in the latest interval
        self._baseline = 0.0
        self._began = 0.0  # the current interval
        self._durations: list[float] = []
        self._most_before = self._most_after = 0

    def on_done(self, seconds: float, *, before: int, after: int, now: float) -> None:
        """Record a call that took `seconds`, with the cost in progress when it began and ended, its own included."""
        if not self._durations:
            self._began = now
        self._durations.append(seconds)
        self._most_before, self._most_after = max(self._most_before, before), max(self._most_after, after)
        if now - self._began < INTERVAL_SECONDS:
            return
        self.seconds = sorted(self._durations)[len(self._durations) // 2]
        if max(self._most_before, self._most_after) < BASELINE_COST_MAX or self.seconds < self._baseline:
            self._baseline = self.seconds
        # Scale the load that these calls met, not the limit: that may have changed since, or may not be in use.
        target = self._baseline + DELAY_SECONDS
        if self.seconds > target:
            self.limit = max(WINDOW_MIN, min(self.limit, self._most_before * max(SHRINK, target / self.seconds)))
        else:
            self.limit = min(WINDOW_MAX, max(self.limit, self._most_before * GROWTH))
        self._durations, self._most_before, self._most_after = [], 0, 0


@dataclass(slots=True)
class _Keyspace:
    running: int = 0  # cost
    queued: int = 0  # cost
    waiters: dict[asyncio.Future[None], int] = field(default_factory=dict)  # with their cost, in order of arrival


class CommitAdmission:
    """One per node. The number of waiting calls is bounded by `Handlers`."""

    def __init__(self, metrics: Metrics) -> None:
        self.window = Window()
        self._metrics = metrics
        self._running = 0
        self._keyspaces: dict[int, _Keyspace] = {}  # those with running calls

    @asynccontextmanager
    async def admit(self, call: HandlerCall, cost: int) -> AsyncIterator[None]:
        """Wait for room. Raises Overloaded, at once if the wait would be too long."""
        loop = asyncio.get_running_loop()
        weight = min(cost, int(self.window.limit) // RUNNING_MIN)
        keyspace = self._keyspaces.setdefault(call.keyspace, _Keyspace())
        if not keyspace.waiters and self._has_room(keyspace):
            self._start(keyspace, weight)
        elif not await self._wait(call, keyspace, weight):
            self._metrics.keyspace_shed[call.keyspace] += cost
            raise Overloaded(SHED)
        began, before = loop.time(), self._running
        try:
            yield
        finally:
            self.window.on_done(loop.time() - began, before=before, after=self._running, now=loop.time())
            self._end(call.keyspace, weight)

    async def _wait(self, call: HandlerCall, keyspace: _Keyspace, weight: int) -> bool:
        window = self.window
        patience = min(max(WAIT_SECONDS, 2 * window.seconds), WAIT_SHARE * call.timeout_ms / 1_000)
        if (keyspace.queued + weight) * window.seconds > patience * keyspace.running:
            return False
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        keyspace.waiters[admitted] = weight
        keyspace.queued += weight
        try:
            await asyncio.wait([admitted], timeout=patience)
        except asyncio.CancelledError:
            if admitted.done():
                self._end(call.keyspace, weight)
            raise
        finally:
            keyspace.queued -= keyspace.waiters.pop(admitted, 0)
        return admitted.done()

    def _has_room(self, keyspace: _Keyspace) -> bool:
        limit = self.window.limit
        return self._running < limit or keyspace.running < limit / len(self._keyspaces)

    def _start(self, keyspace: _Keyspace, weight: int) -> None:
        keyspace.running += weight
        self._running += weight

    def _end(self, number: int, weight: int) -> None:
        keyspace = self._keyspaces[number]
        keyspace.running -= weight
        self._running -= weight
        if not keyspace.running and not keyspace.waiters:
            del self._keyspaces[number]
        while waiting := [one for one in self._keyspaces.values() if one.waiters]:
            neediest = min(waiting, key=lambda one: one.running)
            if not self._has_room(neediest):
                break
            admitted = next(iter(neediest.waiters))
            weight = neediest.waiters.pop(admitted)
            neediest.queued -= weight
            self._start(neediest, weight)
            admitted.set_result(None)
