"""Three-step workflows on each system in turn, under the same loads."""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.compare.page import number_text, table
from benchmarks.workflows.processes import Child, application

LONE = (1, 1)
LOADS = (LONE, (1, 16), (1, 64), (2, 16), (2, 64))  # application processes (ascending), callers in total
PAUSE_SECONDS = 0.2  # for the previous system's deferred work


@dataclass(frozen=True)
class Server:
    address: str
    python: str | Path  # an interpreter that has its SDK


@dataclass
class Samples:
    rates: list[float] = field(default_factory=list)
    latencies: list[float] = field(default_factory=list)

    async def add(self, applications: Sequence[Child], callers: int, seconds: float) -> None:
        began = time.perf_counter()
        parts = await asyncio.gather(*(child.load(callers // len(applications), seconds) for child in applications))
        self.rates.append(sum(map(len, parts)) / (time.perf_counter() - began))
        self.latencies.extend(latency for part in parts for latency in part)

    @property
    def rate(self) -> float:
        return statistics.median(self.rates)

    def rate_text(self) -> str:
        return f"{self.rate:,.0f} ({min(self.rates):,.0f}–{max(self.rates):,.0f})"

    def latency_text(self, percentile: int) -> str:
        return number_text(1000 * sorted(self.latencies)[len(self.latencies) * percentile // 100])


async def measure(servers: Mapping[str, Server], folder: Path, *, rounds: int, seconds: float) -> str:
    results = {name: {load: Samples() for load in LOADS} for name in servers}
    running: dict[str, list[Child]] = {name: [] for name in servers}
    versions, order = {}, list(servers)
    async with contextlib.AsyncExitStack() as stack:
        for processes, callers in LOADS:
            for name, server in servers.items():
                while len(running[name]) < processes:
                    starting = application(name, server.python, server.address, folder)
                    child, versions[name] = await stack.enter_async_context(starting)
                    await child.load(32, seconds / 2)  # fill connection pools and caches
                    running[name].append(child)
            for _ in range(rounds):
                for name in order:
                    await asyncio.sleep(PAUSE_SECONDS)
                    samples = results[name][processes, callers]
                    await samples.add(running[name], callers, seconds)
                    print(f"{name}, {processes=}, {callers=}: {samples.rates[-1]:.0f}/s", file=sys.stderr)
                order.append(order.pop(0))
    return f"{', '.join(dict.fromkeys(versions.values()))}\n\n{report(results)}"


def report(results: Mapping[str, Mapping[tuple[int, int], Samples]]) -> str:
    rows = [
        ["Workflows/s", *map(str, load), *(loads[load].rate_text() for loads in results.values())]
        for load in LOADS
        if load != LONE
    ]
    rows += [
        [f"Latency p{rank}, ms", "1", "1", *(loads[LONE].latency_text(rank) for loads in results.values())]
        for rank in (50, 90)
    ]
    text = table(["Measurement", ">Processes", ">Callers", *(f">{name}" for name in results)], rows)
    best = {name: max(samples.rate for samples in loads.values()) for name, loads in results.items()}
    own = [name for name in best if name.startswith("kvstore")]
    ratios = [
        f"The best throughput of {name} is {best[name] / best[other]:.1f} times {other}'s best."
        for name in own
        for other in best
        if other not in own
    ]
    return "\n".join([text, "", *ratios])
