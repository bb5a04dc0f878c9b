"""How kvstore drops data: mass expiry, and disk use under continuous overwrites."""

from __future__ import annotations

import contextlib
import itertools
import random
import statistics
import time
from pathlib import Path

from benchmarks.compare.workloads import values
from benchmarks.watch.delivery import Figures
from benchmarks.watch.sizes import Sizes
from benchmarks.watch.stores import TIMEOUT_SECONDS, KvStore
from kvstore.base.limits import MIB
from kvstore.testing.process_cluster import ProcessCluster

EXPIRY_PREFIX = b"ttl:"
EXPIRY_BATCH = 1_000
DISK_KEYS, DISK_VALUE_BYTES, DISK_BATCH = 1_000, 4_096, 250
DISK_INTERVALS = 5


async def expiry(store: KvStore, sizes: Sizes) -> Figures:
    keys = [EXPIRY_PREFIX + b"%012d" % number for number in range(sizes.expiring_keys)]
    remaining, value, delays = set(keys), values()[0], []
    before = await _terms(store.cluster)
    async with await store.client() as client:
        deadline = time.monotonic() + sizes.expiry_seconds

        def time_left() -> float:
            if (seconds := deadline - time.monotonic()) <= 0:
                raise RuntimeError(f"writing the keys took more than their TTL of {sizes.expiry_seconds} s")
            return seconds

        for first in range(0, len(keys), EXPIRY_BATCH):
            await client.put_many(dict.fromkeys(keys[first : first + EXPIRY_BATCH], value), ttl=time_left())
        async with client.watch(prefix=EXPIRY_PREFIX) as events:
            timeout = time_left() + TIMEOUT_SECONDS
            while remaining:
                event = await events.next(timeout)
                if event is None or event.type != "delete" or event.key not in remaining:
                    raise RuntimeError(f"expected {len(remaining):,} more deletions, received {event}")
                remaining.remove(event.key)
                delays.append(time.monotonic() - deadline)
    after = await _terms(store.cluster)
    label = f"{len(keys):,} keys expire"
    return {
        f"{label}: elections": sum(after[shard] - term for shard, term in before.items()),
        f"{label}: keys deleted early": sum(delay < 0 for delay in delays),
        f"{label}: median lateness, s": statistics.median(delays),
        f"{label}: maximum lateness, s": max(delays),
    }


async def disk(store: KvStore, sizes: Sizes) -> Figures:
    rng = random.Random(1)
    keys = itertools.cycle(b"disk:%011d" % number for number in range(DISK_KEYS))
    figures: Figures = {}
    written = 0
    async with await store.client() as client:
        for _ in range(DISK_INTERVALS):
            peak, end = 0, time.monotonic() + sizes.disk_seconds / DISK_INTERVALS
            while time.monotonic() < end:
                await client.put_many({next(keys): rng.randbytes(DISK_VALUE_BYTES) for _ in range(DISK_BATCH)})
                written += DISK_BATCH * DISK_VALUE_BYTES
                peak = max(peak, *(_allocated(node.data) for node in store.cluster.nodes.values()))
            figures[f"Disk per node after {written / MIB:,.0f} MiB of overwrites, MiB"] = peak / MIB
    return figures


async def _terms(cluster: ProcessCluster) -> dict[int, int]:
    """The highest term of each Raft group. Every election raises it, even one that fails."""
    terms: dict[int, int] = {}
    for name in cluster.nodes:
        for row in (await cluster.ask(name, "GET", "/v1/status"))["shards"]:
            terms[row["id"]] = max(row["term"], terms.get(row["id"], 0))
    return terms


def _allocated(folder: Path) -> int:
    """Bytes on disk, as `du` counts them."""
    total = 0
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # deleted since it was listed
            total += path.stat().st_blocks * 512
    return total
