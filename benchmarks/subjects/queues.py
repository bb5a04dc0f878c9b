"""A queue's producers and its consumer loop and, if its program is given, NATS JetStream's."""

import sys
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from benchmarks import clusters
from benchmarks.apps import servers
from benchmarks.apps.queue_load import Result
from benchmarks.load import cpu_seconds, percentile
from benchmarks.report import MISSING, Table, middle, ratio
from benchmarks.run import Run

SMALL, LARGE = 100, 10_000  # bytes of a message
PEERS = {"NATS with fsync": True, "NATS without": False}


class Figures(NamedTuple):
    rate: float
    p99: float | None  # ms
    cpu: float  # µs per message, of the servers and the application


class System(NamedTuple):
    app: servers.Child
    pids: list[int]

    async def measure(self, **arguments: object) -> Figures:
        pids = [*self.pids, self.app.process.pid]
        cpu = cpu_seconds(pids)
        messages, seconds, latencies = Result(*await self.app.ask(**arguments))
        p99 = 1_000 * percentile(latencies, 99) if latencies else None
        return Figures(messages / seconds, p99, (cpu_seconds(pids) - cpu) / messages * 1e6)

    async def through(self, callers: int, seconds: float, size: int) -> Figures:
        return await self.measure(name="through", callers=callers, slots=max(callers, 10), seconds=seconds, size=size)

    async def drain(self, slots: int, messages: int, size: int) -> Figures:
        await self.app.ask(name="fill", messages=messages, size=size)
        return await self.measure(name="drain", slots=slots)


async def measure(run: Run) -> list[Table]:
    seconds = run.seconds(writes=False)
    loads = {
        "To a waiting consumer, 1 caller": partial(System.through, callers=1, seconds=seconds, size=SMALL),
        "The same, 64 callers": partial(System.through, callers=64, seconds=seconds, size=SMALL),
        "The same, of 10 kB": partial(System.through, callers=64, seconds=seconds, size=LARGE),
        "A backlog, 1 slot": partial(System.drain, slots=1, messages=run.size(300, 10), size=SMALL),
        "The same, 10 slots": partial(System.drain, slots=10, messages=run.size(1_500, 30), size=SMALL),
        "The same, 64 slots": partial(System.drain, slots=64, messages=run.size(4_000, 100), size=SMALL),
    }
    table = Table(["Load", "Messages/s", *(f"Ratio to {name}" for name in PEERS), "p99, ms", "CPU, µs"])
    async with AsyncExitStack() as stack:
        systems = await _start(run, stack)
        for label, load in loads.items():
            found = await run.alternate({name: partial(load, system) for name, system in systems.items()})
            rates, ours = {name: [one.rate for one in rounds] for name, rounds in found.items()}, found["kvstore"]
            ratios = [ratio(rates["kvstore"], rates[name]) if name in rates else MISSING for name in PEERS]
            p99 = middle(one.p99 for one in ours if one.p99 is not None)
            table.add(label, middle(rates["kvstore"]), *ratios, p99, middle(one.cpu for one in ours))
    return [table]


async def _start(run: Run, stack: AsyncExitStack) -> dict[str, System]:
    cluster = await stack.enter_async_context(clusters.kvstore(run))
    started = {"kvstore": ("queue", sys.executable, ",".join(cluster.endpoints), clusters.pids(cluster))}
    for name, syncs in PEERS.items() if run.options.nats else ():
        urls, pids = await stack.enter_async_context(servers.nats(run.options.nats, run.new_folder(), syncs=syncs))
        started[name] = "nats", run.options.sdk_python, urls, pids
    systems = {}
    for name, (module, python, address, pids) in started.items():
        app, _ = await stack.enter_async_context(servers.application(module, python, address, run.new_folder()))
        systems[name] = System(app, pids)
        await systems[name].drain(10, 50, SMALL)  # opens the connections
    return systems
