"""A kvstore worker and its callers. The arguments are the endpoints and, for runs without eager start, `queued`."""

from __future__ import annotations

import sys
from datetime import timedelta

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


async def main(endpoints: str, mode: str = "eager") -> None:
    kv = Client(endpoints.split(","))
    async with kv, Worker(kv, [three_steps, sleeper], concurrency=load.CALLERS_MAX) as worker:
        runs = Workflows(kv) if mode == "queued" else worker.runs

        async def execute(run_id: str, number: int) -> object:
            return await runs.result(await runs.start(three_steps, number, id=run_id))

        await load.serve(f"kvstore {__version__}", execute)


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
