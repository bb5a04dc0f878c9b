"""Saves and imports a snapshot in etcd's format, beside etcd's own tools and a caller in another keyspace.

Invariant: etcd writes the file that is imported, and a figure counts only if its result holds every key.
"""

import asyncio
import json
import os
import shutil
import sys
import time
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks import clusters, etcd
from benchmarks.grpc_client import connect
from benchmarks.load import Call, cpu_seconds, key_of, milliseconds, percentile
from benchmarks.processes import SecondProcess, kvctl, memory_mib, output_of
from benchmarks.report import MISSING, Table
from benchmarks.run import Run
from benchmarks.subjects.bystanders import LONE_KEY, PAUSE_SECONDS
from kvstore.server.api.etcd import messages as pb

VALUE_BYTES = 4_000  # about a Kubernetes pod
TXN_PUTS, FILLERS = 128, 4
SAMPLE_SECONDS = 0.05
QUIET_SECONDS, QUIET_CORES = 0.5, 0.25


class Cost(NamedTuple):
    seconds: float
    command_mib: float  # of the largest command
    growth_mib: float  # of the server that grew most
    p99: float  # ms; 0 without gets


async def measure(run: Run) -> list[Table]:
    if not etcd.is_current(run.etcd_version):
        print("snapshots: not measured, because it needs etcd 3.5 with etcdctl and etcdutl", file=sys.stderr)
        return []
    keys, file = run.size(250_000, 500), run.folder / "etcd.db"
    etcd_idle, etcd_save = await _etcd_saves(run, keys, file)
    one, three = [await _etcd_restores(run, file, members) for members in (1, 3)]
    idle, imported, saved = await _kvstore(run, keys, file)
    size = f"{file.stat().st_size / 1e6:,.0f} MB, {keys:,} keys"
    table = Table([size, "Duration, s", "Ratio", "Command, MiB", "Server growth, MiB", "Get p99, ms", "Idle p99, ms"])

    def add(label: str, cost: Cost, ratio: str | float, without: Cost | None) -> None:
        servers = (cost.growth_mib, cost.p99, without.p99) if without else (MISSING,) * 3
        table.add(label, cost.seconds, ratio, cost.command_mib, *servers)

    add("Save, kvstore", saved, saved.seconds / etcd_save.seconds, idle)
    add("Save, etcd", etcd_save, MISSING, etcd_idle)
    add("Import into three nodes", imported, imported.seconds / three.seconds, idle)
    add("Restore of one etcd member", one, MISSING, None)
    add("Restore of three etcd members at once", three, MISSING, None)
    return [table]


async def _etcd_saves(run: Run, keys: int, file: Path) -> tuple[Cost, Cost]:
    """Idle, and during a save. One member is enough: the others would take no part."""
    folder = run.new_folder()
    async with etcd.Etcd(folder, members=1) as server, connect(address := server.addresses[0]) as connection:
        with SecondProcess() as second:
            await second.call(fill, address, keys, VALUE_BYTES)
        await etcd.put(connection, LONE_KEY)
        get = partial(etcd.get, connection, LONE_KEY)
        await _settle(server.pids)
        idle = await _cost(asyncio.sleep(run.seconds(writes=True)), server.pids, get)
        saved = await _cost(save(address, file), server.pids, get)
    shutil.rmtree(folder)
    await _require_keys(file, keys)
    return idle, saved


async def _etcd_restores(run: Run, file: Path, members: int) -> Cost:
    folder = run.new_folder()

    async def restore() -> None:
        command = "etcdutl", "snapshot", "restore", file
        await asyncio.gather(*(output_of(*command, f"--data-dir={folder}/{number}") for number in range(members)))

    await _settle([])
    cost = await _cost(restore(), [], None)
    shutil.rmtree(folder)
    return cost


async def _kvstore(run: Run, keys: int, file: Path) -> tuple[Cost, Cost, Cost]:
    """Idle, during an import and during a save. One node leads both keyspaces and gets every request."""
    async with clusters.kvstore(run, etcd=["etcd", "quiet"]) as cluster:
        await clusters.place_leaders(cluster, ["n1"])
        pids, copy = clusters.pids(cluster), run.folder / "kvstore.db"
        async with connect(cluster.etcd_address("n1", "quiet")) as connection:
            await etcd.put(connection, LONE_KEY)
            get = partial(etcd.get, connection, LONE_KEY)
            await _settle(pids)
            idle = await _cost(asyncio.sleep(run.seconds(writes=True)), pids, get)
            imported = await _cost(kvctl(cluster.endpoints, "--keyspace=etcd", "import", file), pids, get)
            await _settle(pids)
            saved = await _cost(save(cluster.etcd_address("n1"), copy), pids, get)
    await _require_keys(copy, keys)
    return idle, imported, saved


async def fill(address: str, keys: int, value_bytes: int) -> None:
    """With grpcio, because a request of the benchmarks' own client must fit in one frame."""
    import grpc  # type: ignore[import-untyped]  # its threads must stay out of the process that forks and measures

    firsts = iter(range(0, keys, TXN_PUTS))

    async def filler() -> None:
        for first in firsts:
            puts = [
                {"request_put": {"key": key_of(number), "value": os.urandom(value_bytes // 2).hex().encode()}}
                for number in range(first, min(first + TXN_PUTS, keys))
            ]
            await channel.unary_unary(etcd.TXN)(pb.TxnRequest(success=puts).SerializeToString())

    async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        await asyncio.gather(*(filler() for _ in range(FILLERS)))


async def save(address: str, file: Path) -> None:
    await output_of("etcdctl", "--endpoints", address, "snapshot", "save", file)


async def _require_keys(file: Path, keys: int) -> None:
    """etcdutl also counts a few records of metadata."""
    found = json.loads(await output_of("etcdutl", "snapshot", "status", file, "-w", "json"))["totalKey"]
    if found <= keys:
        raise RuntimeError(f"{file.name} has {found:,} records for {keys + 1:,} keys")


async def _settle(pids: Sequence[int]) -> None:
    """Wait until the servers and the disk have finished the previous step's work."""

    async def quiet() -> bool:
        before = cpu_seconds(pids)
        await asyncio.sleep(QUIET_SECONDS)
        return cpu_seconds(pids) - before < QUIET_CORES * QUIET_SECONDS

    await clusters.wait_for(quiet)
    await asyncio.to_thread(os.sync)


async def _cost(work: Awaitable[object], servers: Sequence[int], get: Call | None) -> Cost:
    """`work` must not have started. Memory is sampled between gets, so that sampling delays none."""
    earlier, before = _children(os.getpid()), [_family_mib(pid) for pid in servers]
    timed = asyncio.create_task(milliseconds(work))
    waits: list[float] = []
    command = growth = sampled = 0.0
    while not timed.done():
        waits.append(await milliseconds(get()) if get else 0.0)
        if time.monotonic() - sampled >= SAMPLE_SECONDS:
            sampled = time.monotonic()
            command = max([command, *map(_family_mib, _children(os.getpid()) - earlier)])
            growth = max([growth, *(_family_mib(pid) - mib for pid, mib in zip(servers, before, strict=True))])
        await asyncio.sleep(PAUSE_SECONDS)
    return Cost(timed.result() / 1_000, command, growth, percentile(waits, 99))


def _children(pid: int) -> set[int]:
    found: set[int] = set()
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            found.update(map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split()))
    return found


def _family_mib(pid: int) -> float:
    """The memory of a process and its descendants."""
    try:
        return memory_mib([pid]) + sum(map(_family_mib, _children(pid)))
    except FileNotFoundError, ProcessLookupError:  # it has ended
        return 0.0
