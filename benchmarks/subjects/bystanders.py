"""A lone caller's gets, alone and beside heavy work from another process.

Invariant: gets are timed only while the heavy work runs, and a failed call of either kind fails the subject.
"""

import asyncio
import itertools
import random
import time
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack
from functools import partial

from benchmarks import clusters, etcd
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import VALUE, Call, key_of, milliseconds, native_call, percentile
from benchmarks.processes import SecondProcess, kvctl
from benchmarks.report import MISSING, Table, middle
from benchmarks.run import Run
from kvstore.client import Client
from kvstore.server.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster

LONE_KEY = b"lone"
PAUSE_SECONDS = 0.005  # without it, the many fast gets between two stalls would hide the stalls
VALUE_BYTES = 1_000


async def measure(run: Run) -> list[Table]:
    table = Table(["Gets beside", "p99, same keyspace, ms", "p99, other keyspace, ms", "Heavy work, keys/s"])
    keys = run.size(50_000, 200)
    with SecondProcess() as second:
        async with clusters.both_stores(run, etcd=["etcd", "quiet"]) as (cluster, other):
            await cluster.ask("n1", "PUT", "/v1/keyspaces/other", {})
            await clusters.place_leaders(cluster, ["n1"])  # callers meet only if they share an event loop
            await second.call(asyncio.sleep, 0)  # starts the process
            stores = {"etcd API": [cluster.etcd_address("n1", keyspace) for keyspace in ("etcd", "quiet")]}
            if other:
                stores["etcd itself"] = [await etcd.leader_of(other.addresses)] * 2
            await _beside_lists(run, table, second, stores, keys)
            await _beside_bulk_work(run, table, second, cluster, keys)
    return [table]


async def beside(work: Awaitable[float], gets: Sequence[Call]) -> list[float]:
    """The p99 of each get, then the rate that `work` returns."""
    heavy = asyncio.ensure_future(work)

    async def caller(get: Call) -> float:
        waits: list[float] = []
        while not (waits and heavy.done()):
            waits.append(await milliseconds(get()))
            await asyncio.sleep(PAUSE_SECONDS)
        return percentile(waits, 99)

    return await asyncio.gather(*map(caller, gets), heavy)


async def _beside_lists(run: Run, table: Table, second: SecondProcess, stores: dict[str, list[str]], keys: int) -> None:
    async def sample(address: str, gets: list[Call]) -> list[float]:
        return await beside(second.call(_lists, address, keys, 2 * run.seconds(writes=False)), gets)

    async with AsyncExitStack() as stack:
        sides = {}
        for name, addresses in stores.items():
            await etcd.fill(addresses[0], keys, _value(0))
            gets: list[Call] = []
            for address in addresses:
                connection = await stack.enter_async_context(connect(address))
                await etcd.put(connection, LONE_KEY)
                gets.append(partial(etcd.get, connection, LONE_KEY))
            sides[name] = partial(sample, addresses[0], gets)
        for name, rounds in (await run.alternate(sides)).items():
            table.add(f"Lists of {keys * VALUE_BYTES / 1e6:g} MB, {name}", *map(middle, zip(*rounds, strict=True)))


async def _beside_bulk_work(run: Run, table: Table, second: SecondProcess, cluster: ProcessCluster, keys: int) -> None:
    async def command(*arguments: str) -> float:
        return keys / await milliseconds(kvctl(cluster.endpoints, *arguments)) * 1_000

    records, seconds = run.folder / "records.ndjson", run.seconds(writes=True)
    records.write_bytes(b"".join(b'{"key":"%b","value":"%b"}\n' % (key_of(at), _value(at)) for at in range(keys)))
    async with cluster.client() as same, cluster.client(keyspace="other") as other:
        for kv in same, other:
            await kv.put(LONE_KEY, VALUE)
        gets = [native_call(kv, "get", itertools.repeat(LONE_KEY)) for kv in (same, other)]
        table.add("Nothing", *(await beside(asyncio.sleep(seconds / 2, 0.0), gets))[:2], MISSING)
        table.add("An import", *await beside(command("import", str(records)), gets))
        table.add("Scans", *await beside(second.call(_scans, cluster.endpoints, seconds / 2), gets))


def _value(number: int) -> bytes:
    return random.Random(number).randbytes(VALUE_BYTES // 2).hex().encode()


async def _lists(address: str, keys: int, seconds: float) -> float:
    request = pb.RangeRequest(key=key_of(0), range_end=key_of(keys)).SerializeToString()
    began, listed = time.perf_counter(), 0
    async with connect(address) as connection:
        while not listed or time.perf_counter() - began < seconds:
            if len(await connection.call(etcd.RANGE, request)) < keys * VALUE_BYTES:
                raise GrpcError("a list was incomplete")
            listed += keys
    return listed / (time.perf_counter() - began)


async def _scans(endpoints: list[str], seconds: float) -> float:
    began, scanned = time.perf_counter(), 0
    async with Client(endpoints, timeout=clusters.TIMEOUT_SECONDS) as kv:
        while not scanned or time.perf_counter() - began < seconds:
            scanned += sum([1 async for _ in kv.scan()])
    return scanned / (time.perf_counter() - began)
