"""Measure throughput and CPU per operation with the same keys divided into different numbers of shards.

    python -m benchmarks.shards [--shards 3,16,64,256] [--callers 4000] [--rounds 3] [--seconds 5]

Each shard count gets a cluster of three processes, with keys and leaders spread evenly. The clusters get load in turn,
in rotating order, so background noise affects them equally. With several caller counts (`--callers 1000,4000`), the
last table compares each cluster's best result. Columns are medians over the rounds:

    ops/s     total of all callers; each has one request in flight, for a uniformly chosen key
    CPU       user and system seconds per 1,000 operations, of the nodes and this process
    entries   log entries proposed per operation
    log txn   fsynced log transactions per operation, on all nodes
    messages  Raft messages per operation
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import random
import statistics
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import uvloop

from benchmarks.groups import cpu_seconds
from kvstore.cli.load import Load
from kvstore.cli.workloads import WORKLOADS, Plan, key_of
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster, until

REST_SECONDS = 1.0  # in which the cluster before flushes what it was given
WARMUP_SECONDS = 1.0
VALUE_BYTES = 100
UNTOUCHED = {"rebalance": False, "split_load": 1_000_000_000, "split_bytes": 4096 << 20}
COUNTERS = {
    "kvstore_raft_entry_commands_count": "entries",
    "kvstore_log_fsync_seconds_count": "transactions",
    "kvstore_raft_messages_sent_total": "messages",
}


@dataclass(slots=True)
class Round:
    """One turn of one cluster; everything but latencies (ms) and `seconds` is for all operations of the turn."""

    operations: int
    seconds: float
    p50: float
    p99: float
    errors: int
    node_cpu: float
    client_cpu: float
    entries: float
    transactions: float
    messages: float

    @property
    def rate(self) -> float:
        return self.operations / self.seconds

    @property
    def cpu(self) -> float:
        """ms of all four processes per operation, which is seconds per 1,000."""
        return 1_000 * (self.node_cpu + self.client_cpu) / self.operations


class Sharded:
    """A cluster whose keyspace is cut into so many shards."""

    def __init__(self, shards: int, cluster: ProcessCluster, client: Client, http: aiohttp.ClientSession) -> None:
        self.shards = shards
        self.cluster = cluster
        self.client = client
        self._http = http

    async def prepare(self, keys: int) -> None:
        """Cut, spread the leaders, write every key once."""
        await self._set_untouched()
        await self._split(0, self.shards, keys)
        await self._spread_leaders()
        value = bytes(VALUE_BYTES)
        for first in range(0, keys, 1_000):
            await asyncio.gather(*(self.client.put(key_of(at), value) for at in range(first, min(first + 1_000, keys))))

    async def _set_untouched(self) -> None:
        """Nobody but the benchmark splits shards or moves leaders."""
        url = f"http://{self.cluster.endpoints[0]}/v1/settings"
        async with self._http.patch(url, json=UNTOUCHED) as response:
            assert response.status == 200, await response.text()

    async def _split(self, low: int, high: int, keys: int) -> None:
        """Cut the shard that holds parts [low, high) in the middle, and so on."""
        if high - low < 2:
            return
        middle = (low + high) // 2
        at = key_of(keys * middle // self.shards)
        shard = next(one.id for one in await self.client.routes() if one.start <= at and (not one.end or at < one.end))
        url = f"http://{self.cluster.endpoints[0]}/v1/shards/{shard}/split"
        async with self._http.post(url, json={"at": at.decode()}) as response:
            assert response.status == 200, await response.text()
        await self._split(low, middle, keys)
        await self._split(middle, high, keys)

    async def _spread_leaders(self) -> None:
        names = list(self.cluster.nodes)

        async def spread() -> bool:
            routes = sorted(await self.client.routes(), key=lambda route: route.start)
            wanted = [(route, names[at % len(names)]) for at, route in enumerate(routes)]
            wrong = [(route.id, name) for route, name in wanted if route.leader != name]
            for shard, name in wrong:
                with contextlib.suppress(TimeoutError):  # a busy machine; it is looked at again
                    await self.cluster.transfer(names[0], shard, name)
            return len(routes) == self.shards and not wrong

        await until(spread)

    async def measure(self, workload: str, *, callers: int, keys: int, seconds: float, seed: int) -> Round:
        rng = random.Random(seed)
        plan = Plan(WORKLOADS[workload], keys, "uniform", rng)
        load = Load(self.client, plan, clients=callers, value_size=VALUE_BYTES, rng=rng)
        running = asyncio.create_task(load.run())
        await asyncio.wait([running], timeout=WARMUP_SECONDS)
        before = await self._counters()
        node_cpu, client_cpu = self._node_cpu(), time.process_time()
        load.begin_interval()
        await asyncio.wait([running], timeout=seconds)
        tally = load.begin_interval()
        client_cpu, node_cpu = time.process_time() - client_cpu, self._node_cpu() - node_cpu
        after = await self._counters()
        load.stop()
        await running
        latencies = tally.together()
        counted = {name: after[name] - before[name] for name in after}
        return Round(
            operations=tally.operations,
            seconds=tally.seconds,
            p50=latencies.percentile(50) / 1e6,
            p99=latencies.percentile(99) / 1e6,
            errors=sum(tally.errors.values()),
            node_cpu=node_cpu,
            client_cpu=client_cpu,
            **counted,
        )

    def _node_cpu(self) -> float:
        return sum(cpu_seconds(node.pid) for node in self.cluster.nodes.values())

    async def _counters(self) -> dict[str, float]:
        """Of all nodes together."""
        sums = dict.fromkeys(COUNTERS.values(), 0.0)
        for address in self.cluster.endpoints:
            async with self._http.get(f"http://{address}/metrics") as response:
                for line in (await response.text()).splitlines():
                    name, _, number = line.partition(" ")
                    if name in COUNTERS:
                        sums[COUNTERS[name]] += float(number)
        return sums


Rounds = dict[tuple[str, int, int], list[Round]]
"""By workload, callers, shards."""

HEAD = (
    f"{'':8} {'callers':>7} {'shards':>6} {'ops/s':>8} {'ratio':>6} {'p50 ms':>7} {'p99 ms':>7} "
    f"{'CPU':>7} {'nodes':>7} {'ratio':>6} {'entries':>8} {'log txn':>8} {'messages':>8} {'errors':>6}"
)


def row(workload: str, callers: int, shards: int, rounds: list[Round], base: list[Round]) -> str:
    """The medians; ratios to `base`, the first number of shards, round by round."""

    def median(figure: str) -> float:
        return statistics.median(float(getattr(one, figure)) for one in rounds)

    def each(figure: str) -> float:
        return statistics.median(float(getattr(one, figure)) / one.operations for one in rounds)

    pairs = list(zip(rounds, base, strict=True))
    rate = statistics.median(one.rate / other.rate for one, other in pairs)
    cpu = statistics.median(one.cpu / other.cpu for one, other in pairs)
    return (
        f"{workload:8} {callers:7} {shards:6} {median('rate'):8.0f} {rate:6.2f} "
        f"{median('p50'):7.1f} {median('p99'):7.1f} {median('cpu'):7.3f} {1_000 * each('node_cpu'):7.3f} {cpu:6.2f} "
        f"{each('entries'):8.3f} {each('transactions'):8.3f} {each('messages'):8.3f} "
        f"{sum(one.errors for one in rounds):6}"
    )


async def run(arguments: argparse.Namespace) -> None:
    sizes = [int(size) for size in arguments.shards.split(",")]
    workloads = arguments.workloads.split(",")
    callers = [int(count) for count in arguments.callers.split(",")]
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-shards-", dir=arguments.folder))
        http = await stack.enter_async_context(aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=20)))
        clusters = []
        for size in sizes:
            path = Path(folder) / str(size)
            path.mkdir()
            cluster = await stack.enter_async_context(ProcessCluster(path))
            client = await stack.enter_async_context(cluster.client())
            clusters.append(Sharded(size, cluster, client, http))
            await clusters[-1].prepare(arguments.keys)
            pids = ", ".join(str(node.pid) for node in cluster.nodes.values())
            print(f"{size} shards are ready (processes {pids})", flush=True)
        turns: list[tuple[str, int]] = list(itertools.product(workloads, callers))
        rounds: Rounds = {(name, count, size): [] for name, count in turns for size in sizes}
        for number in range(arguments.rounds):
            for name, count in turns:
                for sharded in clusters if number % 2 else reversed(clusters):
                    await asyncio.sleep(REST_SECONDS)
                    one = await sharded.measure(
                        name, callers=count, keys=arguments.keys, seconds=arguments.seconds, seed=number
                    )
                    rounds[name, count, sharded.shards].append(one)
    print(f"median of {arguments.rounds} rounds of {arguments.seconds:g} s")
    print(HEAD)
    for (name, count, size), measured in rounds.items():
        print(row(name, count, size, measured, rounds[name, count, sizes[0]]))
    if len(callers) > 1:
        print_best(rounds, workloads, sizes)


def print_best(rounds: Rounds, workloads: list[str], sizes: list[int]) -> None:
    """What each cluster carries: of the numbers of callers the one that suits it best."""
    print("\nbest result over all caller counts")
    for name in workloads:
        base = 0.0
        for size in sizes:
            medians = {
                count: statistics.median(one.rate for one in measured)
                for (workload, count, shards), measured in rounds.items()
                if (workload, shards) == (name, size)
            }
            best = max(medians, key=medians.__getitem__)
            base = base or medians[best]
            print(f"{name:8} {best:7} {size:6} {medians[best]:8.0f} {medians[best] / base:6.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shards", default="3,16,64,256", help="numbers of shards; ratios are to the first one")
    parser.add_argument("--workloads", default="put,get")
    parser.add_argument("--callers", default="4000", help="concurrent callers; a comma-separated list runs each count")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--folder", help="data directory, on a real disk [default: a temporary directory]")
    arguments = parser.parse_args()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run(arguments))


if __name__ == "__main__":
    main()
