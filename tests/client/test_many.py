"""Bulk calls and queue claims under a rate limit, in simulated time."""

import asyncio
import random

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code
from kvstore.client import Overloaded, RateLimited, Timeout, Unavailable
from kvstore.operations import decode_mutations, decode_reads
from kvstore.recipes import Queue
from kvstore.server.meta.policy import Tenant
from kvstore.wire.stream import Mutate
from tests.client.fake_client import client_of
from tests.client.fake_cluster import Act, Cluster, Refuse
from tests.server.service.tenants import PUT, Edge

LIMITED = Refuse(Code.OVERLOADED, retry_after_ms=30_000, reason=RateLimited.reason)


def now():
    return asyncio.get_running_loop().time()


def pairs(count):
    return [(b"k%05d" % number, b"v") for number in range(count)]


def limit(cluster, per_second):
    """Put a node's real limiter in front of the fake cluster."""
    edge = Edge(Tenant(rate_limit=per_second))

    def script(_, frame):
        write, edge.now_ms = isinstance(frame, Mutate), int(now() * 1_000)
        operations = (decode_mutations if write else decode_reads)(frame.operations, cluster.limits)
        try:
            edge.tenants.admit(1, operations, write=write)
        except RateLimited as error:
            return Refuse(Code.OVERLOADED, retry_after_ms=error.retry_after_ms, reason=error.reason)
        return None

    cluster.script, edge.now_ms = script, int(now() * 1_000)
    return edge


@pytest.mark.medium
@pytest.mark.parametrize("shared", [False, True], ids=["another client", "the same client"])
@simulated
async def test_bulk_calls_wait_their_turn_and_small_calls_do_not(shared):
    cluster, items = Cluster(), pairs(3_000)
    async with client_of(cluster) as kv, client_of(cluster, seed=2) as other:
        beside = kv if shared else other
        await kv.put("warm", "up")
        limit(cluster, 100)
        began = now()

        async def bulk():
            await kv.put_many(items)
            assert await kv.get_many(dict(items)) == [b"v"] * 3_000

        work = asyncio.create_task(bulk())
        while not work.done():
            await beside.put("small", "v", timeout=0.1)
            await beside.get("small", timeout=0.1)
            await asyncio.sleep(0.4)
        await work
        assert 25 < now() - began < 70


@pytest.mark.parametrize("count", [30, 60])
@simulated
async def test_a_few_dozen_concurrent_reads_pass_the_debt_of_bulk_work(count):
    cluster = Cluster()
    async with client_of(cluster) as kv:
        limit(cluster, 100).write(*[PUT] * 4_000)
        assert await asyncio.gather(*[kv.get(key) for key, _ in pairs(count)]) == [None] * count


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
@simulated
async def test_the_puts_of_a_key_stay_in_order_and_happen_once(seed):
    cluster, rng = Cluster(), random.Random(seed)
    items = [(b"k%d" % rng.choice((0, 1, 2, number, number)), b"%d" % number) for number in range(400)]
    async with client_of(cluster) as kv:
        cluster.script = lambda *_: rng.choice((None, None, None, LIMITED, LIMITED, Act.DROP_AFTER))
        revisions = await kv.put_many(items)
        assert await kv.get_many(dict(items)) == list(dict(items).values())
    assert sum(len(shard.log) for shard in cluster.shards.values()) == len(items)
    for key in dict(items):
        of_key = [revision for (one, _), revision in zip(items, revisions, strict=True) if one == key]
        assert of_key == sorted(set(of_key))


@simulated
async def test_a_put_with_an_unknown_outcome_waits_out_the_limit_too():
    cluster = Cluster()
    async with client_of(cluster) as kv:
        cluster.then(Act.DROP_AFTER, *[LIMITED] * 20)
        assert await kv.put_many(pairs(1)) == [1]


@pytest.mark.parametrize("limited_seconds", [0, 20])
@pytest.mark.parametrize(
    ("fault", "errors"), [(Act.HANG, {Timeout, Unavailable}), (Refuse(Code.OVERLOADED), {Overloaded})]
)
@simulated
async def test_a_store_that_takes_nothing_fails_the_call_in_one_timeout(limited_seconds, fault, errors, monkeypatch):
    monkeypatch.setattr("kvstore.client.dispatch.many.MANY_WINDOW", 16)
    cluster = Cluster()
    async with client_of(cluster) as kv:
        down_at = now() + limited_seconds
        cluster.script = lambda *_: LIMITED if now() < down_at else fault
        results = await kv.put_many(pairs(4) * 10 + pairs(100), return_exceptions=True)
        assert now() - down_at < 7
    assert (len(results), set(map(type, results))) == (140, errors)
    assert results[-1].definite


@simulated
async def test_an_overloaded_store_that_makes_progress_only_slows_a_call(monkeypatch):
    monkeypatch.setattr("kvstore.client.dispatch.many.MANY_WINDOW", 2)
    cluster = Cluster()
    async with client_of(cluster, timeout=1) as kv:
        until = now() + 1.2

        def script(_, frame):
            slow = now() < until and b"k00003" in bytes(frame.operations)
            return Refuse(Code.OVERLOADED) if slow else None

        cluster.script = script
        assert len(await kv.put_many(pairs(8))) == 8


@simulated
async def test_closing_the_client_ends_a_call_that_waits():
    cluster = Cluster()
    async with client_of(cluster) as kv:
        cluster.script = lambda *_: LIMITED
        call = asyncio.create_task(kv.put_many(pairs(10)))
        await asyncio.sleep(10)
    with pytest.raises(Unavailable, match="closed"):
        await call


@simulated
async def test_a_claim_is_extended_while_the_limit_refuses_everything_else():
    cluster = Cluster()
    async with client_of(cluster) as kv:
        queue = Queue(kv, "jobs")
        await queue.enqueue("work")
        message = await queue.claim(0)
        edge = limit(cluster, 1)
        edge.write(*[PUT] * 16)
        edge.write(*[PUT] * 1_000)
        before = message.deadline
        await asyncio.sleep(1)
        refused, _ = await asyncio.gather(kv.txn([], [PUT]), queue.extend(message), return_exceptions=True)
        assert type(refused) is RateLimited
        assert message.deadline > before
        assert all(len(msgspec.msgpack.decode(frame.operations)) == 1 for frame in cluster.frames()[-2:])
