"""The context manager that `Queue.consume` returns. slots.py does its work, in each keyspace of tenant_slots.py."""

import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from prometheus_client import CollectorRegistry

from kvstore.client import Client, KeyspaceSelection, SyncClient
from kvstore.queues.settings import checked_count, checked_seconds
from kvstore.recipes.bridge import Resource
from kvstore.recipes.consumer_metrics import ConsumerMetrics
from kvstore.recipes.handler_threads import HandlerThreads
from kvstore.recipes.slots import Handler, Slots, Source, Work
from kvstore.recipes.tenant_slots import TenantSlots

CONCURRENCY_MAX = 10_000


class ConsumerLoop[C: Client | SyncClient](Resource[C]):
    """Handles messages in the background, inside `async with` (Client) or `with` (SyncClient). See `Queue.consume`."""

    def __init__(
        self,
        kv: C,
        queue: str,
        source: Callable[[Client], Awaitable[Source]],
        handler: Handler,
        concurrency: int | None,
        shutdown_timeout: float,
        timeout: float | None = None,
        registry: CollectorRegistry | None = None,
        keyspaces: str | Sequence[str] | None = None,
    ) -> None:
        super().__init__(kv)
        if not isinstance(registry, CollectorRegistry | None):
            raise TypeError(f"registry must be a CollectorRegistry of prometheus_client, not {registry!r:.60}")
        self._queue = queue
        self._source = source
        self._keyspaces = None if keyspaces is None else KeyspaceSelection(keyspaces)
        self._work = Work(
            handler=_checked_handler(handler),
            threads=None if _is_async(handler) else HandlerThreads(),
            concurrency=None if concurrency is None else checked_count("concurrency", concurrency, CONCURRENCY_MAX),
            shutdown_timeout=checked_seconds("shutdown_timeout", shutdown_timeout),
            timeout=None if timeout is None else checked_seconds("timeout", timeout, 0.001),
            registry=registry or CollectorRegistry(),
        )
        self._slots: Slots | TenantSlots | None = None
        self._is_open = False

    async def _open(self, kv: Client) -> None:
        if self._is_open:
            raise RuntimeError("this consumer loop is already running")
        self._is_open, work = True, self._work
        try:
            if self._keyspaces is None:
                source = await self._source(kv)
                metrics = ConsumerMetrics(work.registry, kv.keyspace, self._queue)
                self._slots = Slots(kv, source, work, metrics, work.concurrency or 1)
            else:
                await (tenants := TenantSlots(kv, self._queue, self._source, work)).open(self._keyspaces)
                self._slots = tenants
        finally:
            self._is_open = self._slots is not None

    async def _close(self, kv: Client) -> None:
        slots, self._slots = self._slots, None
        if slots is not None:
            try:
                await slots.close()
            finally:
                self._is_open = False
                if self._work.threads is not None:
                    self._work.threads.close()


def _is_async(handler: Any) -> bool:
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__)


def _checked_handler(handler: Handler) -> Handler:
    """Refuse what would acknowledge every message without handling it, or make each a dead letter."""
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("the handler cannot be a generator")
    try:
        with suppress(ValueError):  # some built-in functions have no signature
            inspect.signature(handler, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise TypeError(f"the handler must be a function that takes one Message: {error}") from None
    return handler
