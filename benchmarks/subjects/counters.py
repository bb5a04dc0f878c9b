"""Transactions that write a key in one shard, and increment a counter in another: shared, or one for each caller."""

from functools import partial
from typing import NamedTuple

from benchmarks import clusters
from benchmarks.load import VALUE, closed_loop
from benchmarks.report import Table
from benchmarks.run import Run
from kvstore.client import Client, Transaction

CALLERS = 32
COUNTERS = "z/counter/"


class Figures(NamedTuple):
    rate: float  # commits per second
    cpu: float  # ms per commit, of all nodes
    calls: float  # of the function, per commit


async def measure(run: Run) -> list[Table]:
    async with clusters.kvstore(run) as cluster:
        await clusters.split(cluster, [b"m"])
        await clusters.place_leaders(cluster, ["n1", "n2"])
        async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
            load = partial(_load, kv, run.seconds(writes=True), clusters.pids(cluster))
            found = await run.alternate({"shared": partial(load, 1), "separate": partial(load, CALLERS)})
    table = Table(["Counter: shared / separate", "Commits/s", "Ratio", "Node CPU per commit, ms", "Calls per commit"])
    table.add_pairs(f"{CALLERS} callers, two shards", found["shared"], found["separate"], *Figures._fields)
    return [table]


async def _load(kv: Client, seconds: float, pids: list[int], counters: int) -> Figures:
    """Fails unless the counters add up to the commits."""
    calls = commits = 0

    def record(caller: int, txn: Transaction) -> None:
        nonlocal calls
        calls += 1
        txn.put(f"a/record/{caller}", VALUE)
        txn.incr(f"{COUNTERS}{caller % counters}")

    async def commit(caller: int) -> None:
        nonlocal commits
        await kv.transact(partial(record, caller))
        commits += 1

    await kv.delete_range(prefix=COUNTERS)
    sample = await closed_loop([partial(commit, caller) for caller in range(CALLERS)], seconds, pids)
    if (total := sum([int(item.value) async for item in kv.scan(prefix=COUNTERS)])) != commits:
        raise RuntimeError(f"{commits} commits added {total} to the counters")
    return Figures(sample.rate, sample.cpu / 1_000, calls / commits)
