"""Writes that return large values take the memory for them before they are queued."""

import asyncio

import pytest

from kvstore.base.errors import Code
from kvstore.operations import Batch, Cas, Get, Incr, Put, Scan, Txn, traits
from kvstore.operations.etcd import NestedTxn, Range, Remove, Update
from kvstore.server.resources.memory import BUDGET_BYTES_MIN
from kvstore.server.resources.pool import Hold
from kvstore.wire.stream import Refused, Results
from tests.server.replica.locks import send
from tests.server.replica.world import World, simulated

VALUE = b"v" * 1_000_000
LARGE = {
    "batch": Batch(0, [Put(0, b"z", b""), Get(0, b"large"), Get(0, b"large")]),
    "else": Txn(0, [], [], [Get(0, b"large")]),
    "scan": Txn(0, [], [Scan(0, b"a", b"")]),
    "cas": Cas(0, b"large", b"", 0),
    "incr": Incr(0, b"large", 1),
}


async def leader_with_values(world):
    leader = await world.leader()
    await send(leader, Put(0, b"large", VALUE), Put(0, b"small", b"1"))
    return leader


@pytest.mark.parametrize("kind", LARGE)
@simulated
async def test_a_burst_gets_only_its_share(kind):
    async with World(memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await leader_with_values(world)
        pool = leader.replica.environment.memory.responses
        burst = [send(leader, LARGE[kind]) for _ in range(60)]
        assert pool.total // 3 < pool.used < pool.total * 2 // 3
        answers = await asyncio.gather(*burst)
        assert {one.code for one in answers if type(one) is Refused} == {Code.OVERLOADED}
        assert type(answers[0]) is Results
        assert pool.used == 0


@simulated
async def test_small_results_pass_a_full_pool():
    async with World(memory_bytes=BUDGET_BYTES_MIN) as world:
        leader = await leader_with_values(world)
        pool = leader.replica.environment.memory.responses
        with Hold(pool, "slow readers", pool.total):
            assert (await send(leader, LARGE["batch"])).definite
            small = Txn(0, [], [Get(0, b"small"), Scan(0, b"a", b"", limit=1, reverse=True), Put(0, b"large", b"")])
            assert (await send(leader, small)).results[0].results[0].value == b"1"


@simulated
async def test_large_results_behind_a_small_write_are_noticed_when_they_are_applied():
    async with World() as world:
        leader = await leader_with_values(world)
        await asyncio.gather(send(leader, Put(0, b"z", b"")), send(leader, LARGE["batch"]))
        await asyncio.sleep(1)
        writes = send(leader, Put(0, b"z", b"")), send(leader, LARGE["batch"])
        assert leader.replica.environment.memory.responses.used > 2 * len(VALUE)
        await asyncio.gather(*writes)


def test_etcd_steps_count_only_if_they_return_values():
    silent = [Range(0, b"a", b"b", keys_only=True), Range(0, b"a", b"b", count_only=True), Update(b"a", b"")]
    returning = [Range(0, b"c", b"d"), Update(b"e", b"", previous=True), Remove(b"f", b"g", previous=True)]
    txn = NestedTxn(0, [], [*silent, Remove(b"a", b"b")], [NestedTxn(0, [], returning, [])])
    assert sorted(scan.start for scan in traits.returned(txn)) == [b"c", b"e", b"f"]
