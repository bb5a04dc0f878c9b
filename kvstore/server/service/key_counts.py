"""The number of keys in local replicas of etcd keyspaces. No shard keeps it, so it is counted when someone asks.

Invariant: counting is not charged to the tenant, and a keyspace of several parts is counted about 2% of the time.
"""

import asyncio
import contextlib
from dataclasses import dataclass

from kvstore.base.errors import KVError
from kvstore.base.tasks import Tasks
from kvstore.operations.etcd import ANY_STALENESS, Range, Ranged
from kvstore.server.resources.long_work import Slices
from kvstore.server.router.router import ShardRouter

WAIT_SECONDS = 0.25  # for a new count; then the previous one is used
PART_TIMEOUT_MS = 5_000
REST_FACTOR = 50


@dataclass(slots=True)
class _Count:
    keys: int | None = None
    revision: int = -1  # when the count began
    rests_until: float = 0.0
    task: asyncio.Task[None] | None = None


class KeyCounts:
    def __init__(self, router: ShardRouter) -> None:
        self._router = router
        self._tasks = Tasks()
        self._counts: dict[int, _Count] = {}  # by keyspace number

    async def get(self, name: str, number: int, revision: int, slices: Slices) -> int | None:
        """The latest count, or None before the first. `revision` is the local replica's."""
        if number not in self._counts:
            existing = set(self._router.keyspaces.numbers().values())
            self._counts = {one: count for one, count in self._counts.items() if one in existing} | {number: _Count()}
        count = self._counts[number]
        idle = count.task is None or count.task.done()
        if idle and count.revision != revision and asyncio.get_running_loop().time() >= count.rests_until:
            count.task = self._tasks.spawn(self._count(name, count, revision, slices))
            await asyncio.wait([count.task], timeout=WAIT_SECONDS)
        return count.keys

    async def close(self) -> None:
        await self._tasks.close()

    async def _count(self, name: str, count: _Count, revision: int, slices: Slices) -> None:
        """Each part is read at the current revision, which costs no history and cannot be compacted."""
        now = asyncio.get_running_loop().time
        began, keys, start = now(), 0, b"\0"
        with contextlib.suppress(KVError):
            while True:
                read = Range(0, start, b"", count_only=True)
                (part,), _, _ = await self._router.query(
                    name, [read], timeout_ms=PART_TIMEOUT_MS, max_staleness_ms=ANY_STALENESS
                )
                if not isinstance(part, Ranged):
                    break
                keys += part.count
                if part.cursor is None:
                    count.keys, count.revision = keys, revision
                    break
                start = part.cursor
                await slices.next()
        if start != b"\0":
            count.rests_until = now() + REST_FACTOR * (now() - began)
