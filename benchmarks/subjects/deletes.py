"""One etcd DeleteRange of many keys, with a watcher of all of them, and what it costs other callers.

Invariant: the subject fails unless the delete takes one revision and the watcher gets every event.
"""

import asyncio
import os
import time
from collections.abc import Awaitable
from functools import partial

from benchmarks import clusters, etcd
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import Call, key_of, milliseconds, percentile
from benchmarks.processes import SecondProcess, memory_mib
from benchmarks.report import MISSING, Table
from benchmarks.run import Run
from benchmarks.subjects.bystanders import LONE_KEY, PAUSE_SECONDS
from kvstore.base.limits import KIB
from kvstore.server.api.etcd import messages as pb

SAMPLE_SECONDS = 0.1


async def measure(run: Run) -> list[Table]:
    keys = run.size(500_000, 6_000)
    columns = ["Response, s", "Events, s", "Peak memory by node, MiB", "Elections"]
    table = Table([f"{keys:,} keys of 1 KiB", *columns, "Get p99, other keyspace, ms", "Put p99, other key, ms"])
    with SecondProcess() as second:
        async with clusters.kvstore(run, etcd=["etcd", "quiet"]) as cluster:
            for keyspace in ("etcd", "quiet"):  # waits until the nodes have created them
                await etcd.leader_of([cluster.etcd_address(name, keyspace) for name in cluster.nodes])
            await clusters.place_leaders(cluster, ["n1"])  # callers meet only if they share an event loop
            await second.call(asyncio.sleep, 0)  # starts the process
            await clusters.fill(cluster, keys, lambda _: os.urandom(KIB), keyspace="etcd")
            async with (
                connect(cluster.etcd_address("n1", "quiet")) as quiet,
                connect(cluster.etcd_address("n1", "etcd")) as neighbour,
            ):
                await etcd.put(quiet, LONE_KEY)
                calls: list[Call] = [partial(etcd.get, quiet, LONE_KEY), partial(etcd.put, neighbour, LONE_KEY)]
                beside = partial(_beside, calls, clusters.pids(cluster))
                _, memory, p99s = await beside(asyncio.sleep(run.seconds(writes=False), (0.0, 0.0)))
                table.add("Idle", MISSING, MISSING, memory, MISSING, *p99s)
                terms = await clusters.elections(cluster)
                addresses = [cluster.etcd_address(name, "etcd") for name in ("n1", "n2")]
                seconds, memory, p99s = await beside(second.call(_delete, *addresses, keys))
                table.add("DeleteRange", *seconds, memory, await clusters.elections(cluster) - terms, *p99s)
    return [table]


async def _beside(
    calls: list[Call], pids: list[int], work: Awaitable[tuple[float, float]]
) -> tuple[tuple[float, float], str, list[float]]:
    """The result of `work`, and meanwhile each node's peak memory and the p99 of each call."""
    heavy = asyncio.ensure_future(work)
    peaks = dict.fromkeys(pids, 0.0)

    async def p99(call: Call) -> float:
        waits: list[float] = []
        while not (waits and heavy.done()):
            waits.append(await milliseconds(call()))
            await asyncio.sleep(PAUSE_SECONDS)
        return percentile(waits, 99)

    p99s = asyncio.gather(*map(p99, calls))
    while not p99s.done():
        peaks = {pid: max(peak, memory_mib([pid])) for pid, peak in peaks.items()}
        await asyncio.wait([p99s], timeout=SAMPLE_SECONDS)
    return await heavy, ", ".join(f"{peak:.0f}" for peak in peaks.values()), await p99s


async def _delete(address: str, watch_address: str, keys: int) -> tuple[float, float]:
    """Seconds until the response, and until the watcher has the events."""
    span = {"key": key_of(0), "range_end": key_of(keys)}
    messages: asyncio.Queue[bytes] = asyncio.Queue()
    async with connect(address) as connection, connect(watch_address) as watcher:
        stream = watcher.open_stream("/etcdserverpb.Watch/Watch", messages.put_nowait)
        watcher.send(stream, pb.WatchRequest(create_request=span).SerializeToString())
        await messages.get()
        began = time.perf_counter()
        request = pb.DeleteRangeRequest(**span).SerializeToString()
        response = pb.DeleteRangeResponse.FromString(await connection.call("/etcdserverpb.KV/DeleteRange", request))
        answered = time.perf_counter() - began
        async with asyncio.timeout(clusters.TIMEOUT_SECONDS):
            data = await messages.get()
        delivered = time.perf_counter() - began
    events = pb.WatchResponse.FromString(data).events
    found = {one.kv.mod_revision for one in events}, response.deleted, len(events)
    if found != ({response.header.revision}, keys, keys):
        raise GrpcError(f"the revisions, deleted keys and events were {found}")
    return answered, delivered
