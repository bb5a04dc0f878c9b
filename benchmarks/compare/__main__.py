"""Compare kvstore with etcd, ZooKeeper and Redis, if they are installed.

python -m benchmarks.compare               full run, up to 30 minutes; results in bench-runs/
python -m benchmarks.compare --quick       about 3 minutes
python -m benchmarks.compare --sustained   samples long enough to include a flush; about 10 minutes
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import platform
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import uvloop

from benchmarks.compare import etcd, own, page, plot, redis, results, yardstick, zookeeper
from benchmarks.compare.native import installed
from benchmarks.compare.results import Run
from benchmarks.compare.store import Store
from benchmarks.compare.turns import FULL, QUICK, SMOKE, SUSTAINED, Turns

DOCS = Path(__file__).parents[2] / "docs"
PUBLISHED = DOCS.parent / "benchmarks" / "published"
SCALES = {"full": FULL, "quick": QUICK, "sustained": SUSTAINED, "smoke": SMOKE}
RUN_SECONDS_MAX = 40 * 60.0  # a backstop: the mixes are bounded by themselves


def available(folder: Path, wanted: set[str], run: Run) -> list[Store]:
    """Return the installed stores, and report the missing ones."""
    makers: dict[str, tuple[str, Callable[[Path], Store]]] = {
        "kvstore": ("", own.Own),
        "kvstore-lease": ("", lambda path: own.Own(path, lease=True)),
        "etcd": ("" if installed("etcd") else "etcd (Debian: etcd-server)", etcd.Etcd),
        "zookeeper": ("" if zookeeper.JAR.exists() and installed("java") else "zookeeper", zookeeper.ZooKeeper),
        "redis": ("" if installed("redis-server") else "redis-server", redis.Redis),
        "lmdb": ("", yardstick.OneLmdb),
    }
    stores: list[Store] = []
    for name, (missing, maker) in makers.items():
        if name not in wanted:
            continue
        if missing:
            run.skipped.append(f"{name}: {missing} is not installed")
            continue
        path = folder / name
        path.mkdir()
        stores.append(maker(path))
    for tool, consequence in (
        ("h2load", "etcd's puts and gets come from our own generator (Debian: nghttp2-client)"),
        ("redis-benchmark", "Redis's puts and gets come from our own generator (Debian: redis-tools)"),
        ("wrk", "no HTTP/1.1 is measured (Debian: wrk)"),
    ):
        if not installed(tool):
            run.skipped.append(f"{tool} is not installed: {consequence}")
    for line in run.skipped:
        tell(f"skipped: {line}")
    return stores


def tell(line: str) -> None:
    print(line, flush=True)


def machine(folder: Path) -> dict[str, object]:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "cores": os.cpu_count(),
        "memory_bytes": memory,
        "kernel": platform.release(),
        "python": platform.python_version(),
        "file_system": file_system(folder),
        "load_before": round(os.getloadavg()[0], 1),
    }


def file_system(folder: Path) -> str:
    """Of the mount that holds the folder."""
    best = ("", "")
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, kind, *_ = line.split()
        if folder.resolve().is_relative_to(mount) and len(mount) >= len(best[0]):
            best = (mount, kind)
    return best[1]


async def measure(scale: str, wanted: set[str], *, base: str | None, out: Path) -> Run:
    with tempfile.TemporaryDirectory(prefix="kvstore-compare-", dir=base) as name:
        folder = Path(name)
        run = Run(taken=time.strftime("%Y-%m-%d"), mode=scale, machine=machine(folder))
        if run.machine["file_system"] == "tmpfs":
            sys.exit(f"{folder} is on tmpfs, where fsync is free: pass --folder with a directory on a disk")
        async with asyncio.timeout(RUN_SECONDS_MAX), contextlib.AsyncExitStack() as stack:
            stores = available(folder, wanted, run)
            for store in stores:
                await stack.enter_async_context(store)
                run.stores[store.name] = store.version
                tell(f"{store.name} {store.version} is ready (processes {', '.join(map(str, store.pids()))})")
            await Turns(run, stores, SCALES[scale], save=out / "benchmarks.json", tell=tell).everything()
    return run


def publish(run: Run) -> None:
    results.write(run, PUBLISHED / "benchmarks.json")
    run = results.read(PUBLISHED / "benchmarks.json")  # render the rounded values, as they were saved
    path = DOCS / "benchmarks.md"
    path.write_text(page.renewed(path.read_text(), run))
    plot.draw(run, DOCS / "benchmarks.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", dest="scale", action="store_const", const="quick", default="full")
    parser.add_argument("--sustained", dest="scale", action="store_const", const="sustained")
    parser.add_argument(
        "--smoke",
        dest="scale",
        action="store_const",
        const="smoke",
        help="minimal run that only checks the benchmark itself",
    )
    parser.add_argument("--stores", default="kvstore,kvstore-lease,etcd,zookeeper,redis,lmdb")
    parser.add_argument("--folder", help="data directory, on a real disk [default: a temporary directory]")
    parser.add_argument("--out", type=Path, help="folder for benchmarks.json and .png [bench-runs/DATE-TIME]")
    parser.add_argument("--publish", action="store_true", help="update docs/benchmarks.md and benchmarks/published/")
    parser.add_argument("--from", dest="source", type=Path, help="print a saved result instead of measuring")
    arguments = parser.parse_args()
    out = arguments.out or Path("bench-runs") / time.strftime("%Y%m%d-%H%M%S")
    if arguments.source:
        run = results.read(arguments.source)
    else:
        out.mkdir(parents=True, exist_ok=True)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            wanted = set(arguments.stores.split(","))
            run = runner.run(measure(arguments.scale, wanted, base=arguments.folder, out=out))
        drawn = plot.draw(run, out / "benchmarks.png")
        tell(f"results are in {out}" + ("" if drawn else "; for a plot, run pip install 'kvstore[bench]'"))
    tell(page.tables(run))
    if arguments.publish:
        publish(run)


if __name__ == "__main__":
    main()
