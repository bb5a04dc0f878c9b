"""Goodput when callers offer ten times what the nodes can do, and what that costs lease holders."""

import asyncio
import itertools
import random
from collections.abc import Iterator
from contextlib import closing
from functools import partial

from benchmarks import clusters
from benchmarks.load import VALUE
from benchmarks.overload import Frame, Overload, puts
from benchmarks.processes import SecondProcess, on_one_core
from benchmarks.report import Table
from benchmarks.run import Run
from kvstore import operations as ops
from kvstore.client import Client

FACTOR = 10
REST_CONNECTIONS = 8_000  # near a node's limit; each holds one request
FRAME_PUTS, BATCH_PUTS = 16, 100
LEASES, LEASE_SECONDS = 50, 5  # in each of two keyspaces


async def measure(run: Run) -> list[Table]:
    rates = ["Peak/s", "Offered/s", "Sent/s", "Acknowledged/s", "Rejected/s"]
    table = Table(["Load", *rates, "Other errors", "p99, ms", "Node, MiB"])
    seconds, connections = run.seconds(writes=True), run.size(REST_CONNECTIONS, 64)
    loads = {
        "Mixed writes, 64 streams": ("stream", 64, mixed_frames(run.size(4_000, 200))),
        f"REST puts, {connections:,} connections": ("rest", connections, None),
    }
    with SecondProcess() as second:
        async with clusters.kvstore(run) as cluster:
            await cluster.ask("n1", "PUT", "/v1/keyspaces/other", {})
            await clusters.split(cluster, [b"m"])  # the keys of `puts` come before it
            await clusters.place_leaders(cluster, ["n1"])
            async with cluster.client(keyspace="other", timeout=clusters.TIMEOUT_SECONDS) as other:
                holders = asyncio.create_task(second.call(hold_leases, cluster.endpoints))
                await clusters.wait_for(partial(other.get, "held"))
                before = await clusters.elections(cluster)
                for name, (kind, lanes, frames) in loads.items():
                    load = Overload(cluster, kind, lanes=lanes, frame=1, frames=frames)
                    with on_one_core(clusters.pids(cluster)), closing(load):
                        await load.open()
                        peak = await load.capacity(seconds, 64)
                        line = await load.level(FACTOR, FACTOR * peak, 2 * seconds)
                    sent, errors = line.offered - line.unsent, sum(line.other.values())
                    table.add(
                        name, peak, line.offered, sent, line.goodput, round(line.refused), errors, line.p99, line.rss
                    )
                await other.put("stop", b"1")
                effects = Table(["During both loads", "Count"])
                effects.add("Elections", await clusters.elections(cluster) - before)
                effects.add(f"Leases of {LEASE_SECONDS} s lost, of {2 * LEASES}", await holders)
    return [table, effects]


def mixed_frames(count: int) -> Iterator[Frame]:
    """`count` of each kind, encoded in advance: enough that concurrent transactions have different keys."""
    frames, source = [], puts(0)
    for number in range(count):
        batch = ops.Batch(0, list(itertools.islice(source, BATCH_PUTS)))
        txn = ops.Txn(0, [], [ops.Put(0, b"%b/%d" % (side, number), VALUE) for side in (b"a", b"z")])
        frames += [Frame.of(list(itertools.islice(source, FRAME_PUTS))), Frame.of([batch]), Frame.of([txn])]
    random.Random(0).shuffle(frames)
    return itertools.cycle(frames)


async def hold_leases(endpoints: list[str]) -> int:
    """Return how many were lost when the key `stop` appears. A client reports a loss before the store expires it."""
    other = Client(endpoints, keyspace="other", timeout=clusters.TIMEOUT_SECONDS)
    async with Client(endpoints) as same, other:
        leases = [await kv.lease(LEASE_SECONDS).open() for kv in (same, other) for _ in range(LEASES)]
        await other.put("held", b"1")
        while not await other.get("stop"):  # noqa: ASYNC110 (another process writes it)
            await asyncio.sleep(0.5)
        return sum(lease.lost for lease in leases)
