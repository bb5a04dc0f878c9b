"""What pruning, listing and the start of a restore cost in an archive of a million pieces.

Invariant: a figure counts only if the task deleted, listed or began to read what the archive's shape implies.
"""

import asyncio
import sys
import time

import msgspec

from benchmarks import clusters, synthetic_archive
from benchmarks.processes import output_of
from benchmarks.report import Table, number
from benchmarks.run import ROOT, Run
from benchmarks.synthetic_archive import Cost, Shape, write_checksums
from kvstore.backups.archive.chain_maintenance import REBASE_PIECES
from kvstore.backups.archive.cuts import PIECE
from kvstore.backups.archive.setup import Options

WIDTH = 50  # shards in all
TASKS = {
    "follower": "Follower's periodic prune",
    "archive prune": "`archive prune`",
    "archive list": "`archive list`",
    "restore": "Start of a restore",
}


async def measure(run: Run) -> list[Table]:
    width, cuts, tables = run.size(WIDTH, 3), run.size(20_000, 200), []
    for label, keyspaces, shards in (f"{width} shards", 1, width), (f"{width} keyspaces", width, 1):
        chain = min(Options().increments_max, REBASE_PIECES // shards, cuts // 5)
        shape = Shape(keyspaces, shards, cuts, chain, time.time_ns() // 1_000_000, str(run.new_folder() / "checksums"))
        await asyncio.to_thread(write_checksums, shape)
        table = Table([label, "CPU, s", "Peak memory, MiB", "Requests", "Listed names"])
        for task, title in TASKS.items():
            cost = await cost_of(task, shape)
            table.add(title, *map(number, (cost.cpu_seconds, cost.peak_mib, cost.requests, cost.names)))
        tables.append(table)
    return tables


async def cost_of(task: str, shape: Shape) -> Cost:
    """In a new process. Raises RuntimeError if the result is wrong."""
    command = sys.executable, synthetic_archive.__file__, msgspec.json.encode(shape).decode(), task
    cost = msgspec.json.decode(await output_of(*command, variables=clusters.importing(ROOT)), type=Cost)
    # The oldest chain has a manifest and pieces for each cut and for its base, and a marker.
    expired = shape.keyspaces * ((shape.chain + 1) * (shape.shards + 1) + 1)
    is_right = cost.deleted == (expired if task == "archive prune" else 0)
    if task == "archive list":
        listed = [[one["cuts"] for one in entry["ranges"]] for entry in msgspec.json.decode(cost.output)["keyspaces"]]
        is_right &= listed == [[shape.cuts]] * shape.keyspaces
    elif task == "restore":
        is_right &= (piece := PIECE.fullmatch(cost.output)) is not None and int(piece["number"]) >= shape.bases[-1]
    if not is_right:
        raise RuntimeError(f"{task} deleted {cost.deleted:,} files, and printed {cost.output[:500]!r}")
    return cost
