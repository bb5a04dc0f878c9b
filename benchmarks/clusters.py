"""Starts, shapes and fills the clusters of a subject."""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from benchmarks.etcd import Etcd
from benchmarks.load import VALUE, Sample, closed_loop, key_of, native_call, scattered_keys
from benchmarks.processes import output_of
from benchmarks.run import ROOT, Run
from kvstore.cli.transfer.bulk import put_all
from kvstore.client import Client
from kvstore.server.meta.settings import Thresholds
from kvstore.testing.process_cluster import ProcessCluster

FIXED_SHARDS = {"rebalance": False, "split_load": 1_000_000_000, "split_bytes": 4096 << 20}
FAST_MOVES = {"receiving_max": 16, "sending_max": 16, "transfers_max": 64, "rest_seconds": 1}  # during setup only
AT_REST_SECONDS = 3.0
TIMEOUT_SECONDS = 90.0
POLL_SECONDS = 0.2  # polling costs the nodes time that the measurement would be charged for
META_SHARD = 1
FLUSH_AT = 0.4  # of a round of writes, which leaves the flush time to end within it


def importing(checkout: Path) -> dict[str, str]:
    """The variables that make Python import this checkout's code, whatever the working directory."""
    return {"PYTHONPATH": str(checkout), "PYTHONSAFEPATH": "1"}


async def checkout(run: Run, against: str) -> Path:
    """A folder with the code of a commit, or `against` itself if it is such a folder."""
    if Path(against, "kvstore", "__init__.py").exists():  # noqa: ASYNC240
        return Path(against).resolve()  # noqa: ASYNC240
    folder, archive = run.new_folder(), run.folder / "commit.tar"
    await output_of("git", "-C", ROOT, "archive", "-o", archive.absolute(), "--", against, "kvstore", "raft")
    await output_of("tar", "-xf", archive, "-C", folder)
    await output_of(sys.executable, "-m", "compileall", "-q", folder)  # once, instead of in every node
    return folder.resolve()


@asynccontextmanager
async def kvstore(
    run: Run, nodes: int = 3, *, checkout: Path | None = None, **options: Any
) -> AsyncIterator[ProcessCluster]:
    """A cluster with default settings, except that shards neither split nor move by themselves."""
    cluster = ProcessCluster(run.new_folder(), nodes, **options)
    for node in cluster.nodes.values():
        node.surroundings = importing(checkout) if checkout else {}
    async with cluster:
        await configure(cluster, **FIXED_SHARDS)
        yield cluster


@asynccontextmanager
async def both_stores(run: Run, **options: Any) -> AsyncIterator[tuple[ProcessCluster, Etcd | None]]:
    async with kvstore(run, **options) as cluster, AsyncExitStack() as stack:
        yield cluster, await stack.enter_async_context(Etcd(run.new_folder())) if run.etcd_version else None


def running(cluster: ProcessCluster) -> list[str]:
    return [name for name, node in cluster.nodes.items() if node.running]


def pids(cluster: ProcessCluster) -> list[int]:
    return [cluster[name].pid for name in running(cluster)]


async def configure(cluster: ProcessCluster, **settings: object) -> None:
    await cluster.ask("n1", "PATCH", "/v1/settings", settings)


