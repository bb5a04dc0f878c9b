"""The process that sends the requests, with a probe. The arguments are the endpoints and the etcd API's address.

Invariant: it does nothing before its clock is frozen, and an exception in any task that it was given ends it.
Invariant: only the event loop's thread counts. A worker's watchdog thread wakes in real time.
"""

import asyncio
import random
import sys
from contextlib import AsyncExitStack
from typing import Any

from benchmarks.cost import clock
from benchmarks.cost.probe import Probe


async def serve(probe: Probe, endpoints: str, etcd_address: str) -> None:
    from benchmarks.cost import loads
    from kvstore.client import Client

    tasks: asyncio.Queue[tuple[str, Any]] = asyncio.Queue()
    finished = 0
    probe.connect({"start": lambda *task: tasks.put_nowait(task), "finished": lambda: finished})
    stack = AsyncExitStack()  # never closed: that could wait for a timer, and the process ends by a kill or a failure
    while True:
        match await tasks.get():
            case "fill", count:
                kv = await stack.enter_async_context(Client(endpoints.split(","), rng=random.Random(0)))
                target = loads.Target(kv, etcd_address, stack, await loads.fill(kv, count))
            case "prepare", name:
                load = loads.LOADS[name]
                work = await load.prepare(target)
            case "wave", _:
                await asyncio.gather(*(work.call() for _ in range(load.callers)))
            case "check", _:
                await work.check()
        finished += 1


if __name__ == "__main__":
    main_probe = Probe()
    clock.Loop().run_until_complete(serve(main_probe, *sys.argv[1:]))
