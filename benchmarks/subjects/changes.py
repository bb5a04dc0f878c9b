"""What failover, splits, membership changes and backups take, and what they cost a steady writer."""

import asyncio
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial

from benchmarks import clusters, etcd
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import Call, key_of, milliseconds, percentile, scattered_keys
from benchmarks.processes import kvctl
from benchmarks.report import BESIDE_ETCD, MISSING, Table
from benchmarks.run import Run
from kvstore.client import Client, KVError
from kvstore.testing.process_cluster import ProcessCluster

PROBE_SECONDS = 0.01
STEADY_SECONDS = 12  # after the last fault; a node that was recently slow gets the whole election timeout
PUTS_PER_SECOND = 500
DEAD_AFTER_SECONDS = 5
COLUMNS = ["Duration, s", "Put p99, ms", "Slowest put, ms", "Failed puts"]


async def measure(run: Run) -> list[Table]:
    failover = Table(["Writes resume after, s", *BESIDE_ETCD[1:]])
    async with clusters.both_stores(run) as (cluster, other):
        for label, fault in ("Leader killed", signal.SIGKILL), ("Leader frozen", signal.SIGSTOP):
            sides = {"kvstore": partial(_fail_kvstore, cluster, fault)}
            if other:
                sides["etcd"] = partial(_fail_etcd, other, fault)
            failover.add_beside_etcd(label, await run.alternate(sides))
    return [failover, await _membership(run)]


async def _recovery(pid: int, fault: signal.Signals, puts: Sequence[Call]) -> float:
    """Seconds until a put that began after the fault succeeds. A put that hangs does not delay the next one."""
    accepted: list[float] = []

    async def attempt(put: Call) -> None:
        with suppress(KVError, GrpcError):
            await put()
            accepted.append(time.perf_counter())

    await asyncio.gather(*(put() for put in puts))
    await asyncio.sleep(0.5)
    began, attempts = time.perf_counter(), []
    os.kill(pid, fault)
    async with asyncio.timeout(clusters.TIMEOUT_SECONDS), asyncio.TaskGroup() as group:
        while not accepted:
            await asyncio.sleep(PROBE_SECONDS)
            attempts += [group.create_task(attempt(put)) for put in puts]
        for task in attempts:
            task.cancel()
    return accepted[0] - began


async def _fail_kvstore(cluster: ProcessCluster, fault: signal.Signals) -> float:
    if fault == signal.SIGSTOP:
        await asyncio.sleep(STEADY_SECONDS)
    leader = cluster[await cluster.leader()]
    async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        seconds = await _recovery(leader.pid, fault, [partial(kv.put, b"probe", b"1")])
        if fault == signal.SIGKILL:
            await leader.ended()
            await leader.start()
        else:
            leader.send(signal.SIGCONT)
    await cluster.wait_ready()
    return seconds


async def _fail_etcd(cluster: etcd.Etcd, fault: signal.Signals) -> float:
    number = cluster.addresses.index(await etcd.leader_of(cluster.addresses))
    leader = cluster.members[number]
    async with AsyncExitStack() as stack:
        survivors = [address for at, address in enumerate(cluster.addresses) if at != number]
        pool = [await stack.enter_async_context(connect(address)) for address in survivors]
        seconds = await _recovery(leader.pid, fault, [partial(etcd.put, one, b"probe", b"1") for one in pool])
    if fault == signal.SIGKILL:
        await leader.wait()
        await cluster.start(number)
    else:
        leader.send_signal(signal.SIGCONT)
    await etcd.leader_of(cluster.addresses)
    return seconds


def _value(number: int) -> bytes:
    """1 kB that compresses to half."""
    return random.Random(number).randbytes(500) + bytes(500)


async def _under_load(
    run: Run, table: Table, kv: Client, keys: Iterator[bytes], label: str, work: Awaitable[object]
) -> None:
    table.add(label, *await beside_puts(run, kv, keys, work))


async def beside_puts(run: Run, kv: Client, keys: Iterator[bytes], work: Awaitable[object]) -> list[float]:
    """COLUMNS for `work`. Puts start on schedule, and their latency counts from then, so a stall is fully seen."""
    waits: list[float] = []
    failed, value = 0, _value(0)

    async def put(due: float) -> None:
        nonlocal failed
        try:
            await kv.put(next(keys), value)
        except KVError:
            failed += 1
        waits.append((time.perf_counter() - due) * 1_000)

    async with asyncio.TaskGroup() as group:
        duration, due = group.create_task(milliseconds(work)), time.perf_counter()
        while not duration.done():
            group.create_task(put(min(due, time.perf_counter())))
            due += 1 / (20 if run.scale == "smoke" else PUTS_PER_SECOND)
            await asyncio.sleep(max(0, due - time.perf_counter()))
    return [duration.result() / 1_000, percentile(waits, 99), max(waits), failed]


async def _membership(run: Run) -> Table:
    keys, count = run.size(48_000, 400), run.size(24, 12)
    table = Table([f"{count} shards, {keys / 1_000:g} MB", *COLUMNS])

    async def splits() -> None:
        for route in [route for route in await kv.routes() if route.start][:5]:
            await cluster.ask("n1", "POST", f"/v1/shards/{route.id}/split", {"at": route.start.decode() + "5"})

    async def without(name: str) -> bool:
        rows = await clusters.shards(cluster)
        return bool(rows) and all(one["node"] != name for row in rows for one in row["replicas"])

    async def change(begin: Call, done: Callable[[], Awaitable[object]]) -> None:
        await begin()
        await clusters.wait_for(done)

    async with clusters.kvstore(run) as cluster, cluster.client() as kv:
        await clusters.spread(cluster, count, keys)
        await clusters.fill(cluster, keys, _value)
        await kv.get(key_of(0))
        row = partial(_under_load, run, table, kv, scattered_keys(keys))
        await row("No change", asyncio.sleep(run.seconds(writes=True)))
        await row("Five splits", splits())
        await clusters.configure(cluster, rebalance=True, dead_after_seconds=DEAD_AFTER_SECONDS)
        balanced, drain = partial(clusters.balanced, cluster), "/v1/members/n2/drain"
        await row("A fourth node joins", change(cluster.joining("n4").start, balanced))
        await row("A node is drained", change(partial(cluster.ask, "n1", "POST", drain), partial(without, "n2")))
        await change(partial(cluster.ask, "n1", "DELETE", drain), balanced)
        await row("A node is lost", change(partial(cluster.kill, "n3"), partial(without, "n3")))
    return table


async def backup(run: Run) -> list[Table]:
    keys, files = run.size(100_000, 500), run.folder / "backup"
    table = Table([f"{keys / 1_000:g} MB", *COLUMNS])
    async with clusters.kvstore(run) as cluster, cluster.client() as kv:
        await clusters.fill(cluster, keys, _value)
        await asyncio.sleep(run.seconds(writes=True))  # for the last flush
        await kv.get(key_of(0))
        row = partial(_under_load, run, table, kv, scattered_keys(keys))
        await row("No backup", asyncio.sleep(run.seconds(writes=True)))
        await row("Backup", kvctl(cluster.endpoints, "backup", files))
    async with clusters.kvstore(run) as cluster, cluster.client() as kv:
        for label, command in ("Verify", ["backup", "verify"]), ("Restore", ["restore"]):
            table.add(label, await milliseconds(kvctl(cluster.endpoints, *command, files)) / 1_000, *[MISSING] * 3)
        if (restored := await kv.count()) != keys:
            raise RuntimeError(f"restored {restored:,} of {keys:,} keys")
    return [table]
