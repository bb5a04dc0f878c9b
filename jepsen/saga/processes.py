"""Runs the orders on `kvstore serve` and `kvstore worker` processes while they are killed and paused.

Invariant: at most one node and one worker are faulty at a time, and no process outlives the run.
"""

import asyncio
import contextlib
import functools
import itertools
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any, TextIO

import aiohttp

from jepsen.saga import checkout, jobs, trace
from jepsen.saga.incidents import Incidents
from jepsen.saga.limits import Jobs
from jepsen.saga.orders import Orders
from kvstore.client import Client
from kvstore.system.child_process import environment, tie_to_parent
from kvstore.testing import ProcessCluster

LEASE_SECONDS = 5
STALL_SECONDS = 120
ORDERS_IN_FLIGHT = 400
# `kvstore worker` with a trace. Each line is one append, so lines survive SIGKILL and processes do not mix them.
WORKER = """
import sys
from jepsen.saga.trace import tracing
from kvstore.cli.main import kvstore
with open(sys.argv[1], "a") as stream, tracing(stream):
    kvstore(["worker", *sys.argv[2:]])
"""


class WorkerProcess:
    process: asyncio.subprocess.Process

    def __init__(self, name: str, cluster: ProcessCluster, example: Path) -> None:
        self.name = name
        self._cluster = cluster
        self._example = example
        self.release = checkout.__name__

    async def start(self) -> None:
        folder, endpoints = self._cluster.folder, ",".join(self._cluster.endpoints)
        with (folder / f"{self.name}.log").open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", WORKER, folder / "trace.log", self._example.stem, jobs.__name__, self.release),
                *("--endpoints", endpoints, "--lease-ttl", str(LEASE_SECONDS), "--shutdown-timeout", "1s"),
                cwd=self._example.parent,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment(os.environ),
                preexec_fn=tie_to_parent(),
            )

    def send(self, number: signal.Signals) -> None:
        if self.process.returncode is not None:
            raise RuntimeError(f"worker {self.name} exited with code {self.process.returncode}; see {self.name}.log")
        self.process.send_signal(number)

    async def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.process.kill()
        await self.process.wait()


