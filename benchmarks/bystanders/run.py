"""The sizes of a run, and the clusters and processes of one part."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import uvloop

from benchmarks.compare.daemon import Daemon
from benchmarks.overload import UNTOUCHED
from benchmarks.parts import Report, Rounds
from kvstore.testing.process_cluster import ProcessCluster, until

LEADER = "n1"  # of every shard: callers meet only if they share an event loop
TIMEOUT_SECONDS = 60.0

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Sizes(Rounds):
    rounds: int = 3
    seconds: float = 4  # of a sample
    keys: int = 50_000  # of 1,000 bytes
    long_seconds: float = 20  # of an overload: several TTLs and timeouts
    callers: tuple[int, int] = 128, 4_096
    leases: int = 40_000
    lease_seconds: int = 10


SIZES = {
    "full": Sizes(),
    "smoke": Sizes(rounds=1, seconds=0.3, keys=200, long_seconds=1, callers=(2, 16), leases=200, lease_seconds=3),
}


@dataclass(frozen=True)
class Run:
    sizes: Sizes
    folder: Path
    report: Report

    @asynccontextmanager
    async def cluster(self, *, etcd: Sequence[str] = (), split_at: str = "") -> AsyncIterator[ProcessCluster]:
        """It has the native keyspaces `default` and `other`. `split_at` divides the first into two shards."""
        async with ProcessCluster(self.folder, etcd=etcd) as cluster:
            await cluster.ask(LEADER, "PATCH", "/v1/settings", UNTOUCHED | {"rebalance": False})
            await cluster.ask(LEADER, "PUT", "/v1/keyspaces/other", {})
            if split_at:
                await cluster.ask(LEADER, "POST", "/v1/shards/2/split", {"at": split_at})
            await until(partial(_gather_leaders, cluster, 3 + len(etcd) + bool(split_at)))
            yield cluster


async def _gather_leaders(cluster: ProcessCluster, shards: int) -> bool:
    rows = await cluster.ask(LEADER, "GET", "/v1/shards")
    for row in rows:
        if row["leader"] != LEADER:
            with suppress(TimeoutError):
                await cluster.transfer(LEADER, row["id"], LEADER)
    voters = [[one["role"] for one in row["replicas"]].count("voter") for row in rows if row["leader"] == LEADER]
    return voters == [len(cluster.nodes)] * shards


class SecondProcess(ProcessPoolExecutor):
    """Runs coroutine functions outside the process that measures."""

    def __init__(self) -> None:
        super().__init__(1, multiprocessing.get_context("spawn"), _end_with_parent)

    def __exit__(self, *_: object) -> None:
        for child in multiprocessing.active_children():  # a part that failed leaves it working
            child.kill()
        self.shutdown()

    async def call(self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        return await asyncio.wrap_future(self.submit(_run, function, *arguments))


def _end_with_parent() -> None:
    def wait() -> None:
        if parent := multiprocessing.parent_process():
            parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()


def _run(function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
    return uvloop.run(function(*arguments))


@contextmanager
def on_one_core(pids: Iterable[int]) -> Iterator[None]:
    """Confine these processes to the last core, and this one to the others, as if it ran on another machine."""
    *others, last = cores = sorted(os.sched_getaffinity(0))
    for thread in [thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()]:
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), [last])
    os.sched_setaffinity(0, others or cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


@asynccontextmanager
async def beside_busy_loop(pids: Iterable[int], folder: Path) -> AsyncIterator[None]:
    busy = Daemon("busy", [sys.executable, "-c", "while True: pass"], log=folder / "busy.log")
    await busy.start()
    try:
        with on_one_core([*pids, busy.pid]):
            yield
    finally:
        await busy.kill()
