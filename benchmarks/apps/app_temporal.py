"""A Temporal worker and its callers. The argument is the server's address.

Local activities, eager start and no sandbox favor Temporal: the three steps are recorded in one workflow task.
"""

# mypy: allow-untyped-decorators, disable-error-code="import-not-found"

import asyncio
import sys
from datetime import timedelta
from importlib.metadata import version

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from benchmarks.apps import load

QUEUE = "bench"


@activity.defn
async def append_digit(number: int, digit: int) -> int:
    return load.append_digit(number, digit)


@workflow.defn
class ThreeSteps:
    @workflow.run
    async def run(self, number: int) -> int:
        for digit in load.STEPS:
            number = await workflow.execute_local_activity(
                append_digit, args=[number, digit], start_to_close_timeout=timedelta(seconds=30)
            )
        return number


async def main(address: str) -> None:
    client = await Client.connect(address)

    async def execute(run_id: str, number: int) -> object:
        return await client.execute_workflow(
            ThreeSteps.run, number, id=run_id, task_queue=QUEUE, request_eager_start=True
        )

    async with Worker(
        client,
        task_queue=QUEUE,
        workflows=[ThreeSteps],
        activities=[append_digit],
        workflow_runner=UnsandboxedWorkflowRunner(),
        max_concurrent_workflow_tasks=load.CALLERS_MAX,
        max_concurrent_local_activities=load.CALLERS_MAX,
    ):
        await load.serve(f"temporalio {version('temporalio')}", execute)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
