"""Measure event loop stalls under a mixed workload. Exits with 1 if a node blocks its loop for more than 50 ms.

python -m benchmarks.stalls                       600 s
python -m benchmarks.stalls --quick               60 s
python -m benchmarks.stalls --only callers,bulk   selected workloads (see benchmarks/stalls/work.py)
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path

import aiohttp
import uvloop

from benchmarks.command import DOCS, PUBLISHED, machine
from benchmarks.stalls import node, report
from benchmarks.stalls.report import Run
from benchmarks.stalls.work import KEYS, Work, key_of
from kvstore.client import Client
from kvstore.testing.process_cluster import NodeProcess, ProcessCluster

LAST_LINES = 40
MEMORY = Path("/dev/shm")
KINDS = ("callers", "scans", "bulk", "large", "sessions", "hostile", "reshapes", "moves", "status")
SPLIT_MIB = 8
SETTINGS = {"split_bytes": SPLIT_MIB << 20, "merge_bytes": 2 << 20, "merge_after_seconds": 20}
FILL_AT_ONCE = 1_000


async def fill(client: Client) -> None:
    for first in range(0, KEYS, FILL_AT_ONCE):
        await client.put_many([(key_of(at), b"f" * 300) for at in range(first, first + FILL_AT_ONCE)], timeout=30)


def pace() -> float:
    """ms of CPU that a piece of work takes which is always the same: more of them, and not this program is slower, but
    the machine, whose caches and clock others use as well."""
    began = time.thread_time()
    sum(range(1_000_000))
    return (time.thread_time() - began) * 1e3


async def watch_load(run: Run) -> None:
    while True:
        run.load.append(round(os.getloadavg()[0], 1))
        run.pace.append(round(pace(), 1))
        await asyncio.sleep(60)


async def watch_nodes(cluster: ProcessCluster) -> None:
    """Raises once a node has ended: no stall is worse."""
    while all(process.running for process in cluster.nodes.values()):  # noqa: ASYNC110 (it happens elsewhere)
        await asyncio.sleep(0.5)
    lines = [
        f"{name} exited: {line}" for name, one in cluster.nodes.items() if not one.running for line in last_words(one)
    ]
    raise RuntimeError("\n".join(lines))


def last_words(process: NodeProcess) -> list[str]:
    return process.output()[-LAST_LINES:]


async def measure(folder: Path, told: Path, arguments: argparse.Namespace) -> Run:
    """`told`: where the watches write to; in memory, since whoever writes to a busy disk may have to wait himself."""
    run = Run(taken=time.strftime("%Y-%m-%d"), seconds=arguments.seconds, machine=machine(folder))
    cluster = ProcessCluster(folder, nodes=4)
    for name, process in cluster.nodes.items():
        process.program = ("-m", "benchmarks.stalls.node")
        process.surroundings[node.OUT] = str(told / f"{name}.stalls")
    async with cluster, cluster.client() as client:
        await cluster.ask("n1", "PATCH", "/v1/settings", SETTINGS)
        await fill(client)
        for name in cluster.nodes:
            (told / f"{name}.stalls").write_text("")  # opened to append: what comes now is what counts
        work = Work(cluster, client, rate=arguments.rate, seed=arguments.seed)
        async with asyncio.TaskGroup() as group:
            watching = [group.create_task(watch_load(run)), group.create_task(watch_nodes(cluster))]
            await work.run(arguments.seconds, set(arguments.only.split(",")))
            for task in watching:
                task.cancel()
        run.done, run.failed = dict(work.done), dict(work.failed)
        stalls = []
        async with aiohttp.ClientSession() as http:
            for name, process in cluster.nodes.items():
                stalls += report.read_stalls(name, told / f"{name}.stalls")
                async with http.get(f"http://{process.address}/metrics") as response:
                    run.ticks[name] = report.read_metric(await response.text())
        run.counted, run.stalls = len(stalls), report.worst(stalls)
    return run


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--quick", dest="seconds", action="store_const", const=60.0)
    parser.add_argument("--only", default=",".join(KINDS), help="comma-separated workloads")
    parser.add_argument("--rate", type=float, default=1_500.0, help="total operations/s of the callers workload")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", help="data directory, on a real disk [default: a temporary directory]")
    parser.add_argument("--out", type=Path, help="result file [bench-runs/DATE-TIME-stalls.json]")
    parser.add_argument("--publish", action="store_true", help="update docs/benchmarks.md and benchmarks/published/")
    parser.add_argument("--from", dest="source", type=Path, help="print a saved result instead of measuring")
    arguments = parser.parse_args()
    if arguments.source:
        run = report.read(arguments.source)
    else:
        with (
            tempfile.TemporaryDirectory(prefix="kvstore-stalls-", dir=arguments.folder) as folder,
            tempfile.TemporaryDirectory(prefix="kvstore-stalls-", dir=MEMORY if MEMORY.is_dir() else None) as told,
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            run = runner.run(measure(Path(folder), Path(told), arguments))
        out = arguments.out or Path("bench-runs") / f"{time.strftime('%Y%m%d-%H%M%S')}-stalls.json"
        out.parent.mkdir(parents=True, exist_ok=True)
        report.write(run, out)
        print(f"results are in {out}")
    print(report.tables(run))
    for kind, count in sorted(run.failed.items()):
        print(f"    {kind}: {count}")
    if arguments.publish:
        report.write(run, PUBLISHED / "stalls.json")
        path = DOCS / "benchmarks.md"
        path.write_text(report.renewed(path.read_text(), run))
    sys.exit(0 if run.passed else 1)


if __name__ == "__main__":
    main()
