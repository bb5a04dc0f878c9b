"""Measure commits, snapshots, leases, and locks beside etcd. Prints a Markdown table.

python -m benchmarks.transactions                       about 80 seconds
python -m benchmarks.transactions --parts commit,lock   selected parts
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from benchmarks.operations import UNTOUCHED
from benchmarks.parts import Report, main
from benchmarks.transactions import commits, leases, locks, snapshots
from benchmarks.transactions.run import SIZES, Run, Sizes
from kvstore.testing.process_cluster import ProcessCluster

# Parts run in this order, so that the many shards of `snapshot` do not slow the others.
PARTS = {
    "commit": commits.latency,
    "lock": locks.handovers,
    "hot": commits.hot_accounts,
    "leases": leases.failover,
    "snapshot": snapshots.pause,
}
ROUND_SECONDS_MAX = 120.0


async def measure(parts: set[str], sizes: Sizes, folder: Path, report: Report) -> None:
    async with ProcessCluster(folder) as cluster:
        await cluster.ask("n1", "PATCH", "/v1/settings", UNTOUCHED)
        for name, part in PARTS.items():
            if name in parts:
                async with asyncio.timeout(ROUND_SECONDS_MAX * sizes.rounds):
                    await part(Run(cluster, name, sizes, folder, report))


if __name__ == "__main__":
    main(__doc__, PARTS, SIZES, measure)
