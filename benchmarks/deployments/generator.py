"""Generates one sample's load. Takes a `Job` as JSON and prints a `Sample` as JSON.

It runs as a script with the measured checkout on PYTHONPATH, so it imports nothing from `benchmarks`.

Invariant: every library runs the same loop. A failed call, or a get without the full value, fails the sample.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import multiprocessing
import os
import random
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from importlib import import_module
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import uvloop

from kvstore.client import Client, SyncClient
from kvstore.system.child_process import tie_to_parent

VALUE = random.Random(1).randbytes(100)
WARMUP_SHARE = 0.25
START_SECONDS_MAX = 30.0
ETCD_MODULES = {
    "etcd-client-py": "etcd_client",
    "grpcio": "grpc",
    "aetcd": "aetcd",
    "etcd3": "etcd3",
    "etcd-sdk-python": "pyetcd",
    "etcd3gw": "etcd3gw",
}
ASYNCHRONOUS = {"Client", "aetcd", "etcd-client-py"}

Calls = tuple[Callable[[bytes, bytes], Any], Callable[[bytes], Any], Callable[[Any], Any]]
"""put, get, and a function that extracts the value from the result of get."""


@dataclass(frozen=True, kw_only=True)
class Job:
    library: str
    endpoints: list[str]
    server_pids: list[int]
    workload: str
    keys: int
    seconds: float
    processes: int
    clients: int  # per process
    callers: int  # per client


@dataclass(frozen=True)
class Sample:
    rate: float
    server_cores: float
    client_cores: float


async def connect(job: Job, stack: AsyncExitStack) -> Calls:
    client: Any
    if job.library == "Client":
        client = await stack.enter_async_context(Client(job.endpoints))
        return client.put, client.get, lambda value: value
    if job.library == "SyncClient":
        client = stack.enter_context(SyncClient(job.endpoints))
        return client.put, client.get, lambda value: value
    module, address = import_module(ETCD_MODULES[job.library]), job.endpoints[0]
    host, port = address.split(":")
    if job.library == "etcd-client-py":
        client = await stack.enter_async_context(module.Client([f"http://{address}"]).connect())
        return client.put, client.get, lambda value: value
    if job.library == "aetcd":
        client = await stack.enter_async_context(module.Client(host, int(port)))
        return client.put, client.get, lambda result: result.value
    if job.library == "grpcio":
        return grpc_stubs(stack.enter_context(module.insecure_channel(address)))
    client = module.client(host, int(port))
    return client.put, client.get, lambda result: result[0]


def grpc_stubs(channel: Any) -> Calls:
    pb = import_module("kvstore.api.etcd.messages")
    put = channel.unary_unary("/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString, pb.PutResponse.FromString)
    get = channel.unary_unary("/etcdserverpb.KV/Range", pb.RangeRequest.SerializeToString, pb.RangeResponse.FromString)
    return (
        lambda key, value: put(pb.PutRequest(key=key, value=value)),
        lambda key: get(pb.RangeRequest(key=key)),
        lambda response: response.kvs[0].value,
    )


def cpu_seconds(pids: list[int]) -> float:
    stats = (Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids)
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


async def generate(job: Job, keys: list[bytes], ready: Barrier) -> Sample:
    next_key = itertools.cycle(keys).__next__
    reading, asynchronous = job.workload == "get", job.library in ASYNCHRONOUS
    marks: list[tuple[float, ...]] = []  # at the start and the end of the measured interval
    done, next_mark = 0, 0.0

    async def caller(put: Any, get: Any, value_of: Any) -> None:
        nonlocal done, next_mark
        while len(marks) < 2:
            result = get(next_key()) if reading else put(next_key(), VALUE)
            if asynchronous:
                result = await result
            if reading and len(value_of(result)) != len(VALUE):
                raise ValueError(f"a get returned {result!r}")
            done += 1
            if (now := time.monotonic()) >= next_mark:
                marks.append((now, done, cpu_seconds(job.server_pids), time.process_time()))
                next_mark = now + job.seconds

    async with AsyncExitStack() as stack:
        clients = [await connect(job, stack) for _ in range(job.clients)]
        for _, get, _ in clients:  # some libraries connect on first use
            first = get(keys[0])
            if asynchronous:
                await first
        ready.wait(START_SECONDS_MAX)
        next_mark = time.monotonic() + job.seconds * WARMUP_SHARE
        await asyncio.gather(*(caller(*calls) for calls in clients for _ in range(job.callers)))
        ready.wait(START_SECONDS_MAX)  # exiting takes CPU from processes that are still measuring
    seconds, *totals = (after - before for before, after in zip(marks[0], marks[1], strict=True))
    return Sample(*(total / seconds for total in totals))


def main() -> None:
    job = Job(**json.loads(sys.argv[1]))
    if job.library in ETCD_MODULES:
        import_module(ETCD_MODULES[job.library])
    keys = [b"key:%012d" % number for number in range(job.keys)]
    random.Random(1).shuffle(keys)
    context, tie = multiprocessing.get_context("fork"), tie_to_parent()
    ready = context.Barrier(job.processes)

    def work(number: int, result: Connection) -> None:
        if tie is not None:
            tie()
        try:
            result.send(uvloop.run(generate(job, keys[number :: job.processes], ready)))
        except BaseException:
            ready.abort()
            raise

    results = []
    for number in range(job.processes):
        reader, writer = context.Pipe(duplex=False)
        context.Process(target=work, args=(number, writer), daemon=True).start()
        writer.close()
        results.append(reader)
    try:
        samples = [reader.recv() for reader in results]
    except EOFError:
        sys.exit(1)  # the worker has printed its error
    total = Sample(sum(one.rate for one in samples), samples[0].server_cores, sum(one.client_cores for one in samples))
    print(json.dumps(asdict(total)))


if __name__ == "__main__":
    main()
