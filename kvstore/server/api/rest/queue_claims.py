"""Claims messages for a node's requests.

Invariant: requests with the same queue, caller and settings share one Consumer, and so one watch for each partition.
           They never pick the same message.
Invariant: a message that was claimed for a client that is known to have left is given back, with its attempt.
"""

import asyncio
from collections import Counter
from collections.abc import Coroutine, Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from kvstore.base.errors import KVError, Unavailable
from kvstore.base.tasks import Tasks, report_bug
from kvstore.queues.consumer import REQUEST_SECONDS, Consumer
from kvstore.queues.control import QueueControl
from kvstore.queues.messages import Message
from kvstore.queues.partition import Partition
from kvstore.server.api.http.connection import close_on_eof, until_eof
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.queue_store import QueueStore
from kvstore.server.api.rest.watch import WatchEndpoint


class Claims:
    def __init__(self, watches: WatchEndpoint) -> None:
        self._watches = watches
        self._consumers: dict[Hashable, Consumer] = {}
        self._requests = Counter[Hashable]()
        self._tasks = Tasks()

    async def claim(self, request: web.Request, store: QueueStore, queue: QueueControl, wait: float) -> Message | None:
        """None if no message was ready within `wait` seconds. A request that waits counts as a watch."""
        close_on_eof(request)
        partitions = await queue.partitions(store, create=True)
        longest = wait + REQUEST_SECONDS + store.timeout_ms / 1_000  # the consumer's own timeout comes first
        with self._shared(request, store, queue, partitions) as consumer:
            if not _has_left(request):
                async with self._watches.waiting(request, store.keyspace, longest) if wait else until_eof(request):
                    message = await consumer.claim(store, wait, queue.settings.visibility, waits_for_room=False)
                    if message is None or not _has_left(request):
                        return message
                    await asyncio.shield(self._spawn(_release(store, queue, message)))
            await consumer.undone()  # a node that drains waits for this request, and so for them
        raise Unavailable("the claim was interrupted, as it is when a node shuts down; repeat it on any node")

    async def close(self, _: web.Application) -> None:
        await self._tasks.close()

    @contextmanager
    def _shared(
        self, request: web.Request, store: QueueStore, queue: QueueControl, partitions: list[Partition]
    ) -> Iterator[Consumer]:
        """A watch runs with the grants and the timeout of the request that opened it, so both must be the same."""
        caller, attempts = replace(caller_of(request), address="", port=0), queue.settings.max_attempts
        key = store.keyspace, queue.name, len(partitions), attempts, caller, store.timeout_ms
        if key not in self._consumers:
            self._consumers[key] = Consumer(store, partitions, attempts, self._spawn)
        self._requests[key] += 1
        try:
            yield self._consumers[key]
        finally:
            self._requests[key] -= 1
            if not self._requests[key]:
                del self._requests[key], self._consumers[key]

    def _spawn[T](self, work: Coroutine[Any, Any, T], /) -> asyncio.Task[T]:
        task = self._tasks.spawn(work, awaited=True)
        task.add_done_callback(_check)
        return task


def _check(task: asyncio.Task[Any]) -> None:
    """The request that would have taken the task's result may be gone."""
    if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, KVError):
        report_bug("a queue's consumer failed", error)


async def _release(store: QueueStore, queue: QueueControl, message: Message) -> None:
    with suppress(KVError):  # the visibility timeout returns the message
        await queue.release(store, message)


def _has_left(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()
