"""What the detection of disk damage costs: throughput and file size beside the last release without it, and the scrub.

Invariant: both sides get the same requests in the same order, from this checkout's client.
Invariant: a throughput round reads no key from a memtable or the record cache. Writes come first and end with a flush,
           and no key is fetched twice.
Invariant: the subject fails if an answer is wrong, a node reports damage, or the scrub did not run when it should.
"""

import asyncio
import random
import re
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from itertools import islice
from statistics import median
from typing import Any

from benchmarks import clusters, releases, report
from benchmarks.load import VALUE, Sample, closed_loop, cpu_seconds, key_of, native_call, percentile, scattered_keys
from benchmarks.report import Table, middle, ratio
from benchmarks.run import ROOT, Run
from kvstore import __version__
from kvstore.base.limits import MIB
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster

RELEASE = "0.4.0"
RELEASE_COMMIT = releases.COMMITS[RELEASE]
ROUNDS, SCRUB_ROUNDS = 6, 4  # even, so that each side goes first equally often
SCRUB_SECONDS = {"scrub": "0.001", "idle": "0"}
LONE_SECONDS = 3.0
QUIET_SECONDS, QUIET_CORES = 0.25, 0.2


@dataclass(frozen=True)
class Load:
    label: str
    request: Callable[[Client, int], Awaitable[None]]  # on the key with this number
    callers: int
    divisor: int = 1  # a round makes keys / ROUNDS / divisor requests
    writes: bool = False


async def _overwrite(kv: Client, number: int) -> None:
    await kv.put(key_of(number), VALUE)


async def _insert(kv: Client, number: int) -> None:
    await kv.put(key_of(number) + b"+", VALUE)


async def _get_present(kv: Client, number: int) -> None:
    if await kv.get(key_of(number)) != VALUE:
        raise RuntimeError("a get returned the wrong value")


async def _get_absent(kv: Client, number: int) -> None:
    if await kv.get(key_of(number) + b"-") is not None:
        raise RuntimeError("a get found a key that was never written")


async def _scan(limit: int, keys: int, kv: Client, number: int) -> None:
    page = await kv.scan_page(start=key_of(number % (keys - limit)), limit=limit)
    if len(page.items) != limit:
        raise RuntimeError(f"a scan returned {len(page.items)} of {limit} keys")


def _loads(keys: int) -> list[Load]:
    return [
        Load("Overwrite", _overwrite, 256, writes=True),
        Load("Insert", _insert, 256, writes=True),
        Load("Get, present key", _get_present, 256),
        Load("Get, absent key", _get_absent, 256),
        Load("Scan, page of 100", partial(_scan, 100, keys), 8, divisor=10),
        Load("Scan, page of 1,000", partial(_scan, 1_000, keys), 8, divisor=100),
    ]


async def measure(run: Run) -> list[Table]:
    keys = run.size(500_000, 3_000)
    rates = Table.of_loads(__version__, RELEASE)
    sizes = Table([f"State file: {__version__} / {RELEASE}", "Size, MiB", "Ratio", "Without free pages, MiB", "Ratio"])
    release = await clusters.checkout(run, RELEASE_COMMIT)
    async with clusters.kvstore(run, checkout=ROOT, flags=["--scrub-seconds", "0"]) as ours:
        await clusters.wait_for(partial(_is_protected, ours))
        async with clusters.kvstore(run, checkout=release) as theirs, AsyncExitStack() as stack:
            clients = {}
            for cluster in ours, theirs:
                await clusters.place_leaders(cluster, ["n1"])
                await clusters.fill(cluster, keys)
                clients[cluster] = await stack.enter_async_context(cluster.client(timeout=clusters.TIMEOUT_SECONDS))
            await _add_sizes(sizes, f"{keys:,} keys, loaded in order", ours, theirs)
            for load in _loads(keys):
                order = random.Random(load.label).sample(range(keys), keys)
                count = keys // ROUNDS // load.divisor
                sides = {
                    name: partial(_round, cluster, clients[cluster], load, iter(order), count)
                    for name, cluster in (("ours", ours), ("theirs", theirs))
                }
                rates.add_load(load.label, *(await run.alternate(sides, _rounds(run, ROUNDS))).values())
            await _add_sizes(sizes, "After the overwrites and inserts", ours, theirs)
        scrub = await _beside_scrub(run, ours, keys)
        if not await _is_protected(ours):
            raise RuntimeError("the files are no longer protected")
    return [rates, sizes, scrub]


def _rounds(run: Run, full: int) -> int:
    return full if run.scale == "full" else 1


async def _statuses(cluster: ProcessCluster) -> list[dict[str, Any]]:
    return [await cluster.ask(name, "GET", "/v1/status") for name in cluster.nodes]


