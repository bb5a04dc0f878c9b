"""Measure the duration and latency impact of adding, draining and losing a node under load.

    python -m benchmarks.grow [--mib 96] [--split-mib 4] [--callers 64] [--rate 0] [--at-once N] [--quiet 15]

Fills a keyspace until it has split into many shards, then runs 50% reads and 50% writes of 1,000-byte values. The p99
during each change is compared with that of the --quiet seconds before it. A join ends when every node's replica and
leader counts are within 10% (plus one) of the mean, a drain when the node is empty, and a loss when all replicas are
on live nodes.

With --rate 0 the load saturates the CPUs, so an extra process raises latency whatever it does.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import uvloop

from kvstore.base.errors import KVError
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster

MIB = 1 << 20
VALUE = b"v" * 1_000
KEYS_AT_ONCE = 500
CHANGE_SECONDS_MAX = 300.0
CHANGE_SECONDS_MIN = 5.0  # a p99 needs some requests
LOOK_SECONDS = 0.5
SETTLE_SECONDS = 3.0  # so long nothing may move before it counts as settled
DEAD_AFTER_SECONDS = 5
SPLIT_NEVER = 4096 * MIB  # no shard is split while it is measured
SPLIT_NEVER_LOAD = 1_000_000_000


@dataclass(slots=True)
class Phase:
    seconds: list[float] = field(default_factory=list)  # of each request that was done
    errors: list[KVError] = field(default_factory=list)

    def quantile_ms(self, fraction: float) -> float:
        ranked = sorted(self.seconds)
        return 1_000 * ranked[min(len(ranked) - 1, int(fraction * len(ranked)))] if ranked else float("nan")


class Callers:
    """All of them share one client; what they see goes to the phase that is on."""

    def __init__(self, client: Client, *, count: int, keys: int, rate: float) -> None:
        self.phase = Phase()
        self._client = client
        self._keys = keys
        self._pause = count / rate if rate > 0 else 0.0  # between the beginnings of two requests of one caller
        self._tasks = [asyncio.ensure_future(self._call(random.Random(number))) for number in range(count)]

    async def _call(self, rng: random.Random) -> None:
        due = time.perf_counter() + rng.random() * self._pause
        while True:
            if self._pause:
                due += self._pause
                await asyncio.sleep(max(0.0, due - time.perf_counter()))
            key = key_of(rng.randrange(self._keys))
            phase, began = self.phase, time.perf_counter()
            try:
                await (self._client.put(key, VALUE) if rng.random() < 0.5 else self._client.get(key))
                phase.seconds.append(time.perf_counter() - began)
            except KVError as error:
                phase.errors.append(error)

    def begin(self) -> Phase:
        self.phase = Phase()
        return self.phase

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


def key_of(number: int) -> bytes:
    return b"%08x" % (number * 2_654_435_761 % (1 << 32))  # all over the keyspace, whatever the order


async def reached(done: Callable[[], Awaitable[bool]]) -> None:
    """Looks now and then: asking costs nodes and callers time that the change would be blamed for."""
    async with asyncio.timeout(CHANGE_SECONDS_MAX):
        while not await done():  # noqa: ASYNC110  (what is waited for happens in other processes)
            await asyncio.sleep(LOOK_SECONDS)


async def shards_of(cluster: ProcessCluster) -> dict[int, dict[str, Any]]:
    """As their leaders have them."""
    found = {}
    names = [name for name, node in cluster.nodes.items() if node.running]
    for name, rows in zip(names, await asyncio.gather(*(cluster.get(one, "/v1/shards") for one in names)), strict=True):
        found.update({row["id"]: row for row in rows or () if row["leader"] == name})
    return found


def is_whole(rows: dict[int, dict[str, Any]], shards: int) -> bool:
    """Nobody is on the way, and every shard has three voters."""
    roles = [[place["role"] for place in row["replicas"]] for row in rows.values()]
    return len(rows) == shards and all(one == ["voter"] * 3 for one in roles)


def off_mean(counts: Counter[str], nodes: list[str]) -> float:
    """How far the furthest node is from the mean; what is less than one, or than a tenth, is 0."""
    mean = sum(counts.values()) / len(nodes)
    furthest = max(abs(counts[name] - mean) for name in nodes)
    return 0.0 if furthest <= max(1.0, 0.1 * mean) else furthest


class Grow:
    def __init__(self, cluster: ProcessCluster, callers: Callers, *, shards: int, quiet: float) -> None:
        self._cluster = cluster
        self._callers = callers
        self._shards = shards
        self._quiet = quiet

    async def balanced(self) -> bool:
        rows = await shards_of(self._cluster)
        nodes = [name for name, node in self._cluster.nodes.items() if node.running]
        if not is_whole(rows, self._shards):
            return False
        replicas = Counter(place["node"] for row in rows.values() for place in row["replicas"])
        leaders = Counter(row["leader"] for row in rows.values())
        return not off_mean(replicas, nodes) and not off_mean(leaders, nodes)

    async def without(self, name: str) -> bool:
        """Nothing is on this node any more, and everything is whole."""
        rows = await shards_of(self._cluster)
        return is_whole(rows, self._shards) and not any(
            place["node"] == name for row in rows.values() for place in row["replicas"]
        )

    async def change(
        self, what: str, begin: Callable[[], Awaitable[object]], done: Callable[[], Awaitable[bool]]
    ) -> None:
        await self.settled()
        before = self._callers.begin()
        await asyncio.sleep(self._quiet)
        began = time.monotonic()
        during = self._callers.begin()
        await begin()
        await reached(done)
        took = time.monotonic() - began
        await asyncio.sleep(max(0.0, CHANGE_SECONDS_MIN - took))
        self._callers.begin()
        p99, calm = during.quantile_ms(0.99), before.quantile_ms(0.99)
        print(
            f"{what}: {took:.1f} s; p50 {before.quantile_ms(0.5):.1f} -> {during.quantile_ms(0.5):.1f} ms, "
            f"p99 {calm:.1f} -> {p99:.1f} ms ({p99 / calm:.1f} times); {len(during.seconds):,} requests, "
            f"{len(during.errors)} failed; load average {os.getloadavg()[0]:.1f}",
            flush=True,
        )
        for error in during.errors[:3]:
            print(f"    {error!r}")

    async def settled(self) -> None:
        """No operator for a while."""
        since = time.monotonic()
        while time.monotonic() - since < SETTLE_SECONDS:
            name = next(name for name, node in self._cluster.nodes.items() if node.running)
            rows = await self._cluster.get(name, "/v1/operators")
            if rows is None or any(row["state"] == "running" for row in rows):
                since = time.monotonic()
            await asyncio.sleep(0.2)


async def fill(client: Client, keys: int) -> None:
    for first in range(0, keys, KEYS_AT_ONCE):
        numbers = range(first, min(first + KEYS_AT_ONCE, keys))
        await asyncio.gather(*(client.put(key_of(number), VALUE, timeout=30) for number in numbers))


async def split_up(cluster: ProcessCluster) -> int:
    """How many shards there are once none has been split for a while."""
    count, since = 0, time.monotonic()
    while time.monotonic() - since < 2 * SETTLE_SECONDS:
        found = len(await shards_of(cluster))
        if found != count:
            count, since = found, time.monotonic()
        await asyncio.sleep(0.5)
    return count


async def measure(folder: Path, options: argparse.Namespace) -> None:
    async with ProcessCluster(folder) as cluster, cluster.client() as client:
        settings = {"split_bytes": options.split_mib * MIB, "dead_after_seconds": DEAD_AFTER_SECONDS}
        if options.at_once:
            settings |= {"receiving_max": options.at_once, "sending_max": options.at_once}
        await cluster.ask("n1", "PATCH", "/v1/settings", settings)
        keys = options.mib * MIB // len(VALUE)
        await fill(client, keys)
        await split_up(cluster)
        await cluster.ask("n1", "PATCH", "/v1/settings", {"split_bytes": SPLIT_NEVER, "split_load": SPLIT_NEVER_LOAD})
        shards = await split_up(cluster)  # with what was on its way
        print(f"{shards} shards of about {statistics.mean(await sizes(cluster)) / MIB:.1f} MiB, three replicas")
        async with Callers(client, count=options.callers, keys=keys, rate=options.rate) as callers:
            await run(cluster, Grow(cluster, callers, shards=shards, quiet=options.quiet))


async def run(cluster: ProcessCluster, grow: Grow) -> None:
    """The three changes, one after the other."""
    await grow.change("a fourth node joins", cluster.joining("n4").start, grow.balanced)
    driver = await cluster.leader(1)
    victim, through = [name for name in ("n1", "n2", "n3", "n4") if name != driver][:2]

    async def drain() -> None:
        await cluster.ask(through, "POST", f"/v1/members/{driver}/drain")

    await grow.change("the placement driver's node is drained", drain, lambda: grow.without(driver))
    await cluster.ask(through, "DELETE", f"/v1/members/{driver}/drain")
    await reached(grow.balanced)

    async def lose() -> None:
        await cluster.kill(victim)

    await grow.change(f"a node is lost (dead after {DEAD_AFTER_SECONDS} s)", lose, lambda: grow.without(victim))


async def sizes(cluster: ProcessCluster) -> list[int]:
    return [row["approximate_bytes"] for row in (await shards_of(cluster)).values() if row["keyspace"] == "default"]


def main() -> None:
    parser = argparse.ArgumentParser(description="Join, drain and loss of a node under load.")
    parser.add_argument("--mib", type=int, default=96, help="total size of the values")
    parser.add_argument("--split-mib", type=int, default=4)
    parser.add_argument("--callers", type=int, default=64)
    parser.add_argument("--rate", type=float, default=0.0, help="total operations/s; 0 means unlimited")
    parser.add_argument("--at-once", type=int, default=0, help="concurrent replica moves to or from a node")
    parser.add_argument("--quiet", type=float, default=15.0, help="seconds before each change")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kvstore-grow-") as folder:
        uvloop.run(measure(Path(folder), options))


if __name__ == "__main__":
    main()
