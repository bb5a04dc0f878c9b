"""An application of the previous release, which runs through an upgrade. Any failed call ends it with an error.

Its arguments are a key prefix, and the arguments of `Client` as JSON. With an empty prefix it also has a queue and a
worker. It prints its version once it runs, and checks what it saw when its standard input ends.
"""

import asyncio
import itertools
import json
import sys

import kvstore
from kvstore.client import Client
from kvstore.recipes import Queue
from kvstore.workflows import Worker, Workflows, sleep, step, workflow

PAUSE_SECONDS = 0.05


async def large_delete(kv, prefix):
    """A watch of the deleted keys continues, and so does a snapshot."""
    keys = [f"{prefix}{number:02}".encode() for number in range(14)]
    for key in keys:
        await kv.put(key, bytes(1 << 20))
    async with kv.watch(prefix=prefix, previous=True) as deleted, kv.snapshot() as view:
        await kv.transact(lambda txn: txn.delete_range(prefix=prefix))
        events = [await deleted.next(30) for _ in keys]
        assert [(one.key, len(one.previous.value)) for one in events] == [(key, 1 << 20) for key in keys]
        assert await view.count(prefix=prefix) == len(keys)


async def bank(kv, prefix, rounds):
    """Transfers between two shards, under a lease and a watch."""
    changes = {f"{prefix}bank/a".encode(): 1, f"{prefix}bank/z".encode(): -1}

    async def transfer(txn):
        for key, change in changes.items():
            txn.put(key, str(int(await txn.get(key) or 0) + change))

    async with kv.lease(30) as lease, kv.watch(prefix=f"{prefix}bank/") as watch:
        await kv.put(f"{prefix}held", "1", lease=lease)
        for count in rounds():
            await kv.transact(transfer)
            found = {item.key: int(item.value) async for item in kv.scan(prefix=f"{prefix}bank/")}
            assert found == {key: change * count for key, change in changes.items()}
            await asyncio.sleep(PAUSE_SECONDS)
        if not prefix:
            await large_delete(kv, "cache/")
        events = [await watch.next(30) for _ in range(2 * count)]
        for key, change in changes.items():
            assert [int(one.value) for one in events if one.key == key] == list(
                range(change, change * (count + 1), change)
            )
        assert not lease.lost
        assert await kv.get(f"{prefix}held") == b"1"
    return count


@step(transactional=True)
async def book(txn) -> int:
    txn.put("booked", str(total := int(await txn.get("booked") or 0) + 1))
    return total


@workflow
async def order():
    total = await book()
    await sleep(0.01)
    return total


async def orders(kv, rounds):
    """Each message starts a run, whose step takes effect once."""
    jobs, runs = Queue(kv, "orders", visibility=120), Workflows(kv)
    async with Worker(kv, [order]):
        for count in rounds():
            await jobs.enqueue(str(count))
            message = await jobs.claim()
            await runs.start(order, id=message.value.decode())
            await jobs.ack(message)
            assert await runs.result(str(count)) == count
            await asyncio.sleep(PAUSE_SECONDS)
    return count


async def main(prefix, options):
    stop = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))

    def rounds():
        return itertools.takewhile(lambda _: not stop.done(), itertools.count(1))

    async with Client(timeout=60, **options) as kv:
        print(kvstore.__version__, flush=True)
        print(min(await asyncio.gather(bank(kv, prefix, rounds), *([] if prefix else [orders(kv, rounds)]))))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], json.loads(sys.argv[2])))
