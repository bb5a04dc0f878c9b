"""Serves the keyspaces that names and patterns select, as they come and go.

Invariant: each tenant has a task of its own, so none waits for another. A name that is deleted and created again is a
           new tenant.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import NamedTuple

from kvstore.client import Client, KeyspaceSelection
from kvstore.recipes.bridge import work_for
from kvstore.recipes.tasks import spawn, stop
from kvstore.workflows import logs
from kvstore.workflows.dispatching.membership import Membership
from kvstore.workflows.dispatching.queues import Work
from kvstore.workflows.dispatching.settings import Settings
from kvstore.workflows.engine import step_clients
from kvstore.workflows.supervision.slots import Slots
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.tenants.idling import IdlingTenant
from kvstore.workflows.worker_tasks import log

JOINS_MAX = 4  # at a time
VISIT_SECONDS = 0.1  # between the first visits to tenants that have no work


class _Served(NamedTuple):
    number: int
    tenant: IdlingTenant
    dismissed: asyncio.Future[float]  # with the seconds for which it may drain


class Roster:
    def __init__(self, kv: Client, settings: Settings, supervisor: Supervisor, slots: Mapping[Work, Slots]) -> None:
        self._kv = kv
        self._settings = settings
        self._supervisor = supervisor
        self._slots = slots
        self._joins = asyncio.Semaphore(JOINS_MAX)
        self._served: dict[str, _Served] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}  # also of the tenants that are leaving
        self._following: asyncio.Task[None] | None = None

    @property
    def membership(self) -> Membership | None:
        """In the keyspace that the worker's client has reached."""
        one = self._served.get(self._kv.keyspace)
        return one.tenant.membership if one and one.tenant.kv is self._kv else None

    async def open(self, keyspaces: KeyspaceSelection) -> None:
        """Raises only if it cannot learn which keyspaces exist. A tenant that fails is retried in the background."""
        changes = self._kv.follow_keyspaces(keyspaces.wanted)
        self._update(numbers := await anext(changes))
        self._following = spawn(self._follow(changes))
        self._settings.metrics.slots.set(self._settings.concurrency)
        log.info("worker is ready and serves %s in %d keyspaces", ", ".join(self._settings.catalog), len(numbers))
        if missing := keyspaces.unmatched(numbers):
            log.warning("%s; the worker waits for that to change", missing)

    async def close(self, drain_seconds: float) -> None:
        """A cancellation skips the rest of the drain, and still releases the runs."""
        assert self._following is not None
        self._following.cancel()
        served, self._served = self._served, {}
        for one in served.values():
            one.dismissed.set_result(drain_seconds)
        tasks = [self._following, *self._tasks]
        try:
            await asyncio.wait(tasks)
        finally:
            for name in served:
                self._settings.metrics.remove_tenant(name)
            await stop(*tasks)

    async def _follow(self, changes: AsyncGenerator[dict[str, int]]) -> None:
        async with aclosing(changes):
            async for numbers in changes:
                for name in sorted(numbers.keys() - self._served.keys()):
                    log.info("serving keyspace %r", name)
                self._update(numbers)

    def _update(self, numbers: dict[str, int]) -> None:
        metrics = self._settings.metrics
        for name in [name for name, one in self._served.items() if numbers.get(name) != one.number]:
            log.info("no longer serving keyspace %r: it was deleted, or is no longer granted or selected", name)
            self._served.pop(name).dismissed.set_result(0)
            metrics.remove_tenant(name)
        for place, name in enumerate([name for name in numbers if name not in self._served]):
            settings = replace(self._settings, metrics=metrics.add_tenant(name))
            kv = self._kv.in_keyspace(name)
            tenant = IdlingTenant(kv, settings, self._supervisor, self._slots, self._joins, place * VISIT_SECONDS)
            self._served[name] = one = _Served(numbers[name], tenant, asyncio.get_running_loop().create_future())
            self._tasks[task := spawn(self._serve(one))] = None
            task.add_done_callback(self._tasks.pop)

    async def _serve(self, one: _Served) -> None:
        tenant, drain_seconds = one.tenant, 0.0
        logs.TENANT.set(tenant.kv.keyspace)
        with step_clients.serving_tenant(tenant.kv, self._kv):
            work_for(tenant.kv)
            serving = spawn(tenant.serve())
            try:
                drain_seconds = await asyncio.shield(one.dismissed)
            finally:
                await tenant.close_after(serving, drain_seconds)
