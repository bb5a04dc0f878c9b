"""Queues on a simulated node, in virtual time."""

import asyncio
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from kvstore.client import Client, FenceLost, Invalid, Timeout, Unavailable
from kvstore.client.nesting import writes_allowed
from kvstore.queues.partition import Partition, State
from kvstore.recipes import ClaimLost, Queue, QueueCounts, tasks
from tests.recipes.queues import count_calls
from tests.recipes.simulated import partition, started
from tests.server.service.watch_world import run


def simulate(scenario):
    """Runs the decorated scenario, and checks that it leaves no message or task."""

    async def checked(world):
        await scenario(world, world.kv)
        await asyncio.sleep(0.5)
        assert [item.key async for item in world.kv.scan(prefix="q/{queue-")] == []
        assert not tasks._running & asyncio.all_tasks()

    run(checked, nodes=1)


@pytest.fixture
def calls(monkeypatch):
    return count_calls(monkeypatch)


async def drain(queue):
    values = []
    while message := await queue.claim(0):
        values.append(message.value)
        await queue.ack(message)
    return values


def test_order_by_key_and_deduplication(monkeypatch):
    @simulate
    async def _(world, kv):
        queue = Queue(kv, "q", partitions=4, dedup_window=3)
        values = [b"%c%d" % (key, number) for number in range(4) for key in b"abc"]
        with monkeypatch.context() as patch:  # a clock that is ahead and stands still
            patch.setattr(Client, "time", lambda _, now=kv.time(): now + 100)
            ids = [await queue.enqueue(value, key=value[:1], dedup_id=value) for value in values]
        assert await queue.counts() == QueueCounts(12, 0, 0, 0)
        assert sorted(await drain(Queue(kv, "q")), key=lambda value: value[0]) == sorted(values)
        assert [await queue.enqueue("again", dedup_id=value) for value in values] == ids
        assert await kv.transact(lambda txn: queue.enqueue("again", dedup_id="a0", txn=txn)) == ids[0]
        await asyncio.sleep(5)
        await kv.transact(lambda txn: queue.enqueue("new", dedup_id="a0", txn=txn))
        await queue.enqueue("again", dedup_id="a0")
        assert await drain(queue) == [b"new"]
        await asyncio.sleep(5)


def test_waiters_share_a_watch_do_not_poll_and_outlast_an_outage(calls):
    @simulate
    async def _(world, kv):
        queue = Queue(kv, "q")
        waiters = [await started(queue.claim()) for _ in range(3)]
        assert await queue.claim(0) is await queue.claim(0.2) is None
        assert calls["watch"] == 1
        await queue.enqueue("late", delay=10)
        calls.clear()
        await asyncio.sleep(9.8)
        assert not calls and not waiters[0].done()
        await asyncio.sleep(0.4)
        await queue.ack(waiters[0].result())
        waiters[1].cancel()
        await queue.enqueue("during", delay=1)
        await partition(world, 8)
        await queue.ack(await asyncio.wait_for(waiters[2], 10))


def test_a_replaced_claim_is_fenced():
    @simulate
    async def _(world, kv):
        queue = Queue(kv, "q", visibility=1)
        await queue.enqueue("a")
        old = await queue.claim()
        await asyncio.gather(queue.extend(old, 3), queue.extend(old, 3))
        await kv.put("fenced", "1", fence=old)
        assert await queue.claim(2) is None
        assert await queue.counts() == QueueCounts(0, 0, 1, 0)
        replacements = []

        async def slow(txn):
            await queue.ack(old, txn=txn)
            await queue.enqueue("effect", txn=txn)
            with writes_allowed():  # as another consumer would
                replacements.append(await queue.claim())

        for call in (kv.transact(slow), queue.ack(old), queue.nack(old), queue.extend(old)):
            with pytest.raises(ClaimLost):
                await call
        with pytest.raises(FenceLost):
            await kv.put("fenced", "2", fence=old)
        [new] = replacements
        assert (new.id, new.attempt) == (old.id, 2)
        with pytest.raises(TypeError, match="not awaited"):
            await kv.transact(lambda txn: queue.ack(new, txn=txn).close())
        await asyncio.sleep(2)
        await queue.ack(new)


