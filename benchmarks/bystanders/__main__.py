"""Measure what one caller's heavy work costs the others, on three nodes. Prints a Markdown table.

python -m benchmarks.bystanders                     about 7 minutes; compares with the etcd on PATH
python -m benchmarks.bystanders --parts lists,bulk  selected parts

lists      a lone caller's gets beside large etcd lists
bulk       the same beside native scans, batches, an import and a backup
flood      ten times capacity in puts, batches and cross-shard transactions, beside lease holders
transact   few and many callers of `transact`
leases     many renewed etcd leases, while the nodes share one core with a busy loop
plain      puts and gets relative to 0.3.0, which is taken from the git history
"""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

from benchmarks.bystanders import flood, latency, leases, plain
from benchmarks.bystanders.run import SIZES, Run, Sizes
from benchmarks.parts import Report, main

PARTS = {
    "lists": latency.beside_lists,
    "bulk": latency.beside_bulk_work,
    "flood": flood.mixed_writes,
    "transact": flood.many_callers,
    "leases": leases.starved,
    "plain": plain.against_release,
}
ROUND_SECONDS_MAX = 300.0


async def measure(parts: set[str], sizes: Sizes, folder: Path, report: Report) -> None:
    """Each part has clusters of its own, so that it inherits no background work."""
    for name, part in PARTS.items():
        if name in parts:
            (folder / name).mkdir()
            async with asyncio.timeout(ROUND_SECONDS_MAX * sizes.rounds):
                await part(Run(sizes, folder / name, report))
            shutil.rmtree(folder / name)


if __name__ == "__main__":
    main(__doc__, PARTS, SIZES, measure)
