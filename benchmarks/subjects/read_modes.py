"""What `--read-mode lease` saves on a get, beside the default."""

from functools import partial

from benchmarks import clusters
from benchmarks.report import Table
from benchmarks.run import Run
from benchmarks.subjects import etcd_api
from benchmarks.subjects.throughput import CALLERS, label_of

ROUNDS = 6  # even, so that each side goes first equally often


async def measure(run: Run) -> list[Table]:
    table, rounds = Table.of_loads("lease", "index"), run.size(ROUNDS, 1)
    async with (
        clusters.kvstore(run, etcd=["etcd"], flags=["--read-mode=lease"]) as lease,
        clusters.kvstore(run, etcd=["etcd"]) as index,
    ):
        sides = {"lease": lease, "index": index}
        addresses = {mode: [one.etcd_address(name) for name in one.nodes] for mode, one in sides.items()}
        for mode, cluster in sides.items():
            await etcd_api.fill(addresses[mode], 1)
            await clusters.fill(cluster, run.keys)
            await clusters.sample(run, cluster, "get", CALLERS)  # fills the record cache
        for callers in 1, CALLERS:
            native = {mode: partial(clusters.sample, run, cluster, "get", callers) for mode, cluster in sides.items()}
            table.add_load(label_of("get", callers), *(await run.alternate(native, rounds)).values())
        seconds = run.seconds(writes=False)
        etcd = {
            mode: partial(etcd_api.gets, addresses[mode], clusters.pids(cluster), (1, 1), seconds)
            for mode, cluster in sides.items()
        }
        table.add_load("etcd API: Get, 1 caller", *(await run.alternate(etcd, rounds)).values())
    return [table]
