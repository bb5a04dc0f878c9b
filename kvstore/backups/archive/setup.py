"""What a process needs in order to write to an archive, and how it treats failures that may pass.

Invariant: time, randomness and blocking calls come from the Setup and the event loop.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.archive.audit import OnRead
from kvstore.backups.archive.catalog import NotRestorable
from kvstore.backups.archive.cluster import Cluster
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.fetch import Advance, Blocking
from kvstore.backups.backup.store import Store, StoreError
from kvstore.base.clock import Clock
from kvstore.base.errors import KVError
from kvstore.base.limits import MIB
from kvstore.system.retries import retry

logger = logging.getLogger("kvstore.archive")

BLOCKING_CALLS_MAX = 32
RETRY_SECONDS = 1.0
REPEAT_WARNING_SECONDS = 300.0
PATIENCE_SECONDS = 60.0  # of `persist`
TEMPORARY = (KVError, StoreError, BackupDamaged, KeyMismatch, NotRestorable, ScratchFailed, OSError)


@dataclass(frozen=True, slots=True)
class Options:
    interval: float = 30.0  # seconds, like the other durations
    retain: float | None = None  # None keeps the archive's
    only: tuple[str, ...] = ()
    adopt: bool = False  # start a separate history if the archive is another cluster's
    pairs: bool = False  # pair the site without waiting for a standby's greeting
    prunes: bool = True
    roles: tuple[str, ...] = ("active",)  # of the cluster, in which cuts are stored
    bytes_per_second: float = 14.0 * MIB
    increments_max: int = 3_000  # a longer chain is merged into a base
    prune_seconds: float = 600.0


def _no_progress() -> AbstractContextManager[Advance]:
    return nullcontext(lambda _keys, _size: None)


@dataclass(frozen=True, slots=True)
class Setup:
    """`on_read` is called in a blocking call that checks contents, and may pause it."""

    cluster: Cluster
    location: Store
    options: Options
    clock: Clock
    rng: random.Random
    run_blocking: Blocking
    progress: Callable[[], AbstractContextManager[Advance]] = _no_progress
    on_read: OnRead = lambda _size: None
    _calls: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(BLOCKING_CALLS_MAX))
    _warned: dict[str, float] = field(default_factory=dict)  # when each failing activity was last logged

    async def blocking[T](self, call: Callable[[], T], /) -> T:
        async with self._calls:
            return await self.run_blocking(call)

    async def attempt(self, activity: str, work: Callable[[], Awaitable[object]]) -> bool:
        """Whether it has succeeded. A failure that may pass is logged."""
        try:
            await work()
        except TEMPORARY as error:
            self.warn(activity, error)
            return False
        if self._warned.pop(activity, None) is not None:
            logger.info("%s: working again", activity)
        return True

    async def persist[T](self, activity: str, work: Callable[[], Awaitable[T]]) -> T:
        """Repeat it for a while, and then raise its error."""

        def pause(error: Exception, _: int) -> float:
            self.warn(activity, error)
            return RETRY_SECONDS

        return await retry(work, TEMPORARY, pause=pause, seconds=PATIENCE_SECONDS)

    def warn(self, activity: str, error: Exception) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._warned.get(activity, -REPEAT_WARNING_SECONDS) >= REPEAT_WARNING_SECONDS:
            self._warned[activity] = now
            logger.warning("%s: failed, and will be retried: %s", activity, error)