async def wait_for(condition: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not await condition():  # noqa: ASYNC110 (it depends on other processes)
            await asyncio.sleep(POLL_SECONDS)


async def _views(cluster: ProcessCluster) -> tuple[list[dict[str, Any]], bool]:
    """The data shards that have a leader, as it reports them, and whether all shards have one."""
    names = running(cluster)
    views = await asyncio.gather(*(cluster.get(name, "/v1/shards") for name in names))
    rows = [(name, row) for name, view in zip(names, views, strict=True) for row in view or ()]
    led = {row["id"]: row for name, row in rows if row["leader"] == name}
    return [row for shard, row in led.items() if shard != META_SHARD], led.keys() == {row["id"] for _, row in rows}


async def shards(cluster: ProcessCluster) -> list[dict[str, Any]]:
    """Every data shard as its leader reports it. Empty unless all have a leader and exactly three voters."""
    data, all_led = await _views(cluster)
    settled = all(not row["joint"] and [one["role"] for one in row["replicas"]] == ["voter"] * 3 for row in data)
    return data if settled and all_led else []


async def balanced(cluster: ProcessCluster) -> bool:
    """Whether each node's replica and leader counts are within 15%, or 2.5, of the mean."""
    rows, names = await shards(cluster), running(cluster)
    replicas = Counter(one["node"] for row in rows for one in row["replicas"])
    for counts in replicas, Counter(row["leader"] for row in rows):
        mean = counts.total() / len(names)
        if any(abs(counts[name] - mean) > max(2.5, 0.15 * mean) for name in names):
            return False
    return bool(rows)


async def split(cluster: ProcessCluster, keys: Sequence[bytes]) -> None:
    """Divide the only shard of the default keyspace at these keys."""

    async def split_at(key: bytes) -> bool:
        try:
            await cluster.ask("n1", "POST", f"/v1/shards/{first.id}/split", {"at": key.decode()})
        except AssertionError:  # refused during an election or a membership change; it may have taken effect
            async with cluster.client() as fresh:
                return any(route.start == key for route in await fresh.routes())
        return True

    await wait_for(partial(shards, cluster))
    async with cluster.client() as kv:
        (first,) = await kv.routes()
    for key in sorted(keys, reverse=True):
        await wait_for(partial(split_at, key))


async def spread(cluster: ProcessCluster, count: int, keys: int) -> None:
    """Divide `keys` keys into equal shards, and balance them over the nodes."""
    await split(cluster, [key_of(keys * number // count) for number in range(1, count)])
    await configure(cluster, rebalance=True, **FAST_MOVES)
    await wait_for(partial(balanced, cluster))
    await configure(cluster, rebalance=False)
    await wait_for(partial(shards, cluster))
    await configure(cluster, **{name: getattr(Thresholds(), name) for name in FAST_MOVES})


async def finish_balancing(run: Run, cluster: ProcessCluster) -> None:
    """`spread` stops at a rough balance. This lets placement run until it has started nothing for a while."""
    last_id, since = 0, time.monotonic()

    async def is_at_rest() -> bool:
        nonlocal last_id, since
        operators = await cluster.ask("n1", "GET", "/v1/operators")
        newest = max((one["id"] for one in operators), default=0)
        if newest != last_id or any(one["state"] == "running" for one in operators):
            last_id, since = newest, time.monotonic()
        return time.monotonic() - since >= (0 if run.scale == "smoke" else AT_REST_SECONDS)

    await configure(cluster, rebalance=True, **FAST_MOVES)
    await wait_for(is_at_rest)
    await configure(cluster, rebalance=False, **{name: getattr(Thresholds(), name) for name in FAST_MOVES})
    await wait_for(partial(shards, cluster))


async def replica_sets(cluster: ProcessCluster) -> Counter[frozenset[str]]:
    """The number of data shards on each set of nodes."""
    return Counter(frozenset(one["node"] for one in row["replicas"]) for row in await shards(cluster))


async def place_leaders(cluster: ProcessCluster, names: Sequence[str]) -> None:
    """Make these nodes lead the data shards in rotation."""

    async def placed() -> bool:
        rows = sorted(await shards(cluster), key=lambda row: row["id"])
        wanted = [(row, names[at % len(names)]) for at, row in enumerate(rows)]
        moves = [(row["id"], name) for row, name in wanted if row["leader"] != name]
        for shard, name in moves:
            with suppress(TimeoutError):
                await cluster.transfer(name, shard, name)
        return bool(rows) and not moves

    await wait_for(placed)


async def elections(cluster: ProcessCluster) -> int:
    """The sum of the shards' terms. Every election raises it, even one that fails."""
    rows = [row for name in running(cluster) for row in (await cluster.ask(name, "GET", "/v1/status"))["shards"]]
    return sum({row["id"]: row["term"] for row in sorted(rows, key=lambda row: row["term"])}.values())


async def fill(
    cluster: ProcessCluster, keys: int, value: Callable[[int], bytes] = lambda _: VALUE, **options: Any
) -> None:
    async with cluster.client(timeout=TIMEOUT_SECONDS, **options) as kv:
        for first in range(0, keys, 1_000):
            await put_all(kv, [(key_of(number), value(number)) for number in range(first, min(first + 1_000, keys))])
    await flush(cluster)  # instead of during the first round


async def flush(cluster: ProcessCluster, attempts: int = 20) -> None:
    """Return once every node has flushed what it had applied. A node does that before it serves a backup."""
    rows, _ = await _views(cluster)  # a node's own view includes replicas that were removed
    voters = [(one["node"], row) for row in rows for one in row["replicas"] if one["role"] == "voter"]
    chosen = {(name, row["keyspace"]): row for name, row in voters}  # a learner may still wait for its snapshot

    async def back_up_one_key(name: str, row: dict[str, Any]) -> None:
        start = quote(row["start"])
        await cluster.ask(name, "GET", f"/v1/shards/{row['id']}/backup?start={start}&end={start}%00")

    backups = (back_up_one_key(name, row) for (name, _), row in chosen.items())
    for error in filter(None, await asyncio.gather(*backups, return_exceptions=True)):
        if not attempts or not isinstance(error, AssertionError):
            raise error
        await asyncio.sleep(POLL_SECONDS)  # a shard may have been merged or moved meanwhile
        return await flush(cluster, attempts - 1)
    return None


async def with_flush[T](cluster: ProcessCluster, seconds: float, writes: Awaitable[T]) -> T:
    """Make a round of writes contain a flush, and leave none to the next round.

    Nodes postpone a flush for longer than a round while writes continue, and start it once they stop. Left alone, a
    round would escape its own flush and pay for that of the cluster measured before it.
    """

    async def flush_meanwhile() -> None:
        await asyncio.sleep(FLUSH_AT * seconds)
        await flush(cluster)

    async with asyncio.TaskGroup() as group:
        group.create_task(flush_meanwhile())
        result = await writes
    await flush(cluster)
    return result


async def sample(
    run: Run, cluster: ProcessCluster, workload: str, callers: int, clients: int = 1, **options: Any
) -> Sample:
    """One round of puts or gets through the native API."""
    keys = scattered_keys(run.keys)
    async with AsyncExitStack() as stack:
        pool: list[Client] = []
        for _ in range(clients):  # one at a time: concurrent handshakes can time out on a slow machine
            pool.append(await stack.enter_async_context(cluster.client(timeout=TIMEOUT_SECONDS, **options)))
            await pool[-1].get(key_of(0))
        calls = [native_call(pool[number % clients], workload, keys) for number in range(callers)]
        seconds = run.seconds(writes=workload == "put")
        load = closed_loop(calls, seconds, pids(cluster))
        return await (with_flush(cluster, seconds, load) if workload == "put" else load)
