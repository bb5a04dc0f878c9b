"""A lone caller's gets, alone and beside heavy work from another process.

Invariant: gets are timed only while the heavy work runs, and a failed call of either kind fails the part.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial

from benchmarks.backup import kvctl
from benchmarks.bystanders.run import LEADER, TIMEOUT_SECONDS, Run, SecondProcess
from benchmarks.compare.etcd import Etcd
from benchmarks.compare.etcd_wire import PUT, RANGE, TXN
from benchmarks.compare.native import installed
from benchmarks.compare.wire import WireError
from benchmarks.compare.workloads import key_of
from benchmarks.etcd_api.unary import UnaryClient, connect
from kvstore.api.etcd import messages as pb
from kvstore.client import Client, Put

PLACES = "same keyspace", "other keyspace"
LONE_KEY = b"lone"
PAUSE_SECONDS = 0.005  # without it, the many fast gets between two stalls would hide the stalls
VALUE_BYTES = 1_000
TXN_PUTS = 15  # they fit in one HTTP/2 frame
FILLERS = 16
BATCHES, BATCH_PUTS = 16, 1_000

Get = Callable[[], Awaitable[object]]


async def beside(name: str, work: Awaitable[float | None], gets: Mapping[str, Get], unit: str = "") -> dict[str, float]:
    """Each of `gets` has one caller until `work` returns its rate."""
    heavy = asyncio.ensure_future(work)

    async def caller(get: Get) -> list[float]:
        waits: list[float] = []
        while not (waits and heavy.done()):
            began = time.perf_counter()
            if not await get():
                raise WireError("a get returned no value")
            waits.append((time.perf_counter() - began) * 1_000)
            await asyncio.sleep(PAUSE_SECONDS)
        return sorted(waits)

    rate, samples = await asyncio.gather(heavy, asyncio.gather(*map(caller, gets.values())))
    figures = {}
    for place, waits in zip(gets, samples, strict=True):
        figures[f"{name}: get p99, {place}, ms"] = waits[int(len(waits) * 0.99)]
    figures[f"{name}: slowest get, ms"] = max(waits[-1] for waits in samples)
    return figures if rate is None else {**figures, f"{name}: {unit}": rate}


async def _repeat(seconds: float, once: Callable[[], Awaitable[float]], callers: int = 1) -> float:
    """The sum of what `once` returns, per second."""
    began = time.perf_counter()

    async def caller() -> float:
        total = await once()
        while time.perf_counter() - began < seconds:
            total += await once()
        return total

    return sum(await asyncio.gather(*(caller() for _ in range(callers)))) / (time.perf_counter() - began)


def _value(number: int) -> bytes:
    return random.Random(number).randbytes(VALUE_BYTES // 2).hex().encode()


# -- the etcd API


async def beside_lists(run: Run) -> None:
    """etcd has no keyspaces, so both of its callers use the one store."""
    sizes, name = run.sizes, f"Lists of {run.sizes.keys * VALUE_BYTES / 1e6:g} MB"
    async with AsyncExitStack() as stack:
        second = stack.enter_context(SecondProcess())
        cluster = await stack.enter_async_context(run.cluster(etcd=("etcd", "quiet")))
        stores = {"kvstore": [cluster.etcd_address(LEADER, keyspace) for keyspace in ("etcd", "quiet")]}
        if installed("etcd"):
            host, port = await (await stack.enter_async_context(Etcd(run.folder))).leader_address()
            stores["etcd"] = [f"{host}:{port}"] * 2
        gets: dict[str, dict[str, Get]] = {store: {} for store in stores}
        for store, addresses in stores.items():
            await second.call(_fill, addresses[0], sizes.keys)
            for place, address in zip(PLACES, addresses, strict=True):
                client = await stack.enter_async_context(connect(address))
                await client.call(PUT, pb.PutRequest(key=LONE_KEY, value=b"value"))
                gets[store][place] = partial(_etcd_get, client)
        for number in range(sizes.rounds):
            for store in reversed(stores) if number % 2 else stores:
                run.report.add(store, await beside("etcd API, idle", asyncio.sleep(sizes.seconds / 2), gets[store]))
                lists = second.call(_lists, stores[store][0], sizes.keys, sizes.seconds)
                run.report.add(store, await beside(name, lists, gets[store], "lists per second"))


async def _etcd_get(client: UnaryClient) -> object:
    return pb.RangeResponse.FromString(await client.call(RANGE, pb.RangeRequest(key=LONE_KEY))).kvs


async def _fill(address: str, keys: int) -> None:
    firsts = iter(range(0, keys, TXN_PUTS))

    async def filler() -> None:
        async with connect(address) as client:
            for first in firsts:
                numbers = range(first, min(first + TXN_PUTS, keys))
                puts = [{"request_put": {"key": key_of(at), "value": _value(at)}} for at in numbers]
                await client.call(TXN, pb.TxnRequest(success=puts))

    await asyncio.gather(*(filler() for _ in range(FILLERS)))


async def _lists(address: str, keys: int, seconds: float) -> float:
    async def once() -> float:
        async with connect(address) as client:  # a connection receives at most 2 GiB
            size = len(await client.call(RANGE, pb.RangeRequest(key=key_of(0), range_end=key_of(keys))))
        if size < keys * VALUE_BYTES:
            raise WireError(f"a list of {keys} keys had only {size} bytes")
        return 1

    return await _repeat(seconds, once)


# -- the native API


async def beside_bulk_work(run: Run) -> None:
    sizes, records = run.sizes, run.folder / "records.ndjson"
    records.write_bytes(b"".join(b'{"key":"%b","value":"%b"}\n' % (key_of(at), _value(at)) for at in range(sizes.keys)))
    async with AsyncExitStack() as stack:
        second = stack.enter_context(SecondProcess())
        cluster = await stack.enter_async_context(run.cluster())
        gets: dict[str, Get] = {}
        for place, keyspace in zip(PLACES, ("default", "other"), strict=True):
            kv = await stack.enter_async_context(cluster.client(keyspace=keyspace, timeout=TIMEOUT_SECONDS))
            await kv.put(LONE_KEY, b"value")
            gets[place] = partial(kv.get, LONE_KEY)

        async def command(*arguments: str) -> float:
            began = time.perf_counter()
            await kvctl(cluster.endpoints, *arguments)
            return sizes.keys / (time.perf_counter() - began)

        await second.call(_scans, cluster.endpoints, 0)  # starts the process
        for number in range(sizes.rounds):
            run.report.add("kvstore", await beside("Native API, idle", asyncio.sleep(sizes.seconds / 2), gets))
            for name, work in {
                "Import": partial(command, "import", str(records)),
                "Scans": partial(second.call, _scans, cluster.endpoints, sizes.seconds),
                "Backup": partial(command, "backup", str(run.folder / f"backup-{number}")),
                "Batches": partial(second.call, _batches, cluster.endpoints, sizes.seconds),
            }.items():
                run.report.add("kvstore", await beside(name, work(), gets, "keys per second"))
            async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
                await kv.delete_range(prefix="batch/")


async def _scans(endpoints: list[str], seconds: float) -> float:
    async def once() -> float:
        return sum([1 async for _ in kv.scan()])

    async with Client(endpoints, timeout=TIMEOUT_SECONDS) as kv:
        return await _repeat(seconds, once)


async def _batches(endpoints: list[str], seconds: float) -> float:
    puts = [Put(0, b"batch/%06d" % at, b"v" * 100) for at in range(BATCH_PUTS)]

    async def once() -> float:
        await kv.batch(puts)
        return len(puts)

    async with Client(endpoints, timeout=TIMEOUT_SECONDS) as kv:
        return await _repeat(seconds, once, BATCHES)
