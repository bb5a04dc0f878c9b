"""Support for the tests of queues in virtual time."""

import asyncio
from collections import Counter

from jepsen import simulate
from kvstore.client import Client
from kvstore.recipes import QueueCounts, tasks

EMPTY = QueueCounts(0, 0, 0, 0)


def simulated(program):
    async def main(cluster):
        async with cluster.client() as kv, asyncio.timeout(300):
            await program(cluster, kv)
            await asyncio.sleep(1)
            assert not tasks._running & asyncio.all_tasks()

    def test():
        simulate(main, seeds=1, faults=False, nodes=1)

    return test


async def reach(cluster, queue, counts):
    async def reached():
        return await queue.counts() == counts

    await cluster.until(reached)


def count_calls(patch):
    counts = Counter()
    for name in ("txn", "scan_page", "watch"):

        def counted(*arguments, name=name, original=getattr(Client, name), **options):
            counts[name] += 1
            return original(*arguments, **options)

        patch.setattr(Client, name, counted)
    return counts
