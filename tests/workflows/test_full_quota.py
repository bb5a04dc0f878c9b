"""Queues, locks and workflows in a simulated keyspace whose backlog is far beyond its quota."""

import asyncio

import pytest

from kvstore.client import QuotaExceeded
from kvstore.recipes import Election, Lock, Queue
from kvstore.workflows import (
    RunCancelled,
    RunFailed,
    Worker,
    Workflows,
    compensate,
    continue_as_new,
    current,
    publish,
    sleep,
    step,
    wait_signal,
    workflow,
)
from tests.workflows.quotas import fill, set_quota
from tests.workflows.simulated import job, reach, simulated, work

pytestmark = pytest.mark.slow


@simulated
async def test_a_consumer_empties_its_queue(cluster, kv, runs):
    jobs, mails = Queue(kv, "jobs", visibility=3, max_attempts=2, partitions=2), Queue(kv, "mails")
    for value in ("slow", "bad", "atomic", "fenced"):
        await jobs.enqueue(value, dedup_id=value, delay=10)
    await cluster.split("mails")
    await fill(cluster, kv)

    async def handle(message):
        async def ship(txn):
            await jobs.ack(message, txn=txn)
            await mails.enqueue("shipped", txn=txn)

        match message.value:
            case b"slow":
                await asyncio.sleep(7)  # the claim is extended meanwhile
            case b"atomic":
                await kv.transact(ship)
            case b"fenced":
                await kv.put("effect", "1", fence=message)
            case _:
                raise ValueError

    async def settled():
        counts = await jobs.counts()
        return (counts.ready, counts.delayed, counts.claimed, counts.dead) == (0, 0, 0, 1)

    async with Lock(kv, "one consumer"), Election(kv, "leader"), jobs.consume(handle, concurrency=4):
        await cluster.until(settled)
    assert (await kv.get("effect"), (await mails.claim(0)).value) == (b"1", b"shipped")
    assert await jobs.requeue_dead() == 1
    abandoned = [await jobs.claim(10) for _ in range(2)]
    assert [(one.value, one.attempt) for one in abandoned] == [(b"bad", 1), (b"bad", 2)]
    assert await jobs.claim(5) is None
    assert await jobs.purge_dead() == 1
    with pytest.raises(QuotaExceeded):
        await kv.transact(lambda txn: jobs.enqueue("new", txn=txn), timeout=1)
    async with cluster.client(timeout=1) as hasty:
        with pytest.raises(QuotaExceeded):
            await Queue(hasty, "jobs").enqueue("new")


@step(concurrency=1, rate_limit=(5, 1))
async def flaky():
    current().heartbeat("alive")
    await asyncio.sleep(2)
    assert current().attempt > 1


@step(transactional=True)
async def book(txn, key):
    txn.put(key, "booked")


@workflow(concurrency=1, retention=30)
async def everything(again):
    await flaky()
    await book(current().run_id)
    await sleep(1)
    await publish("state", "busy")
    if again:
        await continue_as_new(False)
    return await job(0.1) + await wait_signal("go")


@workflow(timeout=20)
async def stuck():
    compensate(book, "undone/" + current().run_id)
    await work(0)
    await wait_signal("never")


@workflow(cron="*/10 * * * * *")
async def tick():
    pass


@simulated
async def test_begun_runs_finish_and_new_ones_are_refused(cluster, kv, runs):
    for name, priority in (("a", 0), ("b", 5)):
        await runs.start(everything, True, id=name, priority=priority, delay=10)
    for name in ("cancelled", "unclaimed", "late"):
        await runs.start(stuck, id=name)
    await cluster.split("workflows/08")
    await fill(cluster, kv)

    await runs.cancel("unclaimed")
    async with Worker(kv, [everything, job, stuck, tick]):
        await reach(cluster, runs, "cancelled", "waiting")
        await runs.cancel("cancelled")
        for name in "ab":
            await runs.signal(name, "go", 1)
        assert await asyncio.gather(*map(runs.result, "ab")) == [1.1, 1.1]
        for name, error in (("cancelled", RunCancelled), ("unclaimed", RunCancelled), ("late", RunFailed)):
            with pytest.raises(error):
                await runs.result(name)
        assert set(await kv.get_many(["a", "b", "undone/cancelled", "undone/late"])) == {b"booked"}
        async with cluster.client(timeout=2) as hasty:
            others = Workflows(hasty)
            for refused in (others.start(job), others.signal("new", "go", 1, start=(everything, False))):
                with pytest.raises(QuotaExceeded):
                    await refused
        await asyncio.sleep(35)
        assert {run.name for run in await runs.list()} == {"job", "stuck"}  # no tick, and retention has deleted two
        await set_quota(cluster, 0)
        assert "tick" in {run.name for run in await runs.list()}


@step
async def bulky():
    return "x" * 20_000


@workflow
async def hungry():
    for _ in range(10):
        await bulky()
        await work(1)


def test_a_run_that_uses_up_its_overdraft_waits_and_stops_nothing_else(monkeypatch, caplog):
    monkeypatch.setattr("kvstore.server.quotas.overdraft.OVERDRAFT_BYTES_MIN", 60_000)

    @simulated
    async def program(cluster, kv, runs):
        jobs = Queue(kv, "jobs")
        await jobs.enqueue("waiting")
        for name in ("hungry", "doomed"):
            await runs.start(hungry, id=name)
        await fill(cluster, kv)
        async with cluster.client(timeout=10) as own, Worker(own, [hungry]):
            await asyncio.sleep(30)
            assert (await runs.describe("hungry")).status == "running"
            for name in cluster.nodes:
                node = cluster._cluster.machines[name].node
                assert node.admin.tenants.describe(1)["overdrafts_used_up"] == ["runs"]
                assert 1 <= node.metrics.gauge("kvstore_keyspace_overdraft_used_ratio")["default"] < 3
            await jobs.ack(await jobs.claim(0))
            assert await runs.cancel("doomed")
            await kv.delete("ballast")
            await runs.result("hungry")

    program()
    assert "has used up its overdraft for runs: delete data, or raise the quota" in caplog.text
