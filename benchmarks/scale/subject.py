"""A cluster that is one point: started, cut into its shards, filled, and put under load when it is its turn.

Invariant: nobody splits, merges or moves a shard while anything is measured.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import Counter
from collections.abc import Iterable
from http import HTTPStatus
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import aiohttp

from benchmarks.compare.daemon import memory_of, usage_of
from benchmarks.compare.native import percentiles
from benchmarks.scale.points import Point
from benchmarks.scale.results import Asked, Turn
from kvstore.base.errors import KVError
from kvstore.base.shards import Route
from kvstore.cli.benchmark.load import Load
from kvstore.cli.benchmark.workloads import WORKLOADS, Plan, key_of
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster, until

FILL_BYTES = 256 << 10  # of one frame of the filling
FILL_FRAMES = 8  # under way at once
SPLITS_AT_ONCE = 8
PREPARE_SECONDS_MAX = 300.0
REQUEST_SECONDS_MAX = 20.0
UNTOUCHED = {"rebalance": False, "split_load": 1_000_000_000, "split_bytes": 4096 << 20, "merge_bytes": 0}
PAGES = ("/metrics", "/v1/status", "/v1/shards", "/v1/routes")


class Subject:
    """Used as a context, in which it runs and is ready to be measured."""

    def __init__(self, point: Point, folder: Path) -> None:
        self.point = point
        self.cluster = ProcessCluster(folder, nodes=point.nodes)
        self._exits = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        try:
            await self._exits.enter_async_context(self.cluster)
            self.client: Client = await self._exits.enter_async_context(self.cluster.client())
            timeout = aiohttp.ClientTimeout(total=REQUEST_SECONDS_MAX)
            self._http = await self._exits.enter_async_context(aiohttp.ClientSession(timeout=timeout))
            async with asyncio.timeout(PREPARE_SECONDS_MAX + self.point.keys / 5_000):
                await self._prepare()
        except BaseException:
            await self._exits.aclose()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exits.aclose()

    def pids(self) -> list[int]:
        return [node.pid for node in self.cluster.nodes.values()]

    # -- how it comes to be the point

    async def _prepare(self) -> None:
        point = self.point
        await self._set(UNTOUCHED)
        await self._cut([key_of(point.keys * at // point.shards) for at in range(1, point.shards)])
        if point.nodes > 3:
            await self._set({"rebalance": True, "rest_seconds": 0})
            await until(self._is_balanced, seconds=PREPARE_SECONDS_MAX)
            await self._set({"rebalance": False})
        else:
            await until(self._spread_leaders, seconds=PREPARE_SECONDS_MAX)
        await self._fill()

    async def _set(self, settings: dict[str, Any]) -> None:
        async with self._http.patch(f"http://{self.cluster.endpoints[0]}/v1/settings", json=settings) as response:
            assert response.status == 200, await response.text()

    async def _cut(self, keys: list[bytes]) -> None:
        """At all these keys: first in the middle, then both halves at the same time, and so on."""
        level, shards = [(0, len(keys))], 1
        while cuts := [(low, (low + high) // 2, high) for low, high in level if low < high]:
            at_once = asyncio.Semaphore(SPLITS_AT_ONCE)
            routes = await self._routes(shards)
            shards += len(cuts)
            await asyncio.gather(*(self._split(keys[middle], routes, at_once) for _, middle, _ in cuts))
            level = [half for low, middle, high in cuts for half in ((low, middle), (middle + 1, high))]

    async def _routes(self, shards: int) -> list[Route]:
        """Once a node knows of so many: not all have heard of the last splits yet."""
        while True:
            routes = await self.client.routes()
            if len(routes) == shards:
                return routes
            await asyncio.sleep(0.1)

    async def _split(self, key: bytes, routes: Iterable[Route], at_once: asyncio.Semaphore) -> None:
        shard = next(one.id for one in routes if one.start <= key and (not one.end or key < one.end))
        url = f"http://{self.cluster.endpoints[0]}/v1/shards/{shard}/split"
        async with at_once:
            while True:
                async with self._http.post(url, json={"at": key.decode()}) as response:
                    if response.status != HTTPStatus.SERVICE_UNAVAILABLE:  # others take ids at the same time
                        assert response.status == HTTPStatus.OK, await response.text()
                        return
                await asyncio.sleep(0.1)

    async def _spread_leaders(self) -> bool:
        """Ask for what is not where it is to be; whether all was."""
        names = list(self.cluster.nodes)
        routes = sorted(await self.client.routes(), key=lambda route: route.start)
        wrong = [(route.id, names[at % 3]) for at, route in enumerate(routes) if route.leader != names[at % 3]]
        for shard, name in wrong:
            with contextlib.suppress(TimeoutError):  # a busy machine; it is looked at again
                await self.cluster.transfer(names[0], shard, name)
        return len(routes) == self.point.shards and not wrong

    async def _is_balanced(self) -> bool:
        """Leaders and replicas differ by two at most from node to node, and nothing moves."""
        rows = await self.cluster.get(next(iter(self.cluster.nodes)), "/v1/operators")
        if rows is None or any(row["state"] == "running" for row in rows):
            return False
        routes = await self.client.routes()
        leaders = Counter({name: 0 for name in self.cluster.nodes})
        replicas = Counter(leaders)
        for route in routes:
            leaders[route.leader or ""] += 1
            replicas.update(name for name, _, _ in route.replicas)
        even = all(max(counts.values()) - min(counts.values()) <= 2 for counts in (leaders, replicas))
        return even and len(routes) == self.point.shards and "" not in leaders

    async def _fill(self) -> None:
        point = self.point
        value = bytes(point.value_bytes)
        each = max(1, min(1_000, FILL_BYTES // point.value_bytes))
        firsts = iter(range(0, point.keys, each))

        async def feed() -> None:
            for first in firsts:
                numbers = range(first, min(first + each, point.keys))
                for result in await self.client.put_many([(key_of(at), value) for at in numbers], timeout=60):
                    if isinstance(result, KVError):
                        raise result

        await asyncio.gather(*(feed() for _ in range(FILL_FRAMES)))

    # -- its turns

    async def turn(self, workload: str, *, round: int, seconds: float, warmup: float, others: Others) -> Turn:
        point, rng = self.point, random.Random(round)
        plan = Plan(WORKLOADS[workload], point.keys, "uniform", rng)
        load = Load(self.client, plan, clients=point.callers, value_size=point.value_bytes, rng=rng)
        running = asyncio.create_task(load.run())
        await asyncio.wait([running], timeout=warmup)
        before, client_cpu, foreign = usage_of(self.pids()), time.process_time(), others.seconds()
        load.begin_interval()
        await asyncio.wait([running], timeout=seconds)
        tally = load.begin_interval()
        used, client_cpu = usage_of(self.pids()).since(before), time.process_time() - client_cpu
        foreign = others.seconds() - foreign
        load.stop()
        await running
        p50, p99, _ = percentiles(tally.together())
        return Turn(
            axis=point.axis,
            size=point.size,
            workload=workload,
            round=round,
            callers=point.callers,
            operations=tally.operations,
            seconds=tally.seconds,
            errors=sum(tally.errors.values()),
            p50=p50,
            p99=p99,
            server_cpu=used.cpu,
            client_cpu=client_cpu,
            written=used.written,
            others=max(0.0, foreign) / tally.seconds,
        )

    async def asked(self) -> list[Asked]:
        """What people and monitoring ask a node for: bytes, and CPU of that node for each."""
        told, times = [], 5
        node = next(iter(self.cluster.nodes.values()))
        memory = memory_of(node.pid).anonymous
        for page in PAGES:
            before, size = usage_of([node.pid]), 0
            for _ in range(times):
                async with self._http.get(f"http://{node.address}{page}") as response:
                    size = len(await response.read())
            cpu = usage_of([node.pid]).since(before).cpu / times
            told.append(
                Asked(axis=self.point.axis, size=self.point.size, page=page, bytes=size, cpu=cpu, anonymous=memory)
            )
        return told


class Others:
    """Processor time of everything on this machine that does not belong to the run."""

    def __init__(self, subjects: list[Subject]) -> None:
        self._subjects = subjects

    def seconds(self) -> float:
        fields = [int(one) for one in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]]
        user, nice, system, _idle, _iowait, irq, softirq = fields[:7]
        pids = [pid for subject in self._subjects for pid in subject.pids()]
        return (user + nice + system + irq + softirq) / 100 - usage_of(pids).cpu - time.process_time()
