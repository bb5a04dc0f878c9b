"""Measure throughput, latency and CPU per operation, optionally paired with another checkout.

    python -m benchmarks.operations [--workload get] [--callers 64,1000] [--keys 100000] [--rounds 3] [--seconds 2]
                                    [--lease] [--against CHECKOUT | --secure]

Runs a `kvctl bench` workload on three node processes, with 24-byte keys and 100-byte values. With --against, a second
cluster and client run the other checkout's code, and the two alternate within each round. Figures and ratios are
medians over the rounds. With --secure, a cluster with TLS and a named token is paired with a plain one.

    p50, p99                   latency in ms
    leader, followers, client  microseconds of CPU per operation; both followers together
    frame, round               operations per stream frame, and per message from the leader to its peers
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import product
from pathlib import Path

import aiohttp
import uvloop

VALUE_BYTES = 100
WARMUP_SECONDS = 0.3
UNTOUCHED = {"rebalance": False, "split_load": 1_000_000_000}  # one shard, led where it is
FIGURES = ("ops/s", "p50", "p99", "leader", "followers", "client", "all", "frame", "round")
COUNTED = {
    'kvstore_stream_requests_total{code="OK",type="read"}': "frames",
    'kvstore_stream_requests_total{code="OK",type="mutate"}': "frames",
    "kvstore_raft_messages_sent_total": "messages",
}


def cpu_of(pid: int) -> float:
    """Seconds of all threads of the process, to the nanosecond."""
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


class Side:
    """One checkout's cluster and client; lives in a process of its own, whose working directory is the checkout."""

    def __init__(self, cluster: object, client: object, http: aiohttp.ClientSession, keys: int) -> None:
        from kvstore.client import Client
        from kvstore.testing.process_cluster import ProcessCluster

        assert isinstance(cluster, ProcessCluster)
        assert isinstance(client, Client)
        self._cluster, self._client, self._http, self._keys = cluster, client, http, keys

    async def fill(self) -> None:
        from kvstore.cli.benchmark.workloads import key_of

        url = self._cluster.url("n1") + "/v1/settings"
        async with self._http.patch(url, json=UNTOUCHED) as response:
            assert response.status == 200, await response.text()
        rng = random.Random(1)
        values = [rng.randbytes(VALUE_BYTES) for _ in range(64)]
        for first in range(0, self._keys, 1_000):
            await self._client.put_many([(key_of(at), values[at % 64]) for at in range(first, first + 1_000)])

    async def _counts(self, leader: str) -> dict[str, float]:
        async with self._http.get(self._cluster.url(leader) + "/metrics") as response:
            text = await response.text()
        counts = dict.fromkeys(COUNTED.values(), 0.0)
        for line in text.splitlines():
            name, _, number = line.rpartition(" ")
            if name in COUNTED:
                counts[COUNTED[name]] += float(number)
        return counts

    async def turn(self, name: str, callers: int, seconds: float) -> dict[str, float]:
        from kvstore.cli.benchmark.load import Load
        from kvstore.cli.benchmark.workloads import WORKLOADS, Plan

        leader = await self._cluster.leader()

        workload = WORKLOADS[name]
        plan = Plan(workload, self._keys, workload.distribution, random.Random(callers))
        load = Load(self._client, plan, clients=callers, value_size=VALUE_BYTES, rng=random.Random(1))
        running = asyncio.create_task(load.run())
        await asyncio.wait([running], timeout=WARMUP_SECONDS)
        pids = {name: node.pid for name, node in self._cluster.nodes.items()}
        before, counts = {name: cpu_of(pid) for name, pid in pids.items()}, await self._counts(leader)
        own = time.process_time()
        load.begin_interval()
        await asyncio.wait([running], timeout=seconds)
        tally = load.begin_interval()
        own = time.process_time() - own
        used = {name: cpu_of(pid) - before[name] for name, pid in pids.items()}
        counts = {name: number - counts[name] for name, number in (await self._counts(leader)).items()}
        load.stop()
        await running
        assert not tally.errors, tally.errors
        done, latencies = tally.operations, tally.together()
        servers = sum(used.values())
        return {
            "ops/s": done / tally.seconds,
            "p50": latencies.percentile(50) / 1e6,
            "p99": latencies.percentile(99) / 1e6,
            "leader": used[leader] / done * 1e6,
            "followers": (servers - used[leader]) / done * 1e6,
            "client": own / done * 1e6,
            "all": (servers + own) / done * 1e6,
            "frame": done / max(counts["frames"], 1),
            "round": done / max(counts["messages"], 1),
        }


