"""One process that writes the batches of a bulk load to one LMDB: what the storage below this store has to give.

No server, no client, no replicas, one transaction for each batch, synced before the next one begins.
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path
from typing import Self

import lmdb

from benchmarks.compare.daemon import usage_of
from benchmarks.compare.loads import BULK_SECONDS_MAX, bulk_outcome
from benchmarks.compare.own import BULK_CHUNK
from benchmarks.compare.store import Outcome
from benchmarks.compare.workloads import Spec, batches
from kvstore.cli.benchmark.load import Tally
from kvstore.cli.benchmark.workloads import Kind

MAP_BYTES = 16 << 30  # address space, not memory


class OneLmdb:
    """See Store. It can be loaded in bulk, and nothing else."""

    name = "lmdb"
    version = ".".join(map(str, lmdb.version()))
    workloads: frozenset[str] = frozenset()
    fails_over = False

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    async def __aenter__(self) -> Self:
        self._environment = lmdb.open(str(self._folder), map_size=MAP_BYTES)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._environment.close()

    def pids(self) -> list[int]:
        """It has no server: whoever writes is this process."""
        return []

    async def load(self, spec: Spec) -> Outcome:
        raise AssertionError("LMDB supports only the bulk load")

    async def bulk(self, *, total: int, existing: int) -> Outcome:
        """A batch a time, in a thread, so that the run can be ended meanwhile."""
        me = [os.getpid()]
        tally, before = Tally(begun=time.perf_counter()), usage_of(me)
        async with asyncio.timeout(BULK_SECONDS_MAX):
            for batch in batches(total, BULK_CHUNK):
                begun = time.perf_counter_ns()
                await asyncio.to_thread(self._commit, batch)
                tally.latencies[Kind.UPDATE].record(time.perf_counter_ns() - begun)
        tally.ended = time.perf_counter()
        return bulk_outcome(total, tally, usage_of(me).since(before), 0.0, "transactions of 1,000")

    def _commit(self, batch: list[tuple[bytes, bytes]]) -> None:
        with self._environment.begin(write=True) as transaction, transaction.cursor() as cursor:
            consumed, _ = cursor.putmulti(batch)
            assert consumed == len(batch), f"{consumed} of {len(batch)} keys were taken"

    async def web(self, spec: Spec) -> Outcome | None:
        return None

    async def failover(self) -> float:
        raise AssertionError("LMDB has no failover")
