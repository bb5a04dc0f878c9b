"""Keeps the snapshots of backups and archives from expiring.

Invariant: a keyspace whose renewal is slow or fails delays that of no other.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Protocol

from kvstore.base.errors import Compacted, KVError
from kvstore.base.tasks import Tasks
from kvstore.operations.snapshots import SNAPSHOT_TTL_MS_MAX

logger = logging.getLogger(__name__)

CHECK_SECONDS = 5.0
RENEWALS_PER_TTL = 4  # each wakes hibernating shards, but a restart has only what is left of the TTL


class SnapshotSource(Protocol):
    """Methods raise KVError."""

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        """Returns the snapshot's token."""

    async def renew(self, keyspace: str, snapshot: str, ttl_ms: int) -> None:
        """A TTL of 0 releases the snapshot."""


class Pins:
    """The snapshots that one process holds of one keyspace, by their tokens. `on_lost` gets one that has expired."""

    def __init__(self, cluster: SnapshotSource, keyspace: str, on_lost: Callable[[str], None] = lambda _: None) -> None:
        self._cluster = cluster
        self._keyspace = keyspace
        self._on_lost = on_lost
        self._now = asyncio.get_running_loop().time
        self._due: dict[str, float] = {}

    async def take(self, ttl_ms: int) -> str:
        """Raises KVError."""
        begun = self._now()
        snapshot = await self._cluster.take(self._keyspace, ttl_ms)
        self._due[snapshot] = begun + ttl_ms / 1_000 / RENEWALS_PER_TTL
        return snapshot

    async def hold(self, snapshot: str) -> None:
        """Renew it now, and from now on. Another process may have taken it."""
        self._due[snapshot] = 0.0
        await self.renew(snapshot)

    async def renew(self, snapshot: str) -> None:
        """A failure shows at the next read."""
        begun = self._now()
        try:
            await self._cluster.renew(self._keyspace, snapshot, SNAPSHOT_TTL_MS_MAX)
        except Compacted:
            self._due.pop(snapshot, None)
            self._on_lost(snapshot)
        except KVError as error:
            logger.debug("%s: a pin was not renewed: %s", self._keyspace, error.message)
        else:
            if snapshot in self._due:
                self._due[snapshot] = begun + SNAPSHOT_TTL_MS_MAX / 1_000 / RENEWALS_PER_TTL

    async def release(self, snapshot: str) -> None:
        self._due.pop(snapshot, None)
        if snapshot:
            with suppress(KVError):  # it expires
                await self._cluster.renew(self._keyspace, snapshot, 0)

    def abandon(self) -> None:
        """Renew none any more, but leave them to another process."""
        self._due = {}

    def due(self) -> list[str]:
        return [snapshot for snapshot, due in self._due.items() if due <= self._now()]


async def keep_renewing(held: Callable[[], Iterable[Pins]]) -> None:
    """Until cancelled."""
    tasks = Tasks()
    running: dict[str, asyncio.Task[None]] = {}  # by token
    try:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            for snapshot in [snapshot for snapshot, task in running.items() if task.done()]:
                running.pop(snapshot).result()
            for pins in held():
                for snapshot in pins.due():
                    if snapshot not in running:
                        running[snapshot] = tasks.spawn(pins.renew(snapshot), awaited=True)
    finally:
        await tasks.close()
