"""A kvstore worker whose workflows let one run per key pass, and keep the others waiting."""

import sys
from datetime import timedelta

import uvloop

from benchmarks.apps import load
from kvstore import __version__
from kvstore.client import Client
from kvstore.workflows import Worker, Workflows, sleep, workflow


@workflow(concurrency=1, limit_key=lambda key: key)
async def exclusive(key: int) -> None:
    await sleep(timedelta(days=30))


@workflow(rate_limit=(1, timedelta(days=30)), limit_key=lambda key: key)
async def monthly(key: int) -> None:
    pass


async def main(endpoints: str) -> None:
    async with Client(endpoints.split(",")) as kv, Worker(kv, [exclusive, monthly]):
        runs = Workflows(kv)
        await load.serve(f"kvstore {__version__}", lambda run_id, key: runs.start(exclusive, key, id=run_id))


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
