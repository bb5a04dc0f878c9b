"""Takes, renews and releases snapshots.

A snapshot first pins the history of every shard. It then takes a shared lock in each, notes their revisions, and
unlocks them. If every shard confirms its lock, all were held at the moment between those two rounds, which is the
snapshot's place in the serial order.

Invariant: nothing is locked until the snapshot is admitted like a commit and every shard has responded. An attempt
           stops locking after LOCK_SECONDS.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from kvstore.base.errors import Invalid, KVError, Retry, StaleRoute, TooLarge, Unavailable
from kvstore.base.limits import POSITION_PIECES_MAX, SESSION_BYTES
from kvstore.base.position import Position
from kvstore.base.resume_token import origin_of
from kvstore.operations import Mutation, Result
from kvstore.operations.snapshots import (
    PIN_ID_BYTES,
    UNSETTLED,
    ChangePin,
    RenewSnapshot,
    SnapshotTaken,
    SnapshotToken,
    TakeSnapshot,
)
from kvstore.operations.two_phase import Attempt, Prepare, Prepared, Resolve, Resolved
from kvstore.service.commit.admission import SHARD_COST, CommitAdmission
from kvstore.service.handlers import Call
from kvstore.service.shards import Shards
from kvstore.state.pins import TOO_MANY_PINS

LOCK_SECONDS = 1.0  # a lock takes two round trips: to the shard's leader, and on to its followers
CLEANUP_SECONDS = 1.5
PAUSE_SECONDS_MIN = 0.001
PAUSE_SECONDS_MAX = 0.05
STEPS_AT_ONCE = 256

_Step = Callable[[bytes, bytes], Mutation]
"""Makes the operation for a range within one shard. It must be safe to repeat."""


class Snapshots:
    def __init__(self, shards: Shards, admission: CommitAdmission, cluster: str) -> None:
        self._shards = shards
        self._admission = admission
        self._cluster = cluster

    async def take(self, call: Call, request: TakeSnapshot) -> SnapshotTaken:
        deadline = asyncio.get_running_loop().time() + call.timeout_ms / 1_000
        keys = _Range(self._shards, call.keyspace, request.start, request.end)
        pin = self._shards.environment.rng.randbytes(PIN_ID_BYTES)
        async with self._admission.admit(call, SHARD_COST * keys.count_shards()):
            try:
                position = await keys.take(pin, request.ttl_ms, deadline)
                if len(position) > POSITION_PIECES_MAX:
                    raise TooLarge(f"a snapshot can cover at most {POSITION_PIECES_MAX} shards")
            except KVError:
                keys.clean_up(lambda start, end: ChangePin(0, start, end, 0, pin))
                raise
        self._shards.environment.metrics.read_snapshots += 1
        return SnapshotTaken(SnapshotToken(pin, origin_of(self._cluster, call.keyspace), position).encode())

    async def renew(self, call: Call, request: RenewSnapshot) -> int:
        token = SnapshotToken.decode(request.token, origin_of(self._cluster, call.keyspace))
        if (token.position.start, token.position.end) != (request.start, request.end):  # which the gate has checked
            raise Invalid("the snapshot has another key range")
        deadline = asyncio.get_running_loop().time() + call.timeout_ms / 1_000
        keys = _Range(self._shards, call.keyspace, request.start, request.end)
        await keys.apply(lambda start, end: ChangePin(0, start, end, request.ttl_ms, token.pin), deadline)
        return request.ttl_ms


class _Range:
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

    async def take(self, pin: bytes, ttl_ms: int, deadline: float) -> Position:
        while True:
            pinned = await self.apply(lambda start, end: ChangePin(0, start, end, ttl_ms, pin, create=True), deadline)
            if len(pinned) == 1 and isinstance(revision := pinned[self._start], int) and revision != UNSETTLED:
                return Position([(self._start, revision)], self._end)  # one entry is one moment
            began = self._loop.time()
            try:
                return await self._lock_together(deadline)
            except Unavailable:
                self._shards.environment.metrics.read_snapshot_retries += 1
                pause = max(PAUSE_SECONDS_MAX, self._loop.time() - began)  # writers get at least half of the time
                if self._loop.time() + pause >= deadline:
                    raise
            await asyncio.sleep(pause)

    async def _lock_together(self, deadline: float) -> Position:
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
        confirmed = Position([(self._start, 0)], self._end)
        for resolved in unlocked.values():
            assert isinstance(resolved, Resolved)
            for receipt in resolved.receipts:
                confirmed.advance(receipt.start, receipt.end, 1)
        if confirmed.pieces() != [(self._start, 1)]:
            raise Unavailable("the snapshot's locks expired before all were held", definite=True)
        pieces = []
        for start, prepared in locked.items():
            assert isinstance(prepared, Prepared)
            pieces.append((start, prepared.revision))
        return Position(sorted(pieces), self._end)

    def clean_up(self, step: _Step) -> None:
        async def run() -> None:
            with suppress(KVError):  # what remains expires
                await self.apply(step, self._loop.time() + CLEANUP_SECONDS * self._shards.timeout_scale)

        self._shards.spawn(run())

    async def apply(self, step: _Step, deadline: float) -> dict[bytes, Result]:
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
                        results[start] = await self._shards.write(self._keyspace, step(start, end), route=routes[0])
                    return
                except KVError as error:
                    if error.info.retry == Retry.NEVER or error.message == TOO_MANY_PINS.message:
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
            raise Unavailable(f"a shard of the snapshot is unavailable: {reason}", definite=True) from None
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        return results
