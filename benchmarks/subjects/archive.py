"""What an archive follower costs a cluster, what an increment costs, and how long a restore of many takes.

Invariant: a figure counts only if the archive holds the cuts that it is about, since a follower only logs its failures.
"""

import asyncio
import math
import os
import random
import re
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from benchmarks import clusters
from benchmarks.load import VALUE, Sample, closed_loop, cpu_seconds, milliseconds, native_call, scattered_keys
from benchmarks.processes import KVCTL, kvctl, output_of
from benchmarks.report import MISSING, Table, middle, ratio
from benchmarks.run import Run
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.follower import Follower
from kvstore.backups.archive.setup import Options, Setup
from kvstore.backups.backup.store import DirectoryStore
from kvstore.backups.cluster.rest_cluster import RestCluster
from kvstore.base.clock import SystemClock
from kvstore.cli.transfer.bulk import put_all
from kvstore.client import Client
from kvstore.remote.rest import Rest
from kvstore.system.child_process import tie_to_parent
from kvstore.system.threads import in_daemon_thread
from kvstore.testing.process_cluster import ProcessCluster

CALLERS = 256
PUT_ROUNDS = 16
UNLIMITED_MIB = 10_000  # per second
LARGE_BYTES = 10_000  # per value; reaches 1 GB quickly
CHANGES_PER_CUT = 100
PRINT_STATUS = "import atexit; atexit.register(lambda: print(open('/proc/self/status').read())); "


async def measure(run: Run) -> list[Table]:
    return [*await _beside_a_follower(run), await _increments(run), await _restores(run)]


def _require_cuts(folder: Path, increments: int, records: int = 1) -> None:
    """Raises unless the newest chain has that many increments, and the last one that many records."""
    chain = Archive(DirectoryStore(folder)).resolve("default", None)
    if len(chain) <= increments or chain[-1].records < records:
        raise RuntimeError(f"the archive has {len(chain) - 1} increments, the last of {chain[-1].records} keys")


# -- kvctl archive follow, beside puts and idle keyspaces


async def _beside_a_follower(run: Run) -> list[Table]:
    interval, folder = run.seconds(writes=True), run.new_folder()
    async with clusters.kvstore(run) as followed, clusters.kvstore(run) as plain:
        sides = {"follower": followed, "none": plain}
        await asyncio.gather(*(clusters.fill(cluster, run.keys) for cluster in sides.values()))
        async with _following(followed, folder, interval) as follower:

            async def caught_up(keyspaces: int) -> bool:
                if follower.returncode is not None:
                    raise RuntimeError(f"the follower exited with {follower.returncode}")
                return len({path.parent.name for path in folder.glob("cuts/*/*.json")} - {"cluster"}) == keyspaces

            await clusters.wait_for(partial(caught_up, 1))
            pids = {"follower": [*clusters.pids(followed), follower.pid], "none": clusters.pids(plain)}
            puts = await _puts(run, sides, pids)
            _require_cuts(folder, run.rounds)
            keyspaces = run.size(50, 2)
            await asyncio.gather(*(_add_keyspaces(cluster, keyspaces) for cluster in sides.values()))
            await clusters.wait_for(partial(caught_up, keyspaces))
            idle = await _idle(run, sides, pids, keyspaces)
            await caught_up(keyspaces)
    return [puts, idle]


@asynccontextmanager
async def _following(cluster: ProcessCluster, folder: Path, interval: float) -> AsyncIterator[Process]:
    """Its log goes to stderr."""
    arguments = "archive", "follow", str(folder), f"--interval={interval}", "--endpoints", ",".join(cluster.endpoints)
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", KVCTL, *arguments, preexec_fn=tie_to_parent())
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _puts(run: Run, sides: dict[str, ProcessCluster], pids: dict[str, list[int]]) -> Table:
    """A round lasts one interval and follows at least one more of the same load, so it holds one cut of full size.

    That warm-up also lets the other cluster finish its last flush and cut.
    """
    seconds, keys, warm = run.seconds(writes=True), scattered_keys(run.keys), ""

    async def sample(name: str) -> Sample:
        nonlocal warm
        async with sides[name].client(timeout=clusters.TIMEOUT_SECONDS) as kv:
            calls = [native_call(kv, "put", keys)] * CALLERS
            if warm != name:
                warm = name
                await closed_loop(calls, seconds)
            return await closed_loop(calls, seconds, pids[name])

    # The machine's speed varies between rounds by more than a follower costs, so a few rounds show only noise.
    samples = await run.alternate(
        {name: partial(sample, name) for name in sides}, rounds=PUT_ROUNDS if run.rounds > 1 else 1
    )
    table = Table.of_loads("follower", "none")
    table.add_load(f"Puts, {CALLERS} callers", samples["follower"], samples["none"])
    return table


async def _add_keyspaces(cluster: ProcessCluster, total: int) -> None:
    for number in range(1, total):
        await cluster.ask("n1", "PUT", f"/v1/keyspaces/idle{number}")
        await cluster.ask("n1", "PUT", f"/v1/kv/idle{number}/key", "value")


async def _idle(run: Run, sides: dict[str, ProcessCluster], pids: dict[str, list[int]], keyspaces: int) -> Table:
    interval = run.seconds(writes=True)
    await asyncio.sleep(2 * interval)  # for the last cuts, and hibernation
    before = {name: cpu_seconds(pids[name]) for name in sides}
    await asyncio.sleep(2 * interval)
    percent = {name: 100 * (cpu_seconds(pids[name]) - before[name]) / (2 * interval) for name in sides}
    fewest = await asyncio.gather(*(_fewest_hibernating(cluster, interval) for cluster in sides.values()))
    table = Table([f"{keyspaces} idle keyspaces", "CPU, % of a core", "Fewest hibernating shards"])
    for (name, cpu), shards in zip(percent.items(), fewest, strict=True):
        table.add({"follower": "With a follower", "none": "Without"}[name], f"{cpu:.1f}", shards)
    return table


