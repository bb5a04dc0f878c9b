"""Hands due keys to a bounded number of tasks: highest priority first, and then oldest first.

Each range has one preferred worker, and the others treat its keys as due a little later. Workers therefore rarely
compete for a key, while the keys of a full or paused worker soon become the oldest for everyone.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial

from kvstore.client import Client, Invalid, TooLarge
from kvstore.recipes.retrier import Retrier
from kvstore.workflows.dispatching.head import Due, Head
from kvstore.workflows.supervision.slots import Slots
from kvstore.workflows.worker_tasks import now_ms, timer_seconds

TAKEOVER_MS = 250
RETRY_SECONDS = 0.5
LOADING_MS = 1_000  # how long a range that is being read may hold up the keys that it might precede


def takeover_delay(workers: list[str], worker: str, partition: int) -> int:
    """0 for the partition's preferred worker, and a different delay for each of the others. `workers` is sorted."""
    rank = (workers.index(worker) - partition) % len(workers)
    return TAKEOVER_MS + TAKEOVER_MS * (rank - 1) // len(workers) if rank else 0


class Dispatcher:
    def __init__(
        self, kv: Client, retrier: Retrier, action: str, handle: Callable[[Due], Awaitable[None]], slots: Slots
    ) -> None:
        self.tasks: dict[asyncio.Task[None], None] = {}  # dicts keep the order deterministic
        self.keyspace = kv.keyspace
        self._heads: dict[Head, None] = {}  # those with entries
        self._loading: dict[Head, int] = {}  # with the time until which each is awaited
        self._kv = kv
        self._retrier = retrier
        self._action = action
        self._handle = handle
        self._slots = slots
        self._loop = asyncio.get_running_loop()
        self.worked_at = self._loop.time()
        self._context = copy_context()  # a task never sees the context variables of whoever caused it
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False

    @property
    def backlog(self) -> bool:
        """Whether new work would have to wait."""
        if self._stopped or not self._slots.has_room(self):
            return True
        return bool(self._heads) and min(map(_ready_at, self._heads)) <= now_ms(self._kv)

    def changed(self, head: Head) -> None:
        if head.loading:
            self._loading.setdefault(head, now_ms(self._kv) + LOADING_MS)
        elif self._loading.pop(head, None) is not None and self._heads:
            self._schedule()
        if head.entries:
            self._heads[head] = None
            self._schedule()
        else:
            self._heads.pop(head, None)

    def offer(self, run_id: str, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None] | None:
        """Start work that has no due key, if a slot is free. Invariant: it never overtakes a key that is ready."""
        return None if self.backlog else self._start(run_id, work)

    def stop(self) -> None:
        """Start no more tasks."""
        self._stopped = True
        self._slots.withdraw(self)
        self._cancel_timer()

    def start_next(self) -> bool:
        """Only the slots call this."""
        if not self._heads:
            return False
        self._cancel_timer()
        now = now_ms(self._kv)
        head = min(self._heads, key=partial(_order, now))
        priority = head.entries[0].priority
        if (remaining := max(_ready_at(head), self._held_until(priority)) - now) > 0:
            self._timer = self._loop.call_later(timer_seconds(remaining / 1000), self._schedule)
            return False
        index = 0
        if head.delay_ms:  # the preferred worker may be claiming the first keys right now
            last = (-priority, now - head.delay_ms)
            ready = bisect_right(head.entries, last, key=lambda due: (-due.priority, due.time))
            index = self._kv.random.randrange(ready)
        due = head.entries[index]
        head.apply(due.key, None)
        self._start(due.run_id, partial(self._handle, due), head)
        return True

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        if not self._stopped:
            self._slots.request(self)

    def _held_until(self, priority: int) -> int:
        """Priorities are strict. Arrival order is worth a wait only when the worker starts."""
        awaited = (time for head, time in self._loading.items() if head.ranked or priority < 0 or not head.filled)
        return max(awaited, default=0)

    def _start(self, run_id: str, work: Callable[[], Awaitable[None]], head: Head | None = None) -> asyncio.Task[None]:
        task = self._loop.create_task(self._run(run_id, work, head), context=self._context.copy())
        self.tasks[task] = None
        self._slots.take()
        task.add_done_callback(self._finished)
        return task

    async def _run(self, run_id: str, work: Callable[[], Awaitable[None]], head: Head | None) -> None:
        try:
            await work()
        except (Invalid, TooLarge) as error:  # skipped, so that it cannot block the keys behind it
            self._retrier.report("use a stored run or schedule", Invalid(f"{run_id!r}: {error}"))
        except Exception as error:
            self._retrier.report(self._action, error)
            if head is not None:  # it stays empty until its shard responds, which leaves the slots to other shards
                head.reset(RETRY_SECONDS)

    def _finished(self, task: asyncio.Task[None]) -> None:
        del self.tasks[task]
        self.worked_at = self._loop.time()
        self._slots.give_back()


def _order(now: int, head: Head) -> tuple[bool, int, int]:
    ready_at = _ready_at(head)
    return (True, 0, ready_at) if ready_at > now else (False, -head.entries[0].priority, ready_at)


def _ready_at(head: Head) -> int:
    return head.entries[0].time + head.delay_ms