def test_backoff_and_dead_letters(monkeypatch):
    monkeypatch.setattr("kvstore.queues.control.DEAD_BATCH", 1)

    @simulate
    async def _(world, kv):
        queue = Queue(kv, "q", max_attempts=4, max_backoff=2.5, visibility=0.5)
        await queue.enqueue("rejected")
        for delay in (0, 1, 2, 2.5):
            began = kv.time()
            message = await queue.claim()
            assert 0.7 * delay <= kv.time() - began < delay + 0.1
            assert await queue.nack(message, error="é" * 999) == (message.attempt < 4)
        await queue.enqueue("crashes")
        assert [(await queue.claim()).attempt for _ in range(4)] == [1, 2, 3, 4]
        assert await queue.claim(1) is None
        [rejected] = await queue.dead_letters(limit=1)
        [crashed] = await queue.dead_letters(after=rejected.id)
        assert (rejected.value, rejected.attempts, rejected.error) == (b"rejected", 4, "é" * 512)
        assert (crashed.value, crashed.error) == (b"crashes", "the visibility timeout expired")
        assert sum(await asyncio.gather(queue.requeue_dead(), queue.requeue_dead())) == 2
        message = await queue.claim(0)
        assert message.attempt == 1 and not await queue.nack(message, retry=False)
        assert await queue.purge_dead() == len(await drain(queue)) == 1


def test_a_cancelled_claim_uses_no_attempt(calls):
    @simulate
    async def _(world, kv):
        queue = Queue(kv, "q")
        await queue.enqueue("a")
        calls.clear()
        claim = asyncio.create_task(queue.claim())
        while not calls["txn"]:  # noqa: ASYNC110
            await asyncio.sleep(0.00001)
        assert claim.cancel()
        message = await queue.claim(1)
        assert message.attempt == 1
        await queue.ack(message)


@pytest.mark.parametrize("first_request", ["applied", "lost", "overtaken"])
def test_a_claim_with_an_unknown_outcome_is_resolved(monkeypatch, first_request):
    @simulate
    async def _(world, kv):
        queue, txn, others = Queue(kv, "q"), Client.txn, []
        await queue.enqueue("m")

        async def unanswered(*arguments, **options):
            monkeypatch.setattr(Client, "txn", txn)
            if first_request == "applied":
                await txn(*arguments, **options)
            elif first_request == "overtaken":
                others.append(await Queue(kv, "q").claim(0))
            raise Timeout

        monkeypatch.setattr(Client, "txn", unanswered)
        (message,) = filter(None, [await queue.claim(0), *others])
        assert (message.value, message.attempt) == (b"m", 1)
        await kv.put("fenced", "", fence=message)
        await queue.ack(message)


def test_a_failed_claim_wakes_a_waiter(monkeypatch):
    async def refused(*_):
        monkeypatch.undo()
        await asyncio.sleep(1)
        raise Unavailable("refused")

    @simulate
    async def _(world, kv):
        queue = Queue(kv, "q")
        await queue.enqueue("a")
        monkeypatch.setattr(Partition, "claim", refused)
        failing = await started(queue.claim(0))
        await queue.ack(await queue.claim(2))
        assert isinstance(failing.exception(), Unavailable)


@pytest.mark.parametrize(("objects", "collisions"), [(1, 0), (16, 100)])
def test_consumers_rarely_collide(calls, objects, collisions):
    @simulate
    async def _(world, kv):
        queues = [Queue(kv, "q") for _ in range(objects)]
        await asyncio.gather(*(queues[0].enqueue(str(number)) for number in range(200)))
        calls.clear()
        drained = await asyncio.gather(*map(drain, queues * (16 // objects)))
        assert sorted(int(value) for values in drained for value in values) == list(range(200))
        assert calls["txn"] - 400 <= collisions  # always picking the first message would collide thousands of times


def test_damaged_entries_raise_invalid():
    rng, stored, outcomes = random.Random(1), Partition(b"q", 0), Counter()
    put = stored.schedule("0" * 32, 1, State(1, True, "ab"))
    for _ in range(2_000):
        key, value = bytearray(put.key), bytearray(put.value)
        damaged = rng.choice([key, value])
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        try:
            outcomes[len(stored.entry(SimpleNamespace(key=bytes(key), value=bytes(value), mod_revision=1)).id)] += 1
        except Invalid:
            outcomes["invalid"] += 1
    assert outcomes.keys() == {32, "invalid"}
