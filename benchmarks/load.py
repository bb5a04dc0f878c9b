"""Keys, values and the closed loop that every throughput figure comes from.

As a script, it prints one sample taken with the client on PYTHONPATH. That may be another commit's, so this module
imports only kvstore's public client.

Invariant: a failed call, or a get without the full value, fails the sample.
"""

import asyncio
import itertools
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import uvloop

import kvstore
from kvstore.client import Client

VALUE = random.Random(1).randbytes(100)
WARMUP_SECONDS = 0.25
STRIDE = 61_813  # a prime, so stepping by it visits every key, in scattered order

Call = Callable[[], Awaitable[object]]


class Sample(NamedTuple):
    rate: float  # operations per second
    p50: float  # ms
    p99: float
    cpu: float  # µs per operation, of all servers


def key_of(number: int) -> bytes:
    return b"key:%012d" % number


def scattered_keys(count: int) -> Iterator[bytes]:
    return (key_of(number % count) for number in itertools.count(random.randrange(count), STRIDE))


def percentile(values: Iterable[float], rank: float) -> float:
    ordered = sorted(values)
    return ordered[min(int(len(ordered) * rank / 100), len(ordered) - 1)]


def cpu_seconds(pids: Iterable[int]) -> float:
    stats = (Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids)
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


async def milliseconds(work: Awaitable[object]) -> float:
    began = time.perf_counter()
    await work
    return (time.perf_counter() - began) * 1_000


async def closed_loop(calls: Sequence[Call], seconds: float, pids: Sequence[int] = ()) -> Sample:
    """Each call is repeated by a caller of its own. Calls that complete after the warm-up count."""
    latencies: list[float] = []
    running, clock = True, time.perf_counter

    async def caller(call: Call) -> None:
        while running:
            began = clock()
            await call()
            latencies.append(clock() - began)

    async with asyncio.TaskGroup() as group:
        for call in calls:
            group.create_task(caller(call))
        await asyncio.sleep(min(WARMUP_SECONDS, seconds))
        latencies.clear()
        cpu, began = cpu_seconds(pids), clock()
        while not latencies:  # noqa: ASYNC110 (repeats only if a stall outlasts the round)
            await asyncio.sleep(seconds)
        counted, elapsed, cpu = latencies[:], clock() - began, cpu_seconds(pids) - cpu
        running = False
    p50, p99 = (percentile(counted, rank) * 1_000 for rank in (50, 99))
    return Sample(len(counted) / elapsed, p50, p99, cpu / len(counted) * 1e6)


def native_call(kv: Client, workload: str, keys: Iterator[bytes]) -> Call:
    async def put() -> None:
        await kv.put(next(keys), VALUE)

    async def get() -> None:
        if await kv.get(next(keys)) != VALUE:
            raise RuntimeError("a get returned the wrong value")

    return {"put": put, "get": get}[workload]


async def _main(
    checkout: str, endpoints: list[str], pids: list[int], workload: str, callers: int, keys: int, seconds: float
) -> None:
    if not Path(kvstore.__file__).is_relative_to(checkout):
        sys.exit(f"imported {kvstore.__file__} instead of the client in {checkout}")
    async with Client(endpoints) as kv:
        await kv.get(key_of(0))
        print(json.dumps(await closed_loop([native_call(kv, workload, scattered_keys(keys))] * callers, seconds, pids)))


if __name__ == "__main__":
    uvloop.run(_main(*json.loads(sys.argv[1])))