async def serve_side(keys: int, *, lease: bool, secure: bool) -> None:
    """Commands on stdin, one a line: workload, callers, seconds; a line of JSON for each."""
    from kvstore.client.credentials import Credentials
    from kvstore.testing.process_cluster import ProcessCluster
    from kvstore.testing.secure import secure_flags

    loop = asyncio.get_running_loop()
    with tempfile.TemporaryDirectory(prefix="kvstore-operations-") as folder:
        flags = secure_flags(Path(folder, "credentials")) if secure else []
        cluster = ProcessCluster(Path(folder), flags=[*flags, "--read-mode", "lease" if lease else "index"])
        root = Credentials(**cluster.credentials)
        connector = aiohttp.TCPConnector(ssl=root.ssl_context() or True)
        grant = {"name": "bench", "grants": [{"keyspace": "default", "access": "write"}]}
        async with (
            cluster,
            cluster.client(
                token=(await cluster.ask("n1", "POST", "/v1/tokens", grant))["token"] if secure else ""
            ) as client,
            aiohttp.ClientSession(connector=connector, headers=root.headers()) as http,
        ):
            side = Side(cluster, client, http, keys)
            await side.fill()
            print("{}", flush=True)
            while line := await loop.run_in_executor(None, sys.stdin.readline):
                name, callers, seconds = line.split()
                print(json.dumps(await side.turn(name, int(callers), float(seconds))), flush=True)


class SideProcess:
    def __init__(self, checkout: Path, keys: int, *, lease: bool, secure: bool = False) -> None:
        self.name = "TLS and authentication" if secure else str(checkout)
        flags = ["--lease"] * lease + ["--secure"] * secure
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.operations", "--side", "--keys", str(keys), *flags],
            cwd=checkout,
            env={**os.environ, "PYTHONPATH": str(checkout)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._read()

    def _read(self) -> dict[str, float]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, f"{self.name} exited"
        return dict(json.loads(line))

    def turn(self, workload: str, callers: int, seconds: float) -> dict[str, float]:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{workload} {callers} {seconds}\n")
        self._process.stdin.flush()
        return self._read()

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()


def row(name: str, figures: dict[str, float]) -> str:
    return f"  {name:24}" + "".join(f"{figures[one]:>11,.{0 if figures[one] >= 1_000 else 2}f}" for one in FIGURES)


def compare(sides: list[SideProcess], workload: str, callers: int, rounds: int, seconds: float) -> None:
    turns: list[list[dict[str, float]]] = [[] for _ in sides]
    for number in range(rounds):
        order = list(range(len(sides)))
        for at in order if number % 2 == 0 else reversed(order):
            turns[at].append(sides[at].turn(workload, callers, seconds))
    print(f"{workload}, {callers} callers, load {os.getloadavg()[0]:.1f}")
    print(f"  {'':24}" + "".join(f"{one:>11}" for one in FIGURES))
    for side, taken in zip(sides, turns, strict=True):
        middle = {one: statistics.median(turn[one] for turn in taken) for one in FIGURES}
        print(row(side.name[-24:], middle))
    for taken in turns[1:]:
        pairs = list(zip(turns[0], taken, strict=True))
        print(
            row(
                "ratio, first to second", {one: statistics.median(a[one] / b[one] for a, b in pairs) for one in FIGURES}
            )
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workload", default="get", help="comma-separated `kvctl bench` workloads")
    parser.add_argument("--callers", default="64,1000")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--lease", action="store_true", help="use leader-lease reads")
    parser.add_argument("--against", type=Path, help="another checkout of this project")
    parser.add_argument("--secure", action="store_true", help="compare TLS and authentication with neither")
    parser.add_argument("--side", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.side:
        uvloop.run(serve_side(arguments.keys, lease=arguments.lease, secure=arguments.secure))
        return
    checkouts = [Path(__file__).parents[1], *([arguments.against.resolve()] if arguments.against else [])]
    sides = [SideProcess(checkout, arguments.keys, lease=arguments.lease) for checkout in checkouts]
    if arguments.secure:
        sides.insert(0, SideProcess(checkouts[0], arguments.keys, lease=arguments.lease, secure=True))
    try:
        for workload, callers in product(arguments.workload.split(","), arguments.callers.split(",")):
            compare(sides, workload, int(callers), arguments.rounds, arguments.seconds)
    finally:
        for side in sides:
            side.close()


if __name__ == "__main__":
    main()
