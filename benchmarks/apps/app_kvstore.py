"""A kvstore worker and its callers. The arguments are the endpoints and any of these modes:

queued     runs have no eager start
unchecked  the worker has strict=False
models     the steps pass on a pydantic model instead of an integer
"""

import sys
from datetime import timedelta
from typing import Any

import uvloop

from benchmarks.apps import load
from kvstore import __version__
from kvstore.client import Client
from kvstore.workflows import Worker, Workflows, sleep, step, workflow


@step
async def append_digit(number: int, digit: int) -> int:
    return load.append_digit(number, digit)


@workflow
async def three_steps(number: int) -> int:
    for digit in load.STEPS:
        number = await append_digit(number, digit)
    return number


@workflow
async def sleeper() -> None:
    await sleep(timedelta(days=30))


async def main(endpoints: str, *modes: str) -> None:
    measured = three_steps
    if "models" in modes:
        from benchmarks.apps.orders import three_order_steps as measured
    options: dict[str, Any] = {"strict": False} if "unchecked" in modes else {}  # older releases lack the argument
    kv = Client(endpoints.split(","))
    async with kv, Worker(kv, [measured, sleeper], concurrency=load.CALLERS_MAX, **options) as worker:
        runs = Workflows(kv) if "queued" in modes else worker.runs

        async def execute(run_id: str, number: int) -> object:
            return await runs.result(await runs.start(measured, number, id=run_id))

        await load.serve(f"kvstore {__version__}", execute)


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