async def _is_protected(cluster: ProcessCluster) -> bool:
    statuses = await _statuses(cluster)
    if findings := [finding for status in statuses for finding in status["disk"]["findings"]]:
        raise RuntimeError(f"a node reports damage: {findings[0]}")
    return all(one["cluster_version"] == __version__ and one["disk"]["scrub"]["protected"] for one in statuses)


async def _add_sizes(table: Table, label: str, *sides: ProcessCluster) -> None:
    """Free pages depend on when the flushes happened, so the size without them is the steadier figure."""
    states = [[one["state"] for one in await _statuses(side)] for side in sides]
    files = [median(one["file_bytes"] for one in side) / MIB for side in states]
    used = [median(one["file_bytes"] - one["reclaimable_bytes"] for one in side) / MIB for side in states]
    cells = [(f"{report.number(ours)} / {report.number(theirs)}", ours / theirs) for ours, theirs in (files, used)]
    table.add(label, *cells[0], *cells[1])


async def _round(cluster: ProcessCluster, kv: Client, load: Load, order: Iterator[int], count: int) -> Sample:
    """Make the next `count` requests. A round of writes ends when every node has flushed them."""
    numbers, pids, clock = islice(order, count), clusters.pids(cluster), time.perf_counter
    latencies: list[float] = []

    async def caller() -> None:
        for number in numbers:
            sent = clock()
            await load.request(kv, number)
            latencies.append(clock() - sent)

    await kv.get("connect")
    cpu, began = cpu_seconds(pids), clock()
    async with asyncio.TaskGroup() as group:
        for _ in range(load.callers):
            group.create_task(caller())
    if load.writes:
        await clusters.flush(cluster)
    elapsed = clock() - began
    await clusters.wait_for(partial(_is_quiet, pids))  # log compaction must not slow the other side
    p50, p99 = (percentile(latencies, rank) * 1_000 for rank in (50, 99))
    return Sample(count / elapsed, p50, p99, (cpu_seconds(pids) - cpu) / count * 1e6)


async def _is_quiet(pids: Sequence[int]) -> bool:
    before = cpu_seconds(pids)
    await asyncio.sleep(QUIET_SECONDS)
    return cpu_seconds(pids) - before < QUIET_CORES * QUIET_SECONDS


async def _beside_scrub(run: Run, cluster: ProcessCluster, keys: int) -> Table:
    """One cluster restarts between the two settings, because a second one's scrub would disturb the idle figures."""
    seconds = LONE_SECONDS if run.scale == "full" else run.seconds(writes=False)

    async def sample(side: str) -> dict[str, tuple[float, float]]:
        """By workload, the p99 and the MiB that each node scrubbed per second."""
        await asyncio.gather(*(node.stop() for node in cluster.nodes.values()))
        await asyncio.gather(*(node.start("--scrub-seconds", SCRUB_SECONDS[side]) for node in cluster.nodes.values()))
        await cluster.wait_ready(*cluster.nodes)
        await clusters.place_leaders(cluster, ["n1"])
        if side == "scrub":
            await clusters.wait_for(partial(_is_scrubbing, cluster))
        figures = {}
        async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
            await kv.get("connect")
            for workload in ("get", "put"):
                before, began = await _scrubbed_bytes(cluster), time.perf_counter()
                taken = await closed_loop([native_call(kv, workload, scattered_keys(keys))], seconds)
                read = [now - then for now, then in zip(await _scrubbed_bytes(cluster), before, strict=True)]
                if any(read) != (side == "scrub"):
                    raise RuntimeError(f"with --scrub-seconds {SCRUB_SECONDS[side]}, the nodes scrubbed {read} bytes")
                figures[workload] = taken.p99, median(read) / MIB / (time.perf_counter() - began)
        return figures

    samples = await run.alternate({side: partial(sample, side) for side in SCRUB_SECONDS}, _rounds(run, SCRUB_ROUNDS))
    table = Table(["One caller", "p99 beside a scrub, ms", "Idle p99, ms", "Ratio", "Scrub of each node, MiB/s"])
    for workload in ("get", "put"):
        beside, idle = ([one[workload][0] for one in samples[side]] for side in ("scrub", "idle"))
        speed = middle(one[workload][1] for one in samples["scrub"])
        table.add(workload.capitalize(), middle(beside), middle(idle), ratio(beside, idle), speed)
    return table


async def _is_scrubbing(cluster: ProcessCluster) -> bool:
    return all(await _scrubbed_bytes(cluster))


async def _scrubbed_bytes(cluster: ProcessCluster) -> list[float]:
    pages = [await cluster.ask(name, "GET", "/metrics") for name in cluster.nodes]
    return [float(re.findall(rb"^kvstore_scrub_bytes_total (.*)", page, re.MULTILINE)[0]) for page in pages]
