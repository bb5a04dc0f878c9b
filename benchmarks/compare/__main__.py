"""Compare kvstore with etcd, ZooKeeper and Redis, if they are installed.

python -m benchmarks.compare               full run, up to 30 minutes; results in bench-runs/
python -m benchmarks.compare --quick       about 3 minutes
python -m benchmarks.compare --sustained   samples long enough to include a flush; about 10 minutes
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.command import Command, machine, make_parser, tell
from benchmarks.compare import etcd, own, page, plot, redis, results, yardstick, zookeeper
from benchmarks.compare.native import installed
from benchmarks.compare.results import Run
from benchmarks.compare.store import Store
from benchmarks.compare.turns import FULL, QUICK, SMOKE, SUSTAINED, Turns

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


async def measure(arguments: argparse.Namespace, folder: Path, save: Path) -> Run:
    run = Run(taken=time.strftime("%Y-%m-%d"), mode=arguments.scale, machine=machine(folder))
    async with asyncio.timeout(RUN_SECONDS_MAX), contextlib.AsyncExitStack() as stack:
        stores = available(folder, set(arguments.stores.split(",")), run)
        for store in stores:
            await stack.enter_async_context(store)
            run.stores[store.name] = store.version
            tell(f"{store.name} {store.version} is ready (processes {', '.join(map(str, store.pids()))})")
        await Turns(run, stores, SCALES[arguments.scale], save=save, tell=tell).everything()
    return run


def main() -> None:
    parser = make_parser(__doc__, scale="full")
    parser.add_argument("--quick", dest="scale", action="store_const", const="quick")
    parser.add_argument("--sustained", dest="scale", action="store_const", const="sustained")
    parser.add_argument("--stores", default="kvstore,kvstore-lease,etcd,zookeeper,redis,lmdb")
    Command(
        name="benchmarks",
        measure=measure,
        read=results.read,
        write=results.write,
        draw=plot.draw,
        tables=page.tables,
        update_page=page.renewed,
    ).main(parser)


if __name__ == "__main__":
    main()
