"""A DBOS application and its callers. The argument is the database URL.

Callers invoke the workflow directly in threads, which avoids DBOS's queues and polling for results.
"""

# mypy: allow-untyped-decorators, disable-error-code="import-not-found"

import asyncio
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

from dbos import DBOS, SetWorkflowID

from benchmarks.apps import load


@DBOS.step()
def append_digit(number: int, digit: int) -> int:
    return load.append_digit(number, digit)


@DBOS.workflow()
def three_steps(number: int) -> int:
    for digit in load.STEPS:
        number = append_digit(number, digit)
    return number


def call(run_id: str, number: int) -> object:
    with SetWorkflowID(run_id):
        return three_steps(number)


def main(url: str) -> None:
    DBOS(
        config={
            "name": "bench",
            "system_database_url": url,
            "executor_id": str(os.getpid()),
            "sys_db_pool_size": 20,
            "db_engine_kwargs": {"pool_pre_ping": False},
            "enable_otlp": False,
            "log_level": "WARNING",
        }
    )
    DBOS.launch()
    with ThreadPoolExecutor(load.CALLERS_MAX) as threads:

        async def execute(run_id: str, number: int) -> object:
            return await asyncio.wrap_future(threads.submit(call, run_id, number))

        asyncio.run(load.serve(f"dbos {version('dbos')}", execute))
    DBOS.destroy()


if __name__ == "__main__":
    main(sys.argv[1])
