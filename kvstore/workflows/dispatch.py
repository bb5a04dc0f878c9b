"""Hands due keys to a bounded number of tasks, oldest first.

Each range has one preferred worker, and the others treat its keys as due a little later. Workers therefore rarely
compete for a key, while the keys of a full or paused worker soon become the oldest for everyone.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable

from kvstore.client import Client, Invalid, TooLarge
from kvstore.workflows.dispatch_head import Due, Head
from kvstore.workflows.worker_tasks import Retrier, now_ms, timer_seconds

TAKEOVER_MS = 250
RETRY_SECONDS = 0.5


def takeover_delay(workers: list[str], worker: str, partition: int) -> int:
    """0 for the partition's preferred worker, and a different delay for each of the others. `workers` is sorted."""
    rank = (workers.index(worker) - partition) % len(workers)
    return TAKEOVER_MS + TAKEOVER_MS * (rank - 1) // len(workers) if rank else 0


class Dispatcher:
    def __init__(
        self, kv: Client, retrier: Retrier, action: str, handle: Callable[[Due], Awaitable[None]], concurrency: int
    ) -> None:
        self.tasks: dict[asyncio.Task[None], None] = {}  # dicts keep the order deterministic
        self._heads: dict[Head, None] = {}  # those with entries
        self._kv = kv
        self._retrier = retrier
        self._action = action
        self._handle = handle
        self._concurrency = concurrency
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._scheduled = False

    def changed(self, head: Head) -> None:
        if head.entries:
            self._heads[head] = None
            self._schedule()
        else:
            self._heads.pop(head, None)

    def stop(self) -> None:
        """Start no more tasks."""
        self._concurrency = 0
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        if not self._scheduled and len(self.tasks) < self._concurrency:
            self._scheduled = True
            self._loop.call_soon(self._dispatch)

    def _dispatch(self) -> None:
        self._cancel_timer()
        now = now_ms(self._kv)
        while self._heads and len(self.tasks) < self._concurrency:
            head = min(self._heads, key=_ready_at)
            if (remaining := _ready_at(head) - now) > 0:
                self._timer = self._loop.call_later(timer_seconds(remaining / 1000), self._schedule)
                break
            index = 0
            if head.delay_ms:  # the preferred worker may be claiming the first keys right now
                ready = bisect_right(head.entries, now - head.delay_ms, key=lambda due: due.time)
                index = self._kv.random.randrange(ready)
            due = head.entries[index]
            head.apply(due.key, None)
            task = self._loop.create_task(self._run(head, due))
            self.tasks[task] = None
            task.add_done_callback(self._finished)
        self._scheduled = False

    async def _run(self, head: Head, due: Due) -> None:
        try:
            await self._handle(due)
        except (Invalid, TooLarge) as error:  # skipped, so that it cannot block the keys behind it
            self._retrier.report("use a stored run", Invalid(f"{due.run_id!r}: {error}"))
        except Exception as error:
            self._retrier.report(self._action, error)
            # The head stays empty until its shard responds, which leaves the slots to other shards.
            head.reset(RETRY_SECONDS)

    def _finished(self, task: asyncio.Task[None]) -> None:
        del self.tasks[task]
        self._schedule()


def _ready_at(head: Head) -> int:
    return head.entries[0].time + head.delay_ms
