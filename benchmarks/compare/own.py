"""This store: three `kvstore serve`, driven by its Python client, the load of `kvctl bench` in this process."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from benchmarks.compare import native
from benchmarks.compare.daemon import usage_of
from benchmarks.compare.loads import BULK_SECONDS_MAX, bulk_outcome, by_native, outcome
from benchmarks.compare.prober import PUT_EVERY_SECONDS, WAIT_SECONDS_MAX
from benchmarks.compare.store import Outcome
from benchmarks.compare.workloads import VALUE_BYTES, WORKLOADS, Spec, batches, key_of, values
from kvstore import __version__
from kvstore.base.errors import KVError
from kvstore.cli.benchmark.load import Load, Tally
from kvstore.cli.benchmark.workloads import Kind, Operation, Plan
from kvstore.cli.transfer.bulk import put_all
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster

BULK_CHUNK, BULK_FRAMES = 1_000, 8  # those of kvctl import


class _SpecPlan(Plan):
    """The operations of a spec, for Load."""

    def __init__(self, spec: Spec) -> None:
        super().__init__(WORKLOADS[spec.workload], spec.keys, "uniform", random.Random(spec.turn))
        self._spec = spec

    def operations(self) -> Iterator[Operation]:
        return self._spec.operations()


class Own:
    """See Store."""

    fails_over = True

    def __init__(self, folder: Path, *, lease: bool = False) -> None:
        """`lease`: reads are answered by the leader's lease; such a store is there for workloads of reads only."""
        self.name = "kvstore-lease" if lease else "kvstore"
        self.version = __version__
        self.workloads = frozenset({"get"} if lease else WORKLOADS)
        self.fails_over = not lease
        self._folder = folder
        self._cluster = ProcessCluster(folder, flags=["--read-mode", "lease" if lease else "index"])
        self._client: Client | None = None

    async def __aenter__(self) -> Self:
        await self._cluster.__aenter__()
        try:
            self._client = await self._cluster.client().__aenter__()
        except BaseException:
            await self._cluster.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            if self._client is not None:
                await self._client.__aexit__(None, None, None)
        finally:
            await self._cluster.__aexit__()

    def pids(self) -> list[int]:
        return [node.pid for node in self._cluster.nodes.values() if node.running]

    async def load(self, spec: Spec) -> Outcome:
        assert self._client is not None
        rng = random.Random(spec.turn)
        load = Load(self._client, _SpecPlan(spec), clients=spec.callers, value_size=VALUE_BYTES, rng=rng)
        running = asyncio.create_task(load.run())
        pids = self.pids()
        await asyncio.wait([running], timeout=spec.warmup)
        before, cpu = usage_of(pids), time.process_time()
        load.begin_interval()
        await asyncio.wait([running], timeout=spec.seconds)
        tally = load.begin_interval()
        cpu, used = time.process_time() - cpu, usage_of(pids).since(before)
        load.stop()
        await running
        return outcome(tally, used, cpu, "kvstore.client")

    async def bulk(self, *, total: int, existing: int) -> Outcome:
        """As `kvctl import` does it."""
        client, pids = self._client, self.pids()
        assert client is not None
        left = batches(total, BULK_CHUNK)  # of all frames together
        tally = Tally(begun=time.perf_counter())

        async def put() -> None:
            for batch in left:
                begun = time.perf_counter_ns()
                await put_all(client, batch)
                tally.latencies[Kind.UPDATE].record(time.perf_counter_ns() - begun)

        before, cpu = usage_of(pids), time.process_time()
        async with asyncio.timeout(BULK_SECONDS_MAX), asyncio.TaskGroup() as group:
            for _ in range(BULK_FRAMES):
                group.create_task(put())
        tally.ended = time.perf_counter()
        cpu, used = time.process_time() - cpu, usage_of(pids).since(before)
        return bulk_outcome(total, tally, used, cpu, "kvstore.client, put_many of 1,000")

    async def web(self, spec: Spec) -> Outcome | None:
        """REST, at the leader."""
        if spec.workload == "put":
            body = values()[0].hex()[:VALUE_BYTES]
            make = f"return wrk.format('PUT', '/v1/kv/default/' .. key, nil, '{body}')"
        else:
            make = "return wrk.format('GET', '/v1/kv/default/' .. key)"
        leader = self._cluster[await self._cluster.leader()]
        told = native.wrk(leader.address, make, keys=spec.keys, seconds=spec.seconds, folder=self._folder)
        return await by_native(told, self.pids(), "wrk")

    async def failover(self) -> float:
        cluster = self._cluster
        leader = await cluster.leader()
        left = [node.address for name, node in cluster.nodes.items() if name != leader]
        accepted = asyncio.Event()

        async def put(client: Client) -> None:
            try:
                await client.put(key_of(0), values()[0], timeout=WAIT_SECONDS_MAX)
            except KVError:
                return
            accepted.set()

        async def probe(client: Client, group: asyncio.TaskGroup) -> None:
            while not accepted.is_set():
                group.create_task(put(client))
                await asyncio.sleep(PUT_EVERY_SECONDS)

        began = time.monotonic()
        await cluster[leader].kill()
        async with asyncio.timeout(WAIT_SECONDS_MAX), Client(left) as client, asyncio.TaskGroup() as group:
            group.create_task(probe(client, group))
            await accepted.wait()
            waited = time.monotonic() - began
        await cluster.start(leader)
        await cluster.wait_ready()
        return waited
