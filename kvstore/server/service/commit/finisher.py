"""The steps that end an attempt. All are idempotent, and address key ranges, so they follow splits and merges.

Invariant: a commit record is forgotten only after every one of its ranges has acknowledged a Resolve.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from kvstore.base.errors import KVError, Retry
from kvstore.operations import Result
from kvstore.operations.two_phase import (
    Abort,
    Attempt,
    Branch,
    CommitRecord,
    Committed,
    Decision,
    Forget,
    KeyRange,
    Receipt,
    Resolve,
    Resolved,
)
from kvstore.server.service.commit.slow_steps import SLOW_STEP_MS, write_step
from kvstore.server.service.shards import Shards

STEP_MS = 1_000  # then the step is sent again if the leader has changed
RETRY_SECONDS = 0.02
FORGET_SECONDS = 0.05  # commits within this time share a log entry for their Forgets
FORGETS_PER_FRAME = 256


def after(seconds: float) -> float:
    """A deadline on the event loop's clock."""
    return asyncio.get_running_loop().time() + seconds


def left_ms(deadline: float, most: int) -> int:
    return max(1, min(most, int((deadline - after(0)) * 1_000)))


class Finisher:
    def __init__(self, shards: Shards, *, background: bool = False) -> None:
        """With `background`, no caller is waiting, so a deadline ends the retries but not the step in progress."""
        self._background = background
        self._shards = shards
        self._finished: list[tuple[int, Forget]] = []  # with the keyspace

    async def settle(self, keyspace: int, attempt: Attempt, deadline: float) -> Decision:
        """The attempt's outcome, which becomes "aborted" if it has none yet. Raises KVError."""
        if attempt.anchor is None:
            return Decision(None)
        decision = await self._repeat(keyspace, Abort(0, attempt.anchor, attempt), deadline)
        assert isinstance(decision, Decision)
        return decision

    async def resolve(
        self, keyspace: int, attempt: Attempt, branch: Branch | None, ranges: Sequence[KeyRange], deadline: float
    ) -> list[Receipt] | None:
        """Resolve the ranges independently. Returns None if any did not respond in time."""
        receipts: list[Receipt] = []

        async def walk(cursor: bytes | None, end: bytes) -> bool:
            with contextlib.suppress(KVError):
                while cursor is not None:
                    resolved = await self._repeat(keyspace, Resolve(0, cursor, end, attempt, branch), deadline)
                    assert isinstance(resolved, Resolved)
                    receipts.extend(resolved.receipts)
                    cursor = resolved.cursor
            return cursor is None

        if len(ranges) == 1:  # the usual case needs no task
            return receipts if await walk(*ranges[0]) else None
        return receipts if all(await asyncio.gather(*[walk(*one) for one in ranges])) else None

    async def finish(self, keyspace: int, commit: Committed | CommitRecord, deadline: float) -> list[Receipt] | None:
        """Resolve all ranges of a commit like `resolve`, and have its record dropped."""
        known = commit.receipts if isinstance(commit, Committed) else []
        resolved = {(receipt.start, receipt.end) for receipt in known}
        ranges = [one for one in commit.ranges if one not in resolved]
        receipts = await self.resolve(keyspace, commit.attempt, commit.branch, ranges, deadline)
        if receipts is None:
            return None
        if not self._finished:
            self._shards.spawn(self._forget_soon())
        self._finished.append((keyspace, Forget(0, commit.attempt.anchor or b"", commit.attempt.id)))
        return known + receipts

    async def _forget_soon(self) -> None:
        """Tries once. The resolver collects the records that remain."""
        await asyncio.sleep(FORGET_SECONDS)
        finished, self._finished = self._finished, []
        by_shard: dict[tuple[int, int], list[Forget]] = {}
        for keyspace, forget in finished:
            if (route := self._shards.router.find(keyspace, forget.key)) is not None:
                by_shard.setdefault((keyspace, route.id), []).append(forget)
        for (keyspace, _), forgets in by_shard.items():
            self._shards.spawn(self._forget(keyspace, forgets))

    async def _forget(self, keyspace: int, forgets: list[Forget]) -> None:
        with contextlib.suppress(KVError):
            for first in range(0, len(forgets), FORGETS_PER_FRAME):
                await self._shards.write_many(keyspace, forgets[first : first + FORGETS_PER_FRAME])

    async def _repeat(self, keyspace: int, operation: Abort | Resolve, deadline: float) -> Result:
        while True:
            timeout_ms = SLOW_STEP_MS if self._background else left_ms(deadline, SLOW_STEP_MS)
            try:
                return await write_step(self._shards, keyspace, operation, usual_ms=STEP_MS, timeout_ms=timeout_ms)
            except KVError as error:
                if error.info.retry == Retry.NEVER or after(RETRY_SECONDS) >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)
