"""How long nine nodes take to replace a lost node's replicas, beside a release that spreads them widely.

Snapshots are limited to a low rate, so that each sender's bandwidth decides the time, and not the shared cores.
"""

import os
import time
from pathlib import Path
from typing import NamedTuple

from benchmarks import clusters
from benchmarks.report import Table
from benchmarks.run import Run
from benchmarks.subjects.integrity import RELEASE, RELEASE_COMMIT
from kvstore import __version__
from kvstore.base.limits import KIB, MIB

NODES = 9
VALUE_BYTES = 2 * KIB
SHARD_KEYS = 2_048
RATE = 2 * MIB
SHARDS_PER_NODE = 4


async def measure(run: Run) -> list[Table]:
    table = Table(["Version", "Replica sets", "Replicas lost", "Nodes with their copies", "Repair, s", "Ratio"])
    sides: dict[str, Path | None] = {__version__: None}
    if run.scale != "smoke":
        sides = {RELEASE: await clusters.checkout(run, RELEASE_COMMIT)} | sides
    repairs = {name: await _repair(run, checkout) for name, checkout in sides.items()}
    first = next(iter(repairs.values()))
    for name, repair in repairs.items():
        table.add(name, *repair, repair.seconds / first.seconds)
    return [table]


class Repair(NamedTuple):
    sets: int
    replicas: int
    peers: int
    seconds: float  # from the first copy that begins until the last replica has been replaced


async def _repair(run: Run, checkout: Path | None) -> Repair:
    nodes = 4 if run.scale == "smoke" else NODES
    victim, shards = f"n{nodes}", nodes * run.size(SHARDS_PER_NODE, 1)
    keys = shards * run.size(SHARD_KEYS, 4)
    async with clusters.kvstore(run, nodes, checkout=checkout) as cluster:
        await clusters.spread(cluster, shards, keys)
        await clusters.finish_balancing(run, cluster)
        await clusters.fill(cluster, keys, lambda _: os.urandom(VALUE_BYTES))
        sets = await clusters.replica_sets(cluster)
        await clusters.configure(cluster, snapshot_bytes_per_second=RATE, dead_after_seconds=1)
        await cluster.kill(victim)

        async def has_begun() -> bool:
            operators = await cluster.get("n1", "/v1/operators") or ()
            return any(one["kind"] == "repair" and victim in one["reason"] for one in operators)

        async def has_ended() -> bool:
            rows = await clusters.shards(cluster)
            return bool(rows) and all(one["node"] != victim for row in rows for one in row["replicas"])

        await clusters.wait_for(has_begun)
        began = time.monotonic()
        await clusters.wait_for(has_ended)
        seconds = time.monotonic() - began
    lost = [one for one in sets if victim in one]
    return Repair(len(sets), sum(sets[one] for one in lost), len(frozenset().union(*lost) - {victim}), seconds)
