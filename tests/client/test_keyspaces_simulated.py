"""Keyspaces that share a client's connections, under random faults."""

import asyncio
from contextlib import aclosing

import pytest

import jepsen
from kvstore.client import NotFound

NAMES = ["t-1", "t-2", "t-3"]
ROUNDS = 15


async def work(kv):
    async def both(txn):
        count = int(await txn.get("a") or 0) + 1
        txn.put("a", str(count))
        txn.put("z", str(count))

    async with kv.watch("n") as watch:
        for number in range(1, ROUNDS + 1):
            await asyncio.gather(kv.incr("n"), kv.transact(both))
            assert (await anext(watch)).value == b"%d" % number
            with pytest.raises(NotFound):
                await kv.in_keyspace(f"missing-{number}").get("n")
            await asyncio.sleep(1)
    return await kv.get_many(["n", "a", "z"])


async def program(cluster):
    async with cluster.client() as kv, aclosing(kv.follow_keyspaces(["t-*"])) as changes:
        assert await anext(changes) == {}
        tenants = [await kv.create_keyspace(name) for name in NAMES]
        await cluster.split("m", keyspace="t-2")
        assert await asyncio.gather(*map(work, tenants)) == [[b"%d" % ROUNDS] * 3] * len(NAMES)
        while list(await anext(changes)) != NAMES:
            pass


@pytest.mark.slow
def test_each_keyspace_keeps_its_guarantees():
    assert any(result.faults for result in jepsen.simulate(program, seeds=2))