async def _fewest_hibernating(cluster: ProcessCluster, seconds: float) -> int:
    """On one node. A shard that is woken stays awake for much longer than the pause between samples."""
    counts = []
    async with _rest(cluster) as rest:
        for _ in range(math.ceil(seconds / clusters.POLL_SECONDS) + 1):
            metrics = await rest.text_from(cluster.url("n1"), "/metrics")
            counts += re.findall(r'^kvstore_raft_groups\{role="hibernating"\} (\d+)', metrics, re.MULTILINE)
            await asyncio.sleep(clusters.POLL_SECONDS)
    return min(map(int, counts))


# -- a follower in this process, which takes a cut when asked


def _rest(cluster: ProcessCluster) -> Rest:
    return Rest(tuple(map(cluster.url, cluster.nodes)), timeout=clusters.TIMEOUT_SECONDS)


class _Archived:
    """One node, its client, and an archive that has a base."""

    def __init__(self, cluster: ProcessCluster, kv: Client, follower: Follower, folder: Path, keys: int) -> None:
        self.cluster, self.kv, self.folder = cluster, kv, folder
        self.increments = 0
        self._follower, self._keys = follower, scattered_keys(keys)

    async def cut(self, changes: int, value: Callable[[], bytes], suffix: bytes = b"") -> float:
        """Write scattered keys, and return the milliseconds that archiving them takes."""
        for first in range(0, changes, 1_000):
            await put_all(self.kv, [(next(self._keys) + suffix, value()) for _ in range(min(1_000, changes - first))])
        self.increments += 1
        return await milliseconds(self._follower.step())


@asynccontextmanager
async def _archived(run: Run, keys: int, value_bytes: int) -> AsyncIterator[_Archived]:
    folder, options = run.new_folder(), Options(bytes_per_second=UNLIMITED_MIB << 20)
    async with (
        clusters.kvstore(run, 1) as cluster,
        cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv,
        _rest(cluster) as rest,
        RestCluster(rest) as source,
    ):
        await clusters.fill(cluster, keys, lambda _: _value(value_bytes))
        follower = Follower(
            Setup(source, DirectoryStore(folder), options, SystemClock(), random.Random(), in_daemon_thread)
        )
        await follower.start()
        await follower.step()
        _require_cuts(folder, 0, keys)
        yield _Archived(cluster, kv, follower, folder, keys)


def _value(size: int) -> bytes:
    """500 bytes of it do not compress."""
    return os.urandom(500).ljust(size, b"\0")


async def _increments(run: Run) -> Table:
    keys = run.size(10_000, 20)
    small, large = (f"{count * LARGE_BYTES / 1e6:,g} MB" for count in (keys, 10 * keys))
    table = Table(["Changed keys", f"Cut at {small}, ms", f"Cut at {large}, ms", "Ratio"])

    async def sample(side: _Archived, changes: int) -> float:
        taken = await side.cut(changes, partial(os.urandom, len(VALUE)), b"/%d" % side.increments)
        _require_cuts(side.folder, side.increments, changes)
        return taken

    async with _archived(run, keys, LARGE_BYTES) as one, _archived(run, 10 * keys, LARGE_BYTES) as other:
        for changes in keys // 1_000 or 1, keys // 10, keys:
            times = await run.alternate({small: partial(sample, one, changes), large: partial(sample, other, changes)})
            table.add(changes, middle(times[small]), middle(times[large]), ratio(times[large], times[small]))
    return table


async def _restores(run: Run) -> Table:
    keys, increments, backup = run.size(100_000, 500), run.size(1_000, 3), run.folder / "backup"
    async with _archived(run, keys, 1_000) as source:
        for _ in range(increments):
            await source.cut(CHANGES_PER_CUT, lambda: _value(1_000))
        _require_cuts(source.folder, increments, CHANGES_PER_CUT)
        await kvctl(source.cluster.endpoints, "backup", backup, f"--rate={UNLIMITED_MIB}")
    full, full_mib = await _restore(run, backup, keys)
    merged, merged_mib = await _restore(run, source.folder, keys)
    table = Table([f"Restore of {keys / 1_000:g} MB", "Duration, s", "Ratio", "Peak memory of kvctl, MiB"])
    table.add("Full backup", full, MISSING, full_mib)
    table.add(f"Base and {increments:,} increments", merged, merged / full, merged_mib)
    return table


async def _restore(run: Run, folder: Path, keys: int) -> tuple[float, float]:
    """Into a new cluster. Returns the seconds, and kvctl's peak resident memory in MiB."""
    async with clusters.kvstore(run) as cluster, cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        variables = {"KVCTL_ENDPOINTS": ",".join(cluster.endpoints)}
        restoring = asyncio.create_task(
            output_of(sys.executable, "-c", PRINT_STATUS + KVCTL, "restore", folder, variables=variables)
        )
        seconds = await milliseconds(restoring) / 1_000
        if (restored := await kv.count()) != keys:
            raise RuntimeError(f"restored {restored:,} of {keys:,} keys")
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", restoring.result())
    return seconds, int(peak_kib) / 1024
