"""Notices data files that are deleted or replaced while the node has them open, and a truncated journal.

The node can still read and write such a file, but the next start would not find those writes. They may be the last
copy, so the node writes the file again. It stops if a whole folder is affected, because it no longer holds the lock on
what is there.

It also releases the readers that other processes have left behind. LMDB would never again reuse a page that
such a reader could see.
"""

import asyncio
import logging

from kvstore.base.damage import JOURNAL_FILE, LOG_FILE, NO_SHARD, STATE_FILE, DiskHealth, Repair
from kvstore.base.errors import KVError
from kvstore.storage.defrag import CopyDamaged
from kvstore.storage.directory import DataDirectory
from kvstore.storage.errors import FileDamaged
from kvstore.storage.held_path import HeldPath
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.state.store import LmdbStateStore

logger = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
RETRY_SECONDS = 10.0
_LOST = "was deleted or replaced while the node was running"


class FileWatch:
    def __init__(self, directory: DataDirectory, log: LmdbLogStore, state: LmdbStateStore) -> None:
        self._directory = directory
        self._log = log
        self._stores: dict[str, LmdbLogStore | LmdbStateStore] = {STATE_FILE: state, LOG_FILE: log}
        self._folders = {file: HeldPath(store.file.path.parent) for file, store in self._stores.items()}

    async def run(self, health: DiskHealth) -> None:
        """The node's background task. Ends with FileDamaged if a file cannot be written again."""

        def restored(file: str, what: str = _LOST) -> None:
            logger.error("%s %s, and has been written again", file, what)
            health.add(file, NO_SHARD, f"it {what}", Repair.REWRITTEN)

        while True:
            await asyncio.sleep(CHECK_SECONDS)
            self._check_folders()
            for segment in await self._log.restore_journal():
                restored(f"{JOURNAL_FILE}-{segment}")
            for segment in await self._log.journaled.mend_journal():
                restored(f"{JOURNAL_FILE}-{segment}", "was truncated while the node was running")
            for file, store in self._stores.items():
                if released := store.release_dead_readers():
                    logger.warning("%s: released %d readers of processes that have ended", file, released)
                if not store.file.is_lost():
                    continue
                self._check_folders()
                try:
                    await store.defragment()
                except CopyDamaged as error:
                    raise FileDamaged(f"it {_LOST}: {error}", file=file) from error
                except KVError as error:
                    logger.error("%s %s, and is lost if the node stops now: %s", file, _LOST, error)
                    await asyncio.sleep(RETRY_SECONDS)
                else:
                    restored(file)

    def _check_folders(self) -> None:
        if lost := self.mark_lost_folders():
            raise FileDamaged(f"its folder {_LOST}", file=lost[0])

    def mark_lost_folders(self) -> list[str]:
        """Return the files in them. The node also calls this as it stops, which the scrub may have caused first."""
        lost = [file for file, folder in self._folders.items() if folder.is_lost()]
        for file in lost:
            self._directory.mark_stale(self._folders[file].path)
        return lost
