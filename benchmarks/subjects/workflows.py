"""Three-step workflows on kvstore and, if their programs are given, on Temporal and DBOS."""

import sys
import time
from contextlib import AsyncExitStack
from functools import partial

from benchmarks import clusters
from benchmarks.apps import servers
from benchmarks.load import percentile
from benchmarks.report import Table, middle, ratio
from benchmarks.run import Run


async def measure(run: Run) -> list[Table]:
    options, callers, seconds = run.options, run.size(64, 8), run.seconds(writes=True)
    async with AsyncExitStack() as stack:
        systems = {}
        for name in "kvstore", "kvstore queued":  # a cluster each, so that the workers share no runs
            cluster = await stack.enter_async_context(clusters.kvstore(run))
            systems[name] = sys.executable, ",".join(cluster.endpoints)
        if options.temporal:
            address = await stack.enter_async_context(servers.temporal(options.temporal, run.folder))
            systems["Temporal"] = options.sdk_python, address
        if options.postgres:
            address = await stack.enter_async_context(servers.postgres(options.postgres, run.folder))
            systems["DBOS"] = options.sdk_python, address
        apps, versions = {}, {}
        for name, (python, address) in systems.items():
            starting = servers.application(name, python, address, run.folder)
            apps[name], versions[name] = await stack.enter_async_context(starting)
            await apps[name].load(callers // 4, seconds / 10)  # fills connection pools and caches
        waits = await run.alternate({name: partial(app.load, 1, seconds / 10) for name, app in apps.items()})
        rates = await run.alternate({name: partial(_rate, app, callers, seconds) for name, app in apps.items()})
    table = Table(["System", f"Workflows/s, {callers} callers", "Ratio of kvstore to it", "p50, 1 caller, ms"])
    for name in systems:
        label = name if name.startswith("kvstore") else f"{name}, SDK {versions[name].split()[-1]}"
        share = "1" if name == "kvstore" else ratio(rates["kvstore"], rates[name])
        table.add(label, middle(rates[name]), share, middle(1_000 * percentile(one, 50) for one in waits[name]))
    return [table]


async def _rate(app: servers.Child, callers: int, seconds: float) -> float:
    began = time.perf_counter()
    return len(await app.load(callers, seconds)) / (time.perf_counter() - began)
