"""Runs a consumer loop in every keyspace that names and patterns select, as they come and go.

Each keyspace has Slots of its own. They share the threads, and take turns for the loop's `concurrency`.

Invariant: a slot holds a turn only to claim a message that it has seen, and to run its handler. So a keyspace that
           refuses reads or settlements, or whose handlers wait for room, holds none.
Invariant: an idle keyspace costs a watch for each partition, and no thread, lease or polling.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from kvstore.client import Client, KeyspaceSelection
from kvstore.recipes.bridge import work_for
from kvstore.recipes.consumer_metrics import ConsumerMetrics
from kvstore.recipes.retrier import Retrier
from kvstore.recipes.slots import Slots, Source, Work, log
from kvstore.recipes.tasks import spawn, stop
from kvstore.recipes.turns import Turns, most_for_one

HANDLERS_DEFAULT = 100  # for all keyspaces together, if each has one


class _Tenant(NamedTuple):
    number: int  # a name that is deleted and created again has another
    metrics: ConsumerMetrics
    opening: asyncio.Task[Slots]


class TenantSlots:
    def __init__(self, kv: Client, queue: str, source: Callable[[Client], Awaitable[Source]], work: Work) -> None:
        self._kv = kv
        self._queue = queue
        self._source = source
        self._work = work
        self._turns = Turns(work.concurrency or HANDLERS_DEFAULT)
        self._count = most_for_one(work.concurrency or 1)
        self._tenants: dict[str, _Tenant] = {}
        self._leaving: list[asyncio.Task[None]] = []
        self._following: asyncio.Task[None] | None = None

    async def open(self, keyspaces: KeyspaceSelection) -> None:
        """Raises only if it cannot learn which keyspaces exist. A keyspace that fails is retried in the background."""
        changes = self._kv.follow_keyspaces(keyspaces.wanted)
        self._serve(numbers := await anext(changes))
        if missing := keyspaces.unmatched(numbers):
            log.warning("%s; the consumer waits for that to change", missing)
        self._following = spawn(self._follow(changes))

    async def close(self) -> None:
        """Like `Slots.close`, for all keyspaces at once."""
        assert self._following is not None
        self._following.cancel()
        closing = [spawn(_close(tenant)) for tenant in self._tenants.values()] + self._leaving
        self._tenants = {}
        try:
            await asyncio.wait([self._following, *closing])
        finally:
            await stop(self._following, *closing)

    async def _follow(self, changes: AsyncGenerator[dict[str, int]]) -> None:
        async with aclosing(changes):
            async for numbers in changes:
                self._serve(numbers)

    def _serve(self, numbers: dict[str, int]) -> None:
        for name in [name for name, tenant in self._tenants.items() if numbers.get(name) != tenant.number]:
            self._leaving.append(leaving := spawn(self._leave(name, self._tenants.pop(name))))
            leaving.add_done_callback(self._leaving.remove)
        for name, number in numbers.items():
            if name not in self._tenants:
                metrics = ConsumerMetrics(self._work.registry, name, self._queue)
                self._tenants[name] = _Tenant(number, metrics, spawn(self._join(name, metrics)))

    async def _join(self, name: str, metrics: ConsumerMetrics) -> Slots:
        work_for(kv := self._kv.in_keyspace(name))
        retrier = Retrier(kv, log, metrics.errors.inc)
        source = await retrier.until_done(f"open queue {self._queue!r} in keyspace {name!r}", partial(self._source, kv))
        return Slots(kv, source, self._work, metrics, self._count, self._turns)

    async def _leave(self, name: str, tenant: _Tenant) -> None:
        await _close(tenant, is_gone=True)
        if name not in self._tenants:
            tenant.metrics.remove_if_unused()


async def _close(tenant: _Tenant, *, is_gone: bool = False) -> None:
    if tenant.opening.done():
        await tenant.opening.result().close(at_once=is_gone)
    else:
        await stop(tenant.opening)
