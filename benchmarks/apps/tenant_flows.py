"""Ten workflows, for `kvstore worker`."""

import asyncio
import time
from typing import Any

from kvstore.workflows import Workflow, current, step, workflow

COUNT = 10


@step
async def wait(seconds: float) -> float:
    """Returns the time at which it began."""
    began = time.time()
    if seconds:
        await asyncio.sleep(seconds)
    return began


@step
def record() -> None:
    current().kv.put("last", current().run_id)


def _define(name: str) -> Workflow[..., Any]:
    @workflow(name=name)
    async def flow(seconds: float, records: bool = False) -> float:
        began = await wait(seconds)
        if records:
            await record()
        return began

    return flow


NAMES = [f"flow{number}" for number in range(COUNT)]
globals().update({name: _define(name) for name in NAMES})
