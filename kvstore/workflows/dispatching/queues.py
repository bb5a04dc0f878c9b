"""The heads of the queues that a worker serves in one keyspace. A queue gets a head once it has a key.

Invariant: a served queue without a head is empty, or its partition is about to be read by `reset`.
"""

import asyncio
from collections.abc import Mapping
from contextvars import copy_context
from enum import Enum, auto
from typing import NamedTuple

from kvstore.client import Client
from kvstore.recipes.retrier import Retrier
from kvstore.runs import keys
from kvstore.runs.backlog import queue_fronts
from kvstore.runs.records import WorkerInfo
from kvstore.workflows.definitions import Catalog
from kvstore.workflows.dispatching.dispatcher import Dispatcher, takeover_delay
from kvstore.workflows.dispatching.head import Head


class Work(Enum):
    RUN = auto()
    TICK = auto()
    EXPIRY = auto()
    PROMOTION = auto()
    REVIEW = auto()


class Queue(NamedTuple):
    partition: int
    work: Work
    workflow: str | None = None  # None if any worker can do the work
    ranked: bool = False


def served_queues(catalog: Catalog) -> dict[bytes, Queue]:
    """By prefix."""
    queues = {}
    for partition in range(keys.PARTITIONS):
        queues[keys.expiry_prefix(partition)] = Queue(partition, Work.EXPIRY)
        queues[keys.future_prefix(partition)] = Queue(partition, Work.PROMOTION)
        queues[keys.reminder_prefix(partition)] = Queue(partition, Work.REVIEW)
        for name, versions in catalog.items():
            queues[keys.fire_prefix(partition, name)] = Queue(partition, Work.TICK, name)
            for version in (None, *versions):
                for ranked in (False, True):
                    prefix = keys.due_prefix(partition, name, version, ranked=ranked)
                    queues[prefix] = Queue(partition, Work.RUN, name, ranked)
    return queues


class Queues:
    def __init__(
        self,
        kv: Client,
        worker: str,
        served: Mapping[bytes, Queue],
        dispatchers: Mapping[Work, Dispatcher],
        retrier: Retrier,
    ) -> None:
        self.heads: dict[bytes, Head] = {}  # by prefix
        self.tasks: dict[asyncio.Task[None], None] = {}
        self._kv = kv
        self._worker = worker
        self._served = served
        self._dispatchers = dispatchers
        self._retrier = retrier
        self._peers: Mapping[str, WorkerInfo] = {}
        self._context = copy_context()
        self._stopped = False
        self.all_read: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Until a partition has been read, it may hold a run that goes before those of the others.
        self._unread = {
            partition: Head(keys.ranked_prefix(partition), dispatchers[Work.RUN].changed, ranked=True)
            for partition in range(keys.PARTITIONS)
        }

    def start(self) -> None:
        for head in self._unread.values():
            head.set_delay(0)

    def stop(self) -> None:
        self._stopped = True

    def peers_changed(self, peers: Mapping[str, WorkerInfo]) -> None:
        self._peers = peers
        for prefix, head in self.heads.items():
            head.set_delay(self._delay(self._served[prefix]))

    def add(self, prefix: bytes) -> Head | None:
        """An empty head for a queue that has none. None if the worker does not serve the queue."""
        if (queue := self._served.get(prefix)) is None:
            return None
        changed = self._dispatchers[queue.work].changed
        self.heads[prefix] = head = Head(prefix, changed, self._refill, ranked=queue.ranked)
        head.set_empty()
        head.set_delay(self._delay(queue))
        return head

    async def reset(self, partition: int) -> None:
        """Call this after the partition's watch has opened, and before its first event."""
        start, end = keys.queues_range(partition)
        found = {keys.queue_of(item.key) async for item in queue_fronts(self._kv, start, end, keys_only=True)}
        for prefix in sorted(found - self.heads.keys()):
            self.add(prefix)
        for prefix, head in self.heads.items():
            if prefix in found:
                head.reset()
            elif start <= prefix < end:
                head.set_empty()
        if unread := self._unread.pop(partition, None):
            unread.set_empty()
            if not self._unread:
                self.all_read.set_result(None)

    def _delay(self, queue: Queue) -> int:
        others = (one for one, info in self._peers.items() if queue.workflow in (None, *info.workflows))
        return takeover_delay(sorted({self._worker, *others}), self._worker, queue.partition)

    def _refill(self, head: Head) -> None:
        if not self._stopped:
            task = asyncio.create_task(head.refill(self._kv, self._retrier), context=self._context.copy())
            self.tasks[task] = None
            task.add_done_callback(self.tasks.pop)
