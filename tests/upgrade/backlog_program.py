"""Consumes the queue `jobs` under a lock, and finishes the run `begun`. Must run on the previous release."""

import asyncio
import sys

from kvstore.client import Client
from kvstore.recipes import Lock, Queue
from kvstore.workflows import Worker, Workflows, sleep, step, workflow


@step(transactional=True)
async def book(txn):
    txn.put("booked", "yes")


@workflow
async def child():
    await book()
    return "done"


@workflow
async def parent():
    await sleep(0.01)
    return await child()


async def main(endpoints):
    async with Client(endpoints, timeout=30) as kv, Lock(kv, "consumer"), Worker(kv, [parent, child]):
        jobs = Queue(kv, "jobs")
        await jobs.nack(await jobs.claim(), delay=0)
        await jobs.extend(message := await jobs.claim())
        await jobs.ack(message)
        print(len(message.value), await Workflows(kv).result("begun"))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
