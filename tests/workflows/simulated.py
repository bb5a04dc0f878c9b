"""Support for tests of workers on a simulated cluster."""

import asyncio

from jepsen import simulate
from kvstore.workflows import Worker, Workflows, step, workflow


def simulated(program):
    async def main(cluster):
        async with cluster.client() as kv, asyncio.timeout(120):
            await program(cluster, kv, Workflows(kv))

    def test():
        simulate(main, seeds=1, faults=False)

    return test


def metric(worker, name, **labels):
    return worker.metrics.get_sample_value(f"kvstore_worker_{name}", {"keyspace": "default"} | labels) or 0


async def serve(cluster, *workflows):
    async with cluster.client() as kv, Worker(kv, workflows, lease_ttl=1):
        await asyncio.Event().wait()


async def reach(cluster, runs, run_id, status):
    async def reached():
        return (await runs.describe(run_id)).status == status

    await cluster.until(reached)


@step
async def work(seconds):
    await asyncio.sleep(seconds)
    return seconds


@workflow
async def job(*durations):
    return sum([await work(seconds) for seconds in durations])
