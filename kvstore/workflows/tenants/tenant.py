"""One keyspace of a worker. After losing its lease there, the worker abandons its runs and joins under a new id."""

import asyncio
from collections.abc import Mapping

from kvstore.client import Client
from kvstore.recipes.retrier import Retrier
from kvstore.recipes.tasks import spawn, stop
from kvstore.runs import queries
from kvstore.workflows import origins
from kvstore.workflows.dispatching.membership import Membership
from kvstore.workflows.dispatching.queues import Work
from kvstore.workflows.dispatching.settings import Settings
from kvstore.workflows.errors import WorkflowError
from kvstore.workflows.supervision.slots import Slots
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.worker_tasks import log, now_ms


async def refuse_namesakes(kv: Client, settings: Settings) -> None:
    """Workers of both classes would claim the runs of each, and pause half of them."""
    ours = settings.origins
    for peer in (await queries.workers(kv)).values() if ours else ():
        for name, theirs in peer.origins.items():
            if breach := origins.unrelated_classes(name, ours.get(name, ()), theirs):
                raise WorkflowError(f"another worker serves a workflow of the same name. {breach}")


class Tenant:
    def __init__(self, kv: Client, settings: Settings, supervisor: Supervisor, slots: Mapping[Work, Slots]) -> None:
        self.kv = kv
        self.membership: Membership | None = None
        self._settings = settings
        self._supervisor = supervisor
        self._slots = slots
        self._retrier = Retrier(kv, log, settings.metrics.errors.inc)

    async def close_after(self, joining: asyncio.Task[None], drain_seconds: float) -> None:
        """End the task that joins, and leave.

        Invariant: a cancellation at any point skips the rest of the drain, and still releases the runs.
        """
        membership, self.membership = self.membership, None
        try:
            await stop(joining)
            if membership is not None:
                await membership.drain(drain_seconds)
        finally:
            if membership is not None:
                await membership.leave(release=True)

    async def _join(self, since: int) -> Membership:
        membership = Membership(self.kv, self._settings, self._supervisor, self._slots, self._retrier, since)
        await membership.join()
        self.membership = membership
        return membership

    async def _abandon(self, membership: Membership) -> None:
        log.warning("worker %s lost its lease: abandoning its runs and joining again", membership.id)
        self._settings.metrics.leases_lost.inc()
        self.membership = None
        await membership.leave(release=False)


class OnlyTenant(Tenant):
    """The keyspace of a worker that serves no other, and therefore never leaves it."""

    _rejoining: asyncio.Task[None]

    async def open(self) -> None:
        await self._register()
        self._rejoining = spawn(self._stay_joined())

    async def close(self, drain_seconds: float) -> None:
        await self.close_after(self._rejoining, drain_seconds)

    async def _register(self) -> None:
        membership = await self._join(now_ms(self.kv))
        self._settings.metrics.slots.set(self._settings.concurrency)
        log.info("worker %s is ready and serves %s", membership.id, ", ".join(self._settings.catalog))

    async def _stay_joined(self) -> None:
        while membership := self.membership:
            await membership.wait_lost()
            self._settings.metrics.slots.set(0)
            self._settings.metrics.show_census(None)
            await self._abandon(membership)
            await self._retrier.until_done("register the worker", self._register)
