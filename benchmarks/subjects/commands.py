"""The CPU that one run of kvctl takes, beside an interpreter that only imports asyncio.

Invariant: every measured run finds cached bytecode, as an installed package does.
"""

import resource
import sys
from functools import partial

from benchmarks import clusters
from benchmarks.processes import KVCTL, kvctl, output_of
from benchmarks.report import Table, middle, ratio
from benchmarks.run import ROOT, Run

BASELINE = "python -c 'import asyncio'"
PROGRAMS = {
    BASELINE: ("import asyncio",),
    "kvctl --help": (KVCTL, "--help"),
    "kvctl get": (KVCTL, "get", "fruit"),
    "python -c 'import aiohttp'": ("import aiohttp",),
}


async def measure(run: Run) -> list[Table]:
    async with clusters.kvstore(run) as cluster:
        await kvctl(cluster.endpoints, "put", "fruit", "apple")
        variables = clusters.importing(ROOT) | {
            "KVCTL_ENDPOINTS": ",".join(cluster.endpoints),
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": str(run.new_folder()),
        }
        sides = {name: partial(_cpu_ms, arguments, variables) for name, arguments in PROGRAMS.items()}
        await run.alternate(sides, rounds=1)  # writes the bytecode
        samples = await run.alternate(sides, rounds=run.size(21, 1))
    table = Table(["Command", "CPU, ms", "Ratio"])
    for name, taken in samples.items():
        table.add(f"`{name}`", middle(taken), "1" if name == BASELINE else ratio(taken, samples[BASELINE]))
    return [table]


async def _cpu_ms(arguments: tuple[str, ...], variables: dict[str, str]) -> float:
    """User and system time. The nodes are children too, but count only once they have ended."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    await output_of(sys.executable, "-c", *arguments, variables=variables)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1_000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
