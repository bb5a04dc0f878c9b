"""Measure the duration of backup and restore, and a backup's effect on write latency.

    python -m benchmarks.backup [--megabytes 1000] [--value-bytes 1024] [--puts 500] [--rate MIB] [--restore-nodes 1,3]

Fills three node processes with half-random values. Puts then arrive in an open loop, and their latency is reported
before, during and after `kvctl backup`. The backup is verified and restored into new clusters. Each result includes
the load average, because the nodes, kvctl and the generator share the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path

import orjson
import uvloop

from kvstore.base.limits import MIB
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster

QUIET_SECONDS = 20.0
FILL_BATCH = 2_000
KVCTL = "from kvstore.cli.main import kvctl; kvctl(prog_name='kvctl')"
TEXT = b"The quick brown fox jumps over the lazy dog. " * 50_000


def value(rng: random.Random, size: int) -> bytes:
    at = rng.randrange(1_000_000)
    return rng.randbytes(size // 2) + TEXT[at : at + size - size // 2]


@dataclass
class Load:
    """Puts that begin at a steady rate."""

    client: Client
    keys: int
    per_second: int
    value_bytes: int
    done: list[tuple[float, float]] = field(default_factory=list)  # (when it was due, seconds until it was answered)
    failed: int = 0

    async def run(self) -> None:
        rng = random.Random(2)
        loop = asyncio.get_running_loop()
        due = loop.time()
        async with asyncio.TaskGroup() as puts:
            while True:
                due += 1 / self.per_second
                await asyncio.sleep(max(0.0, due - loop.time()))
                key = b"key/%012d" % rng.randrange(self.keys)
                puts.create_task(self._put(key, value(rng, self.value_bytes), due))

    async def _put(self, key: bytes, data: bytes, due: float) -> None:
        try:
            await self.client.put(key, data)
        except Exception as error:
            self.failed += 1
            print(f"a put failed: {error!r}", file=sys.stderr)
        self.done.append((due, asyncio.get_running_loop().time() - due))

    def tell(self, what: str, began: float, ended: float) -> float:
        """Prints and gives the 99th percentile, ms."""
        waits = sorted(seconds * 1_000 for due, seconds in self.done if began <= due < ended)
        if not waits:
            print(f"{what}: no put")
            return 0.0
        p50, p99 = (waits[int(len(waits) * part)] for part in (0.5, 0.99))
        print(
            f"{what}: {len(waits)} puts in {ended - began:.1f} s, p50 {p50:.1f} ms, p99 {p99:.1f} ms, "
            f"longest {waits[-1]:.0f} ms; {load_average()}"
        )
        return p99


def load_average() -> str:
    return "load average " + " ".join(f"{one:.1f}" for one in os.getloadavg())


async def kvctl(endpoints: Sequence[str], *arguments: str) -> dict[str, object]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", KVCTL, *arguments, "-o", "json",
        env={**os.environ, "KVCTL_ENDPOINTS": ",".join(endpoints)},
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    out, _ = await process.communicate()
    assert process.returncode == 0, arguments
    answer: dict[str, object] = orjson.loads(out)
    return answer


async def fill(client: Client, keys: int, value_bytes: int) -> None:
    rng = random.Random(1)
    began = time.monotonic()
    for first in range(0, keys, FILL_BATCH):
        pairs = [
            (b"key/%012d" % number, value(rng, value_bytes)) for number in range(first, min(keys, first + FILL_BATCH))
        ]
        wrong = [one for one in await client.put_many(pairs) if not isinstance(one, int)]
        assert not wrong, wrong[0]
    print(f"filled with {keys:,} keys in {time.monotonic() - began:.1f} s; {load_average()}", flush=True)


async def quiet(load: Load, what: str) -> float:
    """The 99th percentile of a time without a backup, ms."""
    began = asyncio.get_running_loop().time()
    await asyncio.sleep(QUIET_SECONDS)
    return load.tell(what, began, asyncio.get_running_loop().time())


async def back_up(folder: Path, backup: str, arguments: argparse.Namespace) -> int:
    """How many keys there are."""
    keys: int = arguments.megabytes * MIB // arguments.value_bytes
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(ProcessCluster(folder))
        client = await stack.enter_async_context(cluster.client(timeout=60.0))
        await fill(client, keys, arguments.value_bytes)
        await asyncio.sleep(15.0)  # splits and flushes of the filling come to an end
        load = Load(client, keys, arguments.puts, arguments.value_bytes)
        loading = asyncio.create_task(load.run())
        await asyncio.sleep(3.0)
        before = await quiet(load, "quiet before")
        began = asyncio.get_running_loop().time()
        rate = [] if arguments.rate is None else ["--rate", str(arguments.rate)]
        told = await kvctl(cluster.endpoints, "backup", backup, *rate)
        ended = asyncio.get_running_loop().time()
        await asyncio.sleep(1.0)
        busy = load.tell("during the backup", began, ended)
        after = await quiet(load, "quiet after")
        loading.cancel()
        await asyncio.gather(loading, return_exceptions=True)
        ratio = busy / max((before + after) / 2, 0.001)
        print(f"{told}\nbackup: {ended - began:.1f} s, p99 {ratio:.2f} times the baseline, {load.failed} failed")
    return keys


async def run(arguments: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory(prefix="kvstore-backup-") as folder:
        backup = str(Path(folder) / "backup")
        source = Path(folder) / "source"
        source.mkdir()
        await back_up(source, backup, arguments)
        began = time.monotonic()
        await kvctl(["127.0.0.1:1"], "backup", "verify", backup)
        print(f"verify: {time.monotonic() - began:.1f} s; {load_average()}", flush=True)
        for nodes in filter(None, arguments.restore_nodes.split(",")):
            target = Path(folder) / f"target-{nodes}"
            target.mkdir()
            async with ProcessCluster(target, int(nodes)) as cluster:
                told = await kvctl(cluster.endpoints, "restore", backup)
                print(f"restore to {nodes} nodes: {told}; {load_average()}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1_000)
    parser.add_argument("--value-bytes", type=int, default=1_024)
    parser.add_argument("--puts", type=int, default=500, help="background puts per second")
    parser.add_argument("--rate", type=float, help="rate limit of kvctl backup, in MiB/s")
    parser.add_argument("--restore-nodes", default="1,3")
    arguments = parser.parse_args()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run(arguments))


if __name__ == "__main__":
    main()
