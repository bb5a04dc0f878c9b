"""Runs steps in all shards of a key range, and finds a moment of them with locks, for snapshots and scans.

A round takes a shared lock in each shard, notes their revisions, and unlocks them. If every shard confirms its lock,
all were held at the moment between those two steps, which is the result's place in the serial order.

Invariant: an attempt stops locking after LOCK_SECONDS.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from kvstore.base.errors import KVError, Retry, ShareExceeded, StaleRoute, Unavailable
from kvstore.base.limits import SESSION_BYTES
from kvstore.base.position import Position
from kvstore.base.shards import Route
from kvstore.operations import Mutation, Result
from kvstore.operations.snapshots import (
    UNSETTLED,
    ReadPin,
    ReadRevision,
)
from kvstore.operations.two_phase import Attempt, Prepare, Prepared, Resolve, Resolved
from kvstore.server.service.shards import Shards
from kvstore.server.state.pins import TOO_MANY_PINS

LOCK_SECONDS = 1.0  # a lock takes two round trips: to the shard's leader, and on to its followers
CLEANUP_SECONDS = 1.5
PAUSE_SECONDS_MIN = 0.001
PAUSE_SECONDS_MAX = 0.05
STEPS_AT_ONCE = 256

Step = Callable[[bytes, bytes], Mutation | ReadPin | ReadRevision]
"""Makes the operation for a range within one shard. It must be safe to repeat."""


class ShardRange:
    """The shards of a key range. The methods raise KVError."""

    def __init__(self, shards: Shards, keyspace: int, start: bytes, end: bytes) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self._start, self._end = start, end
        self._loop = asyncio.get_running_loop()

    def count_shards(self) -> int:
        """As far as this node knows, and at least 1."""
        count = 0
        with suppress(StaleRoute):
            for _ in self._shards.routes(self._keyspace, self._start, self._end):
                count += 1
        return max(1, count)

    async def take(self, pin: Step, deadline: float) -> Position:
        while True:
            pinned = await self.apply(pin, deadline)
            if len(pinned) == 1 and isinstance(revision := pinned[self._start], int) and revision != UNSETTLED:
                return Position([(self._start, revision)], self._end)  # one entry is one moment
            began = self._loop.time()
            try:
                return await self.lock_together(deadline)
            except Unavailable:
                self._shards.environment.metrics.read_snapshot_retries += 1
                pause = max(PAUSE_SECONDS_MAX, self._loop.time() - began)  # writers get at least half of the time
                if self._loop.time() + pause >= deadline:
                    raise
            await asyncio.sleep(pause)

    async def lock_together(self, deadline: float) -> Position:
        # Age 0 wins every conflict, so busy transactions cannot starve a snapshot.
        attempt = Attempt(
            self._shards.environment.rng.randbytes(SESSION_BYTES), None, 0, self._shards.router.stamp_ms()
        )
        try:
            until = min(deadline, self._loop.time() + LOCK_SECONDS * self._shards.timeout_scale)
            locked = await self.apply(lambda start, end: Prepare(0, start, end, attempt, None), until)
            unlocked = await self.apply(lambda start, end: Resolve(0, start, end, attempt, "then"), deadline)
        except KVError:
            self.clean_up(lambda start, end: Resolve(0, start, end, attempt, None))
            raise
        pieces = []
        for start, prepared in locked.items():
            assert isinstance(prepared, Prepared)
            pieces.append((start, prepared.revision))
        position, confirmed = Position(sorted(pieces), self._end), Position([(self._start, 0)], self._end)
        for resolved in unlocked.values():
            assert isinstance(resolved, Resolved)
            for receipt in resolved.receipts:
                confirmed.advance(receipt.start, receipt.end, 1)
                position.advance(receipt.start, receipt.end, receipt.revision)  # 0 unless the shard has a cut
        if confirmed.pieces() != [(self._start, 1)]:
            raise Unavailable("the snapshot's locks expired before all were held", definite=True)
        return position

    def clean_up(self, step: Step) -> None:
        async def run() -> None:
            with suppress(KVError):  # what remains expires
                await self.apply(step, self._loop.time() + CLEANUP_SECONDS * self._shards.timeout_scale)

        self._shards.spawn(run())

    async def apply(self, step: Step, deadline: float) -> dict[bytes, Result]:
        """Apply the step in all shards in parallel, following splits and merges. Returns results by start key."""
        results: dict[bytes, Result] = {}
        running: list[asyncio.Task[None]] = []
        slots = asyncio.Semaphore(STEPS_AT_ONCE)
        reason = "it did not respond"

        async def run(start: bytes, end: bytes) -> None:
            nonlocal reason
            pause = PAUSE_SECONDS_MIN
            while True:
                try:
                    routes = list(self._shards.routes(self._keyspace, start, end))
                    for route in reversed(routes[:-1]):
                        running.append(self._loop.create_task(run(route.end, end)))
                        end = route.end
                    async with slots:
                        results[start] = await self._send(step(start, end), routes[0])
                    return
                except KVError as error:
                    no_pin = isinstance(error, ShareExceeded) or error.message == TOO_MANY_PINS.message
                    if no_pin or error.info.retry == Retry.NEVER:
                        raise
                    reason = error.message
                await asyncio.sleep(pause)
                pause = min(2 * pause, PAUSE_SECONDS_MAX)

        running.append(self._loop.create_task(run(self._start, self._end)))
        try:
            async with asyncio.timeout_at(deadline):
                for task in running:  # the list grows
                    await task
        except TimeoutError:
            raise Unavailable(f"a shard of the range is unavailable: {reason}", definite=True) from None
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        return results

    async def _send(self, operation: Mutation | ReadPin | ReadRevision, route: Route) -> Result:
        if isinstance(operation, ReadPin | ReadRevision):
            return await self._shards.read(self._keyspace, operation, route=route)
        return await self._shards.write(self._keyspace, operation, route=route)
