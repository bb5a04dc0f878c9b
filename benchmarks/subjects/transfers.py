"""The waits that an operator feels: imports, a restore and range deletes, beside the previous release.

Invariant: each release runs its own nodes and its own kvctl, on the same files.
Invariant: a step counts only if it leaves the right number of keys.
"""

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks import clusters, etcd, releases
from benchmarks.grpc_client import connect
from benchmarks.load import cpu_seconds, key_of
from benchmarks.processes import SecondProcess, kvctl
from benchmarks.report import Table
from benchmarks.run import ROOT, Run
from benchmarks.subjects import snapshots
from kvstore import __version__
from kvstore.server.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster

SIZES = {100: 400_000, 1_000: 100_000}  # keys, by the bytes of a value


class Wait(NamedTuple):
    seconds: float
    cpu: float  # µs per key, of all servers, until they have flushed


@dataclass(frozen=True)
class Files:
    keys: int
    lines: Path
    backup: Path
    snapshot: Path


async def measure(run: Run) -> list[Table]:
    if not etcd.is_current(run.etcd_version):
        print("transfers: not measured, because it needs etcd 3.5 with etcdctl", file=sys.stderr)
        return []
    previous = await clusters.checkout(run, releases.COMMITS[releases.PREVIOUS])
    tables = []
    for value_bytes, keys in SIZES.items():
        files = await write_files(run, previous, run.size(keys, 300), value_bytes)
        sides = {str(checkout): partial(sample, run, checkout, files) for checkout in (ROOT, previous)}
        ours, theirs = (await run.alternate(sides)).values()
        title = f"{files.keys:,} values of {value_bytes:,} bytes: {__version__} / {releases.PREVIOUS}"
        table = Table([title, "Duration, s", "Ratio", "Server CPU per key, µs"])
        for step in ours[0]:
            table.add_pairs(step, [one[step] for one in ours], [one[step] for one in theirs], "seconds", "cpu")
        tables.append(table)
    return tables


async def write_files(run: Run, checkout: Path, keys: int, value_bytes: int) -> Files:
    """The older release writes the backup, and etcd the snapshot."""
    folder, rng = run.new_folder(), random.Random(0)
    files = Files(keys, folder / "keys.ndjson", folder / "backup", folder / "etcd.db")
    with files.lines.open("w") as lines:
        for number in range(keys):
            print(
                json.dumps({"key": key_of(number).decode(), "value": rng.randbytes(value_bytes // 2).hex()}), file=lines
            )
    async with clusters.kvstore(run, checkout=checkout) as cluster:
        for command in ("import", files.lines), ("backup", files.backup):
            await kvctl(cluster.endpoints, *command, variables=clusters.importing(checkout))
    async with etcd.Etcd(run.new_folder(), members=1) as server:
        with SecondProcess() as second:
            await second.call(snapshots.fill, server.addresses[0], keys, value_bytes)
        await snapshots.save(server.addresses[0], files.snapshot)
    return files


async def sample(run: Run, checkout: Path, files: Files) -> dict[str, Wait]:
    waits: dict[str, Wait] = {}

    @asynccontextmanager
    async def timed(step: str, keyspace: str, *, leaves: int) -> AsyncIterator[None]:
        await asyncio.to_thread(os.sync)
        cpu, began = cpu_seconds(clusters.pids(cluster)), time.perf_counter()
        yield
        seconds = time.perf_counter() - began
        await clusters.flush(cluster)
        waits[step] = Wait(seconds, (cpu_seconds(clusters.pids(cluster)) - cpu) / files.keys * 1e6)
        async with cluster.client(keyspace=keyspace, timeout=clusters.TIMEOUT_SECONDS) as kv:
            if (count := await kv.count()) != leaves:
                raise RuntimeError(f"{step} left {count:,} keys instead of {leaves:,}")

    async with clusters.kvstore(run, checkout=checkout, etcd=["etcd"]) as cluster:
        await etcd.leader_of([cluster.etcd_address(name) for name in cluster.nodes])  # waits for the keyspace
        await clusters.place_leaders(cluster, ["n1"])
        command: Callable[..., Awaitable[str]] = partial(
            kvctl, cluster.endpoints, variables=clusters.importing(checkout)
        )
        async with timed("`kvctl import`", "default", leaves=files.keys):
            await command("import", files.lines)
        async with timed("`kvctl delete-range`", "default", leaves=0):
            await command("delete-range", "--all", "--yes")
        async with timed("`kvctl restore`", "copy", leaves=files.keys):
            await command("restore", files.backup, "--only=default", "--as=copy")
        async with timed("Import of an etcd snapshot", "etcd", leaves=files.keys):
            await command("--keyspace=etcd", "import", files.snapshot)
        async with timed("etcd DeleteRange", "etcd", leaves=0):
            await _delete_range(cluster, files.keys)
    return waits


async def _delete_range(cluster: ProcessCluster, keys: int) -> None:
    request = pb.DeleteRangeRequest(key=key_of(0), range_end=key_of(keys))
    async with connect(cluster.etcd_address("n1")) as connection:
        await connection.call("/etcdserverpb.KV/DeleteRange", request.SerializeToString())
