"""A standby's lag and memory beside steady writes, and how long a planned switch and a promotion take.

Invariant: a figure counts only if the promoted cluster has every key.
"""

import asyncio
import json
import os
import re
import sys
import time
from asyncio.subprocess import DEVNULL, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from benchmarks import clusters
from benchmarks.load import VALUE, scattered_keys
from benchmarks.processes import KVCTL, kvctl
from benchmarks.report import Table
from benchmarks.run import Run
from kvstore.base.errors import KVError
from kvstore.client import Client
from kvstore.system.child_process import tie_to_parent
from kvstore.testing.process_cluster import ProcessCluster

VALUE_BYTES = 10_000  # of which 500 do not compress
PUTS_PER_SECOND = 2_000
WAVES_PER_SECOND = 20
INTERVALS = 6  # of the load
RATE = "--rate=10000"


async def measure(run: Run) -> list[Table]:
    table = Table(
        [
            "Data",
            "First load, s",
            "Highest lag, intervals",
            "Applier's memory, MiB",
            "Promotion, s",
            "Writes refused, s",
        ]
    )
    for keys in (run.size(10_000, 100), run.size(200_000, 200)):
        table.add(f"{keys * VALUE_BYTES / 1e6:,g} MB", *await _switch(run, keys))
    return [table]


@asynccontextmanager
async def _running(cluster: ProcessCluster, *arguments: str) -> AsyncIterator[Process]:
    command = (sys.executable, "-c", KVCTL, *arguments, "--endpoints", ",".join(cluster.endpoints))
    process = await asyncio.create_subprocess_exec(*command, stderr=DEVNULL, preexec_fn=tie_to_parent())
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _switch(run: Run, keys: int) -> tuple[float, ...]:
    archive, interval = str(run.new_folder()), run.seconds(writes=True)
    async with clusters.kvstore(run, 1) as old, clusters.kvstore(run, 1) as new:
        await clusters.fill(old, keys, lambda _: os.urandom(500).ljust(VALUE_BYTES, b"\0"))
        await kvctl(old.endpoints, "archive", "cut", archive, RATE)
        began = time.monotonic()
        async with (
            _running(old, "archive", "follow", archive, f"--interval={interval}"),
            _running(new, "standby", "follow", archive) as applier,
            old.client(timeout=clusters.TIMEOUT_SECONDS) as kv,
        ):
            while await _lag(new) is None:  # noqa: ASYNC110
                await asyncio.sleep(clusters.POLL_SECONDS)
            load_seconds = time.monotonic() - began
            writer = _Writer(kv, keys)
            writing = asyncio.create_task(writer.run())
            try:
                await asyncio.sleep(2 * interval)
                lag = await _highest_lag(new, INTERVALS * interval)
                memory = _peak_mib(applier.pid)
                await kvctl(old.endpoints, "standby", "demote", archive, RATE)
                promoted_at = time.monotonic()
                promoted = json.loads(await kvctl(new.endpoints, "standby", "promote", archive, "-o", "json"))
                promotion_seconds = time.monotonic() - promoted_at
            finally:
                writing.cancel()
                await asyncio.wait([writing])
        async with new.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
            await kv.put("probe", VALUE)
            refused_seconds = time.monotonic() - writer.acknowledged_at
            if not promoted["complete"] or await kv.count() != keys + 1:
                raise RuntimeError("the promoted cluster lacks keys")
    return load_seconds, lag / interval, memory, promotion_seconds, refused_seconds


class _Writer:
    """Overwrites scattered keys at a fixed rate."""

    def __init__(self, kv: Client, keys: int) -> None:
        self._kv, self._keys = kv, scattered_keys(keys)
        self.acknowledged_at = 0.0

    async def run(self) -> None:
        due = time.monotonic()
        with suppress(KVError):
            while True:
                puts = [self._kv.put(next(self._keys), VALUE) for _ in range(PUTS_PER_SECOND // WAVES_PER_SECOND)]
                await asyncio.gather(*puts)
                self.acknowledged_at, due = time.monotonic(), due + 1 / WAVES_PER_SECOND
                await asyncio.sleep(due - time.monotonic())


async def _lag(standby: ProcessCluster) -> float | None:
    """None until the first load has ended."""
    rows = (await standby.get("n1", "/v1/standby") or {}).get("keyspaces")
    return float(rows[0]["lag_seconds"]) if rows and rows[0]["state"] != "loading" else None


async def _highest_lag(standby: ProcessCluster, seconds: float) -> float:
    deadline, lags = time.monotonic() + seconds, []
    while time.monotonic() < deadline:
        lags.append(await _lag(standby))
        await asyncio.sleep(clusters.POLL_SECONDS)
    return max(lag for lag in lags if lag is not None)


def _peak_mib(pid: int) -> float:
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(peak_kib) / 1024
