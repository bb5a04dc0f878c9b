"""Loading, restarting, growing, backing up and emptying a cluster with default settings, beside a steady writer.

Invariant: the subject fails unless the delete finds every key that was loaded.
"""

import asyncio
import os
import shutil
import signal
from collections.abc import Awaitable
from contextlib import suppress
from itertools import cycle
from pathlib import Path

from benchmarks import clusters
from benchmarks.load import key_of
from benchmarks.processes import SecondProcess, kvctl, memory_mib
from benchmarks.report import Table
from benchmarks.run import Run
from benchmarks.subjects.changes import COLUMNS, beside_puts
from kvstore.base.limits import MIB
from kvstore.cli.transfer.bulk import put_all
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster

MEGABYTES = {"full": (1_000, 10_000), "quick": (40,), "smoke": (1,)}
VALUE_BYTES = 4_000
KEYS_PER_PUT = 250
STEADY_KEYS = [b"steady:%04d" % number for number in range(1_000)]
SAMPLE_SECONDS = 0.1
RESTART_SECONDS_MAX = 600


async def measure(run: Run) -> list[Table]:
    return [await _measure(run, megabytes) for megabytes in MEGABYTES[run.scale]]


async def _measure(run: Run, megabytes: int) -> Table:
    keys, folder = megabytes * 1_000_000 // VALUE_BYTES, run.new_folder()
    table = Table([f"{megabytes:,} MB in values of 4 kB", *COLUMNS, "Peak memory, MiB", "State file, MiB"])

    async def row(label: str, work: Awaitable[object]) -> None:
        """Memory and file are those of the node with the most."""
        doing = asyncio.ensure_future(work)
        figures, peak = await asyncio.gather(beside_puts(run, kv, cycle(STEADY_KEYS), doing), _peak(cluster, doing))
        files = [(node.data / "state" / "data.mdb").stat().st_size for node in cluster.nodes.values()]
        table.add(label, *figures, peak, max(files) / MIB)

    async def flushed(writes: Awaitable[None]) -> None:
        await writes
        await clusters.flush(cluster)

    with SecondProcess() as second:
        async with ProcessCluster(folder) as cluster, cluster.client() as kv:
            await second.call(asyncio.sleep, 0)  # starts the process
            await kv.get(key_of(0))
            await row("Idle", asyncio.sleep(run.seconds(writes=True)))
            await row("Load", flushed(second.call(_load, cluster.endpoints, keys)))
            await _settled(cluster)
            await row("Restart one node", _restart(cluster, "n2"))
            await row("Add a fourth node", _add(cluster, "n4"))
            await row("Backup", kvctl(cluster.endpoints, "backup", folder / "backup"))
            await asyncio.to_thread(_remove, folder / "backup")
            await row("Delete", flushed(second.call(_delete, cluster.endpoints, keys)))
    await asyncio.to_thread(_remove, folder)  # the next size needs the space
    return table


def _remove(folder: Path) -> None:
    shutil.rmtree(folder)
    os.sync()  # or the next step would wait for the file system


async def _peak(cluster: ProcessCluster, work: asyncio.Future[object]) -> float:
    peak = 0.0
    while not (peak and work.done()):
        with suppress(FileNotFoundError, ProcessLookupError):  # a node has just stopped
            peak = max([peak, *(memory_mib([pid]) for pid in clusters.pids(cluster))])
        await asyncio.wait([work], timeout=SAMPLE_SECONDS)
    return peak


async def _settled(cluster: ProcessCluster) -> None:
    """Only the subject's time limit applies, since this grows with the data."""
    while not await clusters.balanced(cluster):  # noqa: ASYNC110 (it depends on other processes)
        await asyncio.sleep(clusters.POLL_SECONDS)


async def _restart(cluster: ProcessCluster, name: str) -> None:
    cluster[name].send(signal.SIGTERM)
    await cluster[name].ended(RESTART_SECONDS_MAX)
    await cluster.start(name)
    await cluster.wait_ready(name, seconds=RESTART_SECONDS_MAX)


async def _add(cluster: ProcessCluster, name: str) -> None:
    await cluster.joining(name).start()
    await cluster.wait_ready(name)
    await _settled(cluster)


async def _load(endpoints: list[str], keys: int) -> None:
    async with Client(endpoints, timeout=clusters.TIMEOUT_SECONDS) as kv:
        for first in range(0, keys, KEYS_PER_PUT):
            numbers = range(first, min(first + KEYS_PER_PUT, keys))
            await put_all(kv, [(key_of(number), os.urandom(VALUE_BYTES)) for number in numbers])


async def _delete(endpoints: list[str], keys: int) -> None:
    async with Client(endpoints, timeout=clusters.TIMEOUT_SECONDS) as kv:
        if (deleted := await kv.delete_range(prefix=b"key:")) != keys:
            raise RuntimeError(f"deleted {deleted:,} of {keys:,} keys")
