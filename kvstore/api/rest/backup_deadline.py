"""The time limit of a backup stream. It depends on progress, so the same rate suits shards of any size."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from kvstore.base.limits import MIB, SNAPSHOT_SECONDS_MAX

PROGRESS_BYTES = 16 * MIB  # 28 kB/s: the parallel streams of one backup may share a slow link
TOO_SLOW = f"timed out: less than {PROGRESS_BYTES // MIB} MiB were sent in {SNAPSHOT_SECONDS_MAX} s"


@asynccontextmanager
async def progress_deadline() -> AsyncIterator[Callable[[int], None]]:
    """Yield a function that counts sent bytes. Raises TimeoutError if PROGRESS_BYTES take SNAPSHOT_SECONDS_MAX."""
    pending = 0

    def sent(size: int) -> None:
        nonlocal pending
        pending += size
        if pending >= PROGRESS_BYTES:
            pending = 0
            timeout.reschedule(asyncio.get_running_loop().time() + SNAPSHOT_SECONDS_MAX)

    async with asyncio.timeout(SNAPSHOT_SECONDS_MAX) as timeout:
        yield sent
