"""A client program that holds a lease and watches its own transactions. Must run on every release since 0.3.

It prints a line once it runs, and checks what it saw when its standard input ends.
"""

import asyncio
import sys

import kvstore
from kvstore.client import Client

ACCOUNTS = ("bank/a", "bank/z")


async def transfer(txn):
    for key, step in zip(ACCOUNTS, (1, -1), strict=True):
        txn.put(key, str(int(await txn.get(key) or 0) + step))


async def large_delete(kv):
    """Watches of other keys and of the deleted ones continue, and so does a snapshot."""
    keys = [b"cache/%02d" % number for number in range(14)]
    for key in keys:
        await kv.put(key, bytes(1 << 20))
    async with kv.watch(prefix="cache/", previous=True) as deleted, kv.snapshot() as view:
        await kv.transact(lambda txn: txn.delete_range(prefix="cache/"))
        events = [await deleted.next(30) for _ in keys]
        assert [(one.key, len(one.previous.value)) for one in events] == [(key, 1 << 20) for key in keys]
        assert await view.count(prefix="cache/") == len(keys)


async def main(endpoints):
    async with Client(endpoints, timeout=30) as kv, kv.lease(20) as lease, kv.watch(prefix="bank/") as watch:
        await kv.put("held", "1", lease=lease)
        print(kvstore.__version__, flush=True)
        stop, transfers = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read)), 0
        while not stop.done():
            await kv.transact(transfer)
            transfers += 1
            await asyncio.sleep(0.02)
        await large_delete(kv)
        await kv.transact(transfer)
        transfers += 1
        events = [await watch.next(30) for _ in range(2 * transfers)]
        for key, step in zip(ACCOUNTS, (1, -1), strict=True):
            values = [int(one.value) for one in events if one.key == key.encode()]
            assert values == [step * number for number in range(1, transfers + 1)]
        assert not lease.lost
        assert await kv.get("held") == b"1"
        print(transfers)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
