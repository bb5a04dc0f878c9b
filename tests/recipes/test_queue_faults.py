"""Two chained queues lose no message and repeat no transactional effect, while nodes and consumers fail."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from jepsen import simulate
from kvstore.client import Contention, Overloaded, Timeout, Unavailable
from kvstore.recipes import ClaimLost, Queue, QueueCounts

MESSAGES = 30
OUTAGES = (Contention, Overloaded, Timeout, Unavailable)


def queues(kv):
    return [Queue(kv, name, partitions=2, visibility=2, max_backoff=0.2, max_attempts=100) for name in ("a", "b")]


async def consume(cluster, stage, lost):
    async def commit(message, txn):
        await source.ack(message, txn=txn)
        if stage == 0:
            await target.enqueue(message.value, txn=txn)
        else:
            key = b"effects/" + message.value
            txn.put(key, (await txn.get(key) or b"") + b"x")

    async with cluster.client(timeout=1) as kv:
        source, target = queues(kv)[stage], queues(kv)[1]
        while True:
            with suppress(*OUTAGES):
                message = await source.claim()
                await asyncio.sleep(4 if message.attempt == 1 and int(message.value) % 15 == 0 else 0.2)
                try:
                    if cluster.random.random() < 0.2:
                        await source.extend(message)
                    if cluster.random.random() < 0.2:
                        await source.nack(message)
                    else:
                        await kv.transact(partial(commit, message))
                except ClaimLost:
                    lost.append(message.id)


async def produce(cluster):
    async with cluster.client(timeout=1) as kv:
        queue, sent = queues(kv)[0], 0
        while sent < MESSAGES:
            with suppress(*OUTAGES):
                await queue.enqueue(str(sent), dedup_id=str(sent), delay=sent % 2)
                sent += 1
            await asyncio.sleep(0.2)


async def program(cluster):
    lost = []
    consumers = [cluster.spawn(consume, cluster, number % 2, lost) for number in range(6)]
    producer = cluster.spawn(produce, cluster)
    for number, cut in enumerate(("a/{queue-01}", "b/{queue-01}", "effects/")):
        await asyncio.sleep(2)
        await cluster.kill(consumers[number])
        cluster.spawn(consume, cluster, number % 2, lost)
        await cluster.split(cut)
    await producer.wait()
    async with cluster.client() as kv:
        for queue, prefix in zip(queues(kv), ("a", "b"), strict=True):
            for number in range(2):
                while await kv.count(prefix=f"{prefix}/{{queue-0{number}}}/body/"):  # noqa: ASYNC110
                    await asyncio.sleep(1)
            assert await queue.counts() == QueueCounts(0, 0, 0, 0)
        assert [item.value async for item in kv.scan(prefix="effects/")] == [b"x"] * MESSAGES
        assert await kv.count(prefix="b/{queue-") == 0
    return len(lost)


@pytest.mark.slow
def test_each_effect_happens_once():
    assert sum(result.value for result in simulate(program, seeds=2, faults=True)) > 0, "no claim was ever replaced"
