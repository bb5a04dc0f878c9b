"""Writes a data file again if it is deleted while the node has it open.

The node can still read and write such a file, but its content would be gone at the next start. It may be the last copy.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from kvstore.base.damage import JOURNAL_FILE, LOG_FILE, NO_SHARD, STATE_FILE, DiskHealth, Repair
from kvstore.base.errors import KVError
from kvstore.storage.defrag import CopyDamaged
from kvstore.storage.errors import FileDamaged
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.state.store import LmdbStateStore

logger = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
RETRY_SECONDS = 10.0
_DETAIL = "it was deleted while the node was running"


async def restore_deleted_files(health: DiskHealth, *, data: Path, log: LmdbLogStore, state: LmdbStateStore) -> None:
    """The node's background task. Ends with FileDamaged if a file cannot be restored, as when its folder is gone."""

    def restored(file: str) -> None:
        logger.error("%s was deleted while the node was running, and has been written again", file)
        health.add(file, NO_SHARD, _DETAIL, Repair.REWRITTEN)

    while True:
        await asyncio.sleep(CHECK_SECONDS)
        for file, store in ((STATE_FILE, state), (LOG_FILE, log)):
            if not (data / file).parent.exists():
                raise FileDamaged(f"{_DETAIL}, and so was its folder", file=file)
            if not (data / file).exists():
                try:
                    await store.defragment()
                except CopyDamaged as error:
                    raise FileDamaged(f"{_DETAIL}: {error}", file=file) from error
                except KVError as error:
                    logger.error("%s was deleted, and is lost if the node stops now: %s", file, error)
                    await asyncio.sleep(RETRY_SECONDS)
                else:
                    restored(file)
        for segment in await log.restore_journal():
            restored(f"{JOURNAL_FILE}-{segment}")
