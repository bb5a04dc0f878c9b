"""Tells a shard's leader that this node has lease renewals which it cannot read fast enough.

Invariant: a report only delays expiry (replica/lease_clock.py), so it may be lost.
"""

import asyncio
import contextlib

from kvstore.base.errors import KVError
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.router.router import ShardRouter

PAUSE_SECONDS = 0.5  # between reports about one shard
HOLD_MS = 3_000  # outlasts one lost report


class RenewalBacklog:
    def __init__(self, router: ShardRouter, peers: PeerClient) -> None:
        self._router = router
        self._peers = peers
        self._reports: dict[int, asyncio.Task[None]] = {}  # by shard
        self.handlers = [calls.renewal_backlog.handled_by(self._on_report)]

    def note(self, shard: int) -> None:
        """Call repeatedly for as long as the backlog lasts."""
        if not self._hold(shard) and shard not in self._reports:
            self._reports[shard] = task = asyncio.create_task(self._report(shard))
            task.add_done_callback(lambda _: self._reports.pop(shard))

    async def close(self) -> None:
        for task in self._reports.values():
            task.cancel()
        await asyncio.gather(*self._reports.values(), return_exceptions=True)

    def _hold(self, shard: int) -> bool:
        """Return whether this node leads the shard."""
        replica = self._router.replica(shard)
        if replica is None or replica.state is None or not replica.is_leader:
            return False
        replica.lease_clock.expect_renewals(HOLD_MS)
        return True

    async def _report(self, shard: int) -> None:
        if (route := self._router.route_of(shard)) is not None and route.address is not None:
            with contextlib.suppress(KVError):
                await self._peers.admin(route.address, calls.renewal_backlog(shard=shard))
        await asyncio.sleep(PAUSE_SECONDS)

    async def _on_report(self, *, shard: int) -> None:
        self._hold(shard)
