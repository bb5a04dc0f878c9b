"""A tenant's p99 latency, alone and beside a tenant that sends ten times its rate limit.

    python -m benchmarks.tenants [--limit 200] [--rounds 4] [--seconds 4]

Three node processes; the conditions alternate. A third one, with the neighbour just at its limit, separates the cost of
its admitted writes from that of the refusals. The quiet tenant puts 200 keys per second through the client, timed
from when each was started, whether or not earlier ones have finished. The noisy one runs in another process, sends
single REST puts to all nodes and ignores Retry-After. The exit code is 1 if the p99 more than doubles.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import uvloop

from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster

QUIET_RATE = 200
CONNECTIONS_PER_NODE = 16
WARM_SECONDS = 1.0  # not measured: the noisy tenant spends its saved-up burst
VALUE = b"x" * 100
RATIO_MAX = 2.0


async def _paced(rate: int, seconds: float, request: Callable[[int], Coroutine[Any, Any, None]]) -> None:
    began = time.perf_counter()
    async with asyncio.TaskGroup() as tasks:
        for number in range(int(rate * seconds)):
            if (early := began + number / rate - time.perf_counter()) > 0:
                await asyncio.sleep(max(early, 0.001))
            tasks.create_task(request(number))


async def _quiet(kv: Client, seconds: float) -> list[float]:
    latencies = []

    async def put(number: int) -> None:
        began = time.perf_counter()
        await kv.put(f"key-{number}", VALUE)
        latencies.append((time.perf_counter() - began) * 1_000)

    await _paced(QUIET_RATE, seconds, put)
    return latencies


async def _noisy(addresses: list[str], rate: int, seconds: float) -> Counter[int]:
    """Responses by status, within the measured time. Plain sockets leave more of the machine to the nodes."""
    idle: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
    for address in addresses * CONNECTIONS_PER_NODE:
        idle.put_nowait(await asyncio.open_connection(*address.rsplit(":", 1)))
    statuses: Counter[int] = Counter()
    measured_from = time.perf_counter() + WARM_SECONDS

    async def put(number: int) -> None:
        reader, writer = await idle.get()
        request = b"PUT /v1/kv/noisy/%d HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s"
        writer.write(request % (number, len(VALUE), VALUE))
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(int(head.partition(b"Content-Length:")[2].split()[0]))
        statuses[int(head[9:12])] += 0 <= time.perf_counter() - measured_from < seconds
        idle.put_nowait((reader, writer))

    await _paced(rate, WARM_SECONDS + seconds, put)
    while not idle.empty():
        idle.get_nowait()[1].close()
    return statuses


def _run_noisy(addresses: list[str], rate: int, seconds: float) -> Counter[int]:
    return uvloop.run(_noisy(addresses, rate, seconds))


async def run(limit: int, rounds: int, seconds: float) -> bool:
    loop = asyncio.get_running_loop()
    alone: list[float] = []
    at_limit: list[float] = []
    beside: list[float] = []
    statuses: Counter[int] = Counter()
    with (
        tempfile.TemporaryDirectory(prefix="kvstore-tenants-") as folder,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        async with ProcessCluster(Path(folder)) as cluster, cluster.client() as kv:
            await cluster.keep_leaders()
            await cluster.ask("n1", "PUT", "/v1/keyspaces/noisy", {})
            await cluster.ask("n1", "PATCH", "/v1/keyspaces/noisy", {"rate_limit": limit})
            addresses = [endpoint.removeprefix("http://") for endpoint in cluster.endpoints]
            await asyncio.gather(loop.run_in_executor(pool, _run_noisy, addresses, limit, 0), _quiet(kv, WARM_SECONDS))
            for _ in range(rounds):
                alone += await _quiet(kv, seconds)
                noise = loop.run_in_executor(pool, _run_noisy, addresses, limit, seconds)
                await _quiet(kv, WARM_SECONDS)
                at_limit += await _quiet(kv, seconds)
                await noise
                noise = loop.run_in_executor(pool, _run_noisy, addresses, 10 * limit, seconds)
                await _quiet(kv, WARM_SECONDS)
                beside += await _quiet(kv, seconds)
                statuses += await noise
    p99 = [statistics.quantiles(latencies, n=100)[98] for latencies in (alone, beside, at_limit)]
    print(f"alone:  p50 {statistics.median(alone):.2f} ms, p99 {p99[0]:.2f} ms")
    print(f"at its limit: p50 {statistics.median(at_limit):.2f} ms, p99 {p99[2]:.2f} ms")
    print(f"beside: p50 {statistics.median(beside):.2f} ms, p99 {p99[1]:.2f} ms")
    sent, admitted = statuses.total() / (rounds * seconds), statuses[200] / (rounds * seconds)
    print(f"noisy:  limit {limit}/s, sent {sent:.0f}/s, admitted {admitted:.0f}/s, statuses {dict(statuses)}")
    print(f"p99 ratio {p99[1] / p99[0]:.2f} (target: at most {RATIO_MAX})")
    valid = sent >= 9 * limit and set(statuses) == {200, 429}
    if not valid:
        print("invalid run: the noisy tenant missed its rate or got other errors")
    return valid and p99[1] <= RATIO_MAX * p99[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--limit", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=4.0)
    arguments = parser.parse_args()
    raise SystemExit(0 if uvloop.run(run(arguments.limit, arguments.rounds, arguments.seconds)) else 1)


if __name__ == "__main__":
    main()
