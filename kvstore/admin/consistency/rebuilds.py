"""Has a shard's leader read its own copy before a damaged replica drops its data for that copy (host/repair).

Invariant: a node waits for one such check at a time, and a leader runs one at a time.
"""

from __future__ import annotations

import asyncio
import logging

from kvstore.admin import calls
from kvstore.admin.consistency.check import Send
from kvstore.base.errors import KVError
from kvstore.base.versions import Feature
from kvstore.host.driver import HostDriver
from kvstore.replica.replica import Replica

logger = logging.getLogger(__name__)

RETRY_SECONDS_MIN = 0.25
RETRY_SECONDS_MAX = 10.0


class RebuildChecks:
    def __init__(self, host: HostDriver, at_leader: Send[int]) -> None:
        self._host = host
        self._at_leader = at_leader
        self._waiting: dict[int, Replica] = {}
        self._asked = asyncio.Event()
        self._verifying = asyncio.Lock()
        self.handlers = [calls.verify_copy.handled_by(self._verify_here)]
        host.repairs.ask_leader = self._ask

    def _ask(self, replica: Replica) -> None:
        if self._host.environment.cluster_version.allows(Feature.INVENTORY):
            self._waiting[replica.group] = replica
            self._asked.set()
        else:  # the leader may not know the call
            self._host.repairs.on_leader_intact(replica)

    async def run(self) -> None:
        pause = RETRY_SECONDS_MIN
        while True:
            await self._asked.wait()
            intact = [await self._check(replica) for replica in tuple(self._waiting.values())]
            if all(intact):
                pause = RETRY_SECONDS_MIN
            else:
                await asyncio.sleep(pause)
                pause = min(2 * pause, RETRY_SECONDS_MAX)
            self._waiting.clear()  # those that still wait ask again
            self._asked.clear()

    async def _check(self, replica: Replica) -> bool:
        try:
            reply = await self._at_leader(replica.group, calls.verify_copy(shard=replica.group))
        except KVError as error:
            logger.info("group %d: the leader has not verified its copy: %s", replica.group, error.message)
            return False
        if not reply.intact or reply.node == self._host.environment.node:
            return False
        self._host.repairs.on_leader_intact(replica)
        return True

    async def _verify_here(self, *, shard: int) -> calls.Verified:
        async with self._verifying:
            intact = await self._host.snapshots.verify(self._host.led(shard))
        return calls.Verified(self._host.environment.node, intact)