class Faults:
    """Three independent sequences of faults, which therefore overlap."""

    def __init__(self, cluster: ProcessCluster, orders: Orders, rng: random.Random, say: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._orders = orders
        self._rng = rng
        self._say = say
        self._began = time.monotonic()
        self._on_a_worker = asyncio.Lock()
        self.counts: Counter[str] = Counter()

    def _report(self, fault: str, target: str) -> None:
        self.counts[fault] += 1
        self._say(f"{time.monotonic() - self._began:6.1f} s {len(self._orders.outcomes):7} finished  {fault} {target}")

    async def _interval(self, share: float) -> None:
        """Wait for about this share of the orders, so that each fault interrupts work on a machine of any speed."""
        goal = len(self._orders.outcomes) + self._orders.count * share * self._rng.uniform(0.5, 1.5)
        while len(self._orders.outcomes) < goal:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def on_workers(self, workers: list[WorkerProcess], stream: TextIO) -> None:
        for kill in itertools.cycle((True, False)):
            await self._interval(0.02)
            async with self._on_a_worker:
                worker = self._rng.choice(workers)
                worker.send(signal.SIGKILL if kill else signal.SIGSTOP)
                self._report("kill-worker" if kill else "pause-worker", worker.name)
                if kill:
                    await worker.process.wait()
                    await worker.start()
                    continue
                try:
                    await asyncio.sleep(LEASE_SECONDS * self._rng.uniform(1.2, 2.5))
                finally:
                    stream.write(f"resumed {worker.process.pid}\n")
                    worker.send(signal.SIGCONT)

    async def deploy(self, workers: list[WorkerProcess], release: ModuleType) -> None:
        """Replace the workers one by one. Other faults of workers may come in between."""
        self._report("deploy", release.__name__)
        for worker in workers:
            async with self._on_a_worker:
                worker.send(signal.SIGTERM)
                await worker.process.wait()
                worker.release = release.__name__
                await worker.start()

    async def on_nodes(self, kv: Client) -> None:
        for kill in itertools.cycle((True, False)):
            await self._interval(0.08)
            leaders = [route.leader for route in await kv.routes() if route.leader]
            node = self._cluster[self._rng.choice(leaders or list(self._cluster.nodes))]
            self._report("kill-node" if kill else "pause-node", node.name)
            if kill:
                await node.kill()
                await asyncio.sleep(self._rng.uniform(0, 3))
                await node.start()
            else:
                node.send(signal.SIGSTOP)
                await asyncio.sleep(LEASE_SECONDS * self._rng.uniform(1.2, 1.6))
                node.send(signal.SIGCONT)
            await self._cluster.wait_ready(*self._cluster.nodes, seconds=STALL_SECONDS)

    async def on_shards(self, kv: Client) -> None:
        """Only confirmed splits count."""
        while True:
            await self._interval(0.1)
            key, node = self._orders.split_key(), self._rng.choice(list(self._cluster.nodes))
            for route in await kv.routes():
                if route.start < key.encode() < (route.end or b"\xff"):
                    with contextlib.suppress(AssertionError, aiohttp.ClientError, TimeoutError):  # refused, or down
                        await self._cluster.ask(node, "POST", f"/v1/shards/{route.id}/split", {"at": key})
                        self._report("split", f"shard {route.id} at {key}")


async def run(example: Path, folder: Path, *, runs: int, seed: int, say: Callable[[str], None]) -> dict[str, Any]:
    """Return the report. Both paths are absolute, and `folder` receives data, logs and the trace."""
    rng = random.Random(seed)
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(ProcessCluster(folder))
        kv = await stack.enter_async_context(cluster.client(timeout=STALL_SECONDS))
        stream = stack.enter_context((folder / "trace.log").open("a", buffering=1))
        orders = Orders(kv, runs, rng, stream)
        limited = Jobs(kv, rng, stall_seconds=3 * STALL_SECONDS)  # a job queues behind two rounds of others
        workers = [WorkerProcess(f"w{number}", cluster, example) for number in (1, 2, 3)]
        for worker in workers:
            await worker.start()
            stack.push_async_callback(worker.kill)
        faults, began = Faults(cluster, orders, rng, say), time.monotonic()
        incidents = Incidents(kv, rng, functools.partial(faults.deploy, workers), stall_seconds=3 * STALL_SECONDS)
        async with asyncio.TaskGroup() as group:
            sequences = (faults.on_workers(workers, stream), faults.on_nodes(kv), faults.on_shards(kv))
            tasks = [group.create_task(one) for one in sequences]
            placing = group.create_task(orders.place(ORDERS_IN_FLIGHT, stall_seconds=STALL_SECONDS))
            provoking = group.create_task(incidents.provoke(more=lambda: not placing.done()))
            await limited.submit(more=lambda: not placing.done())
            await asyncio.gather(placing, provoking)
            for task in tasks:
                task.cancel()
        seconds = round(time.monotonic() - began)
        for node in cluster.nodes.values():
            node.send(signal.SIGCONT)
        await asyncio.sleep(2)  # a worker that was still paused gets time to attempt its stale writes
        violations = await orders.violations() + await limited.violations() + await incidents.violations()
    verdict = trace.check((folder / "trace.log").read_text().splitlines())
    return {
        "seconds": seconds,
        "finished": len(orders.outcomes),
        "outcomes": Counter(orders.outcomes.values()),
        "effects": orders.effects,
        "steps": verdict.steps,
        "repeated_attempts": verdict.repeats,
        "paused_on_entry": verdict.paused_on_entry,
        "limited_runs": len(limited.outcomes),
        "peak_concurrency": limited.peaks,
        "incidents": incidents.happened,
        "faults": faults.counts,
        "violations": violations + verdict.violations,
    }
