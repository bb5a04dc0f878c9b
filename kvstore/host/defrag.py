"""Returns a node's unused disk space to the file system, on request and whenever the disk is full.

A run flushes recent deletes, shortens the Raft logs, and rewrites both LMDB files (storage/defrag).

Invariant: there is one run at a time, and a caller that disconnects does not interrupt it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from kvstore.base.errors import DiskFull, KVError, Unavailable
from kvstore.base.limits import MIB
from kvstore.host.driver import HostDriver
from kvstore.storage.defrag import CopyDamaged, require_space
from kvstore.storage.disk_watch import DiskWatch
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.state.store import LmdbStateStore
from kvstore.transport.quiet_log import QuietLog

logger = logging.getLogger(__name__)

CHECK_SECONDS = 5.0
RETRY_SECONDS = 300.0  # after an automatic run whose copy failed
FLUSH_SECONDS_MAX = 10.0
HAND_OVER_BYTES = 256 * MIB  # copying this much may delay flushes until a leader has to refuse writes


class Defragmenter:
    def __init__(self, host: HostDriver, *, log: LmdbLogStore, state: LmdbStateStore, watch: DiskWatch) -> None:
        self._host = host
        self._stores: tuple[LmdbLogStore | LmdbStateStore, ...] = (log, state)
        self._watch = watch
        self._quiet = QuietLog(logger)
        self._requested = asyncio.Event()
        self._next_result: asyncio.Future[dict[str, Any] | KVError] = asyncio.Future()
        self._retry_at = 0.0

    async def defragment(self) -> dict[str, Any]:
        """Wait for the next run, which concurrent callers share. Raises DiskFull, Unavailable."""
        self._requested.set()
        result = await asyncio.shield(self._next_result)
        if isinstance(result, KVError):
            raise result
        return result

    async def run(self) -> None:
        """The node's background task."""
        result = self._next_result
        try:
            while True:
                try:
                    async with asyncio.timeout(CHECK_SECONDS):
                        await self._requested.wait()
                except TimeoutError:
                    await self._relieve_full_disk()
                    continue
                self._requested.clear()
                result, self._next_result = self._next_result, asyncio.Future()
                try:
                    result.set_result(await self._on_request())
                except KVError as error:
                    result.set_result(error)
        finally:
            for pending in (result, self._next_result):
                if not pending.done():
                    pending.set_result(Unavailable("the node is stopping"))

    async def _relieve_full_disk(self) -> None:
        clock = self._host.environment.clock
        if not self._watch.full or clock.perf() < self._retry_at:
            return
        try:
            await self._rewrite(only_if_wasteful=True)
        except KVError as error:
            self._quiet.warn("defrag", f"automatic defragmentation failed: {error}", now=clock.perf())
            if not isinstance(error, DiskFull):
                self._retry_at = clock.perf() + RETRY_SECONDS

    async def _on_request(self) -> dict[str, Any]:
        environment = self._host.environment
        began = environment.clock.perf()
        await self._flush()
        if sum(map(_live_bytes, self._stores)) > HAND_OVER_BYTES:
            await self._host.hand_over()
        released = await self._rewrite(only_if_wasteful=False)
        return {
            "node": environment.config.name,
            "released_bytes": released,
            "file_bytes": sum(store.sizes()["file_bytes"] for store in self._stores),
            "seconds": round(environment.clock.perf() - began, 3),
        }

    async def _flush(self) -> None:
        """Deleted keys free their pages only when flushed. A busy node may always be flushing, hence the deadline."""
        environment = self._host.environment
        environment.flush_wanted = True
        deadline = environment.clock.perf() + FLUSH_SECONDS_MAX
        while environment.flush_wanted or self._host.flusher.in_flight:
            if environment.clock.perf() > deadline:
                return
            await asyncio.sleep(environment.config.tick_ms / 1_000)

    async def _rewrite(self, *, only_if_wasteful: bool) -> int:
        require_space(self._host.environment.config.data, 0)  # shortening the logs writes, too
        self._host.flusher.trim_logs()
        released = 0
        errors = []
        for store in sorted(self._stores, key=_live_bytes):  # the smaller copy may make room for the larger one
            try:
                released += await store.defragment(only_if_wasteful=only_if_wasteful)
            except KVError as error:
                errors.append(error)
                if isinstance(error, CopyDamaged):
                    self._host.repairs.on_damage()
        if released:
            logger.info("defragmentation returned %d bytes to the file system", released)
            self._watch.on_space_released()
        if errors:
            raise errors[0]
        return released


def _live_bytes(store: LmdbLogStore | LmdbStateStore) -> int:
    sizes = store.sizes()
    return sizes["used_bytes"] - sizes["reclaimable_bytes"]
