"""Eager start: a worker creates a run as its owner, and passes the result to callers in its own process.

This saves the claim, and the reads and the watch of `result`. Whatever the worker cannot do takes the ordinary path.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.client import Client
from kvstore.recipes.bridge import C
from kvstore.runs.records import Run
from kvstore.workflows.client import Ending, Workflows
from kvstore.workflows.worker_membership import Membership


class EagerWorkflows(Workflows[C]):
    def __init__(self, kv: C, membership: Callable[[], Membership | None]) -> None:
        super().__init__(kv)
        self._membership = membership

    async def _create(self, kv: Client, run: Run, arguments: bytes) -> None:
        membership = self._local()
        created = membership.start(run, arguments) if membership else None
        await (super()._create(kv, run, arguments) if created is None else created)

    def _local_ending(self, run_id: str) -> asyncio.Future[Ending | None] | None:
        membership = self._local()
        return membership.ending(run_id) if membership else None

    def _local(self) -> Membership | None:
        """None on another loop, such as that of workflow code, so that the client refuses the call."""
        membership = self._membership()
        return membership if membership and membership.loop is asyncio.get_running_loop() else None
