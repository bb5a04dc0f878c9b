"""Steps and handlers that found no room run again only once there is room, on a simulated cluster."""

import asyncio
from collections import Counter

import pytest
from prometheus_client import CollectorRegistry

from kvstore.client import Client, DiskFull, Put, QuotaExceeded
from kvstore.recipes import Queue
from kvstore.recipes.no_room import refusal_in
from kvstore.workflows import FailRun, RunCancelled, RunFailed, Worker, compensate, current, step, wait_signal, workflow
from tests.workflows.quotas import fill, set_quota
from tests.workflows.simulated import metric, reach, simulated

calls = Counter()
others = []  # clients beside the worker's


@pytest.fixture(autouse=True)
def no_calls():
    calls.clear()
    yield
    others.clear()


async def let_pass(seconds):
    for _ in range(seconds):  # the simulation would skip one long sleep
        await asyncio.sleep(1)


async def set_disks(cluster, *, full):
    for machine in cluster._cluster.machines.values():
        machine.full = full
    await let_pass(8)


async def write(how):
    calls[how] += 1
    kv = current().kv
    match how:
        case "many":
            await kv.put_many({how: "done"}, timeout=1)
        case "batch":
            await kv.batch().put(how, "done").put("zebra", "done").commit(timeout=1)
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(kv.put(how, "done", timeout=1))
        case _:
            await kv.put(how, "done", timeout=1)


@step(retries=0)
async def plain(how):
    await write(how)


@step(retries=0, transactional=True)
async def transactional(txn, how):
    calls[how] += 1
    await others[0].put(how, "done", timeout=1)


@workflow
async def writes(how):
    if how == "compensation":
        compensate(plain, how)
        raise FailRun
    await (transactional if how == "transactional" else plain)(how)


@pytest.mark.slow
@simulated
async def test_steps_run_once_at_a_quota_and_once_when_there_is_room(cluster, kv, runs):
    kinds = ("put", "many", "batch", "group", "transactional", "compensation")
    for how in kinds:
        await runs.start(writes, how, id=how)
    await cluster.split("x")
    await fill(cluster, kv)
    async with cluster.client() as other, Worker(kv, [writes]) as worker:
        others.append(other)
        await let_pass(40)
        assert calls == dict.fromkeys(kinds, 1)
        assert metric(worker, "steps_waiting_for_room") == len(kinds)
        assert {run.status for run in await runs.list()} == {"running"}
        await set_quota(cluster, 0)
        await asyncio.gather(*map(runs.result, kinds[:-1]))
        with pytest.raises(RunFailed):
            await runs.result("compensation")
        assert metric(worker, "steps_waiting_for_room") == 0
    assert calls == dict.fromkeys(kinds, 2)
    assert set(await kv.get_many(kinds)) == {b"done"}


async def exceed_the_rate(kv, name):
    """The first three attempts are refused."""
    calls[name] += 1
    while calls[name] <= 3:
        await kv.batch([Put(0, b"%d" % number, b"") for number in range(100)], timeout=0.5)


@step(retries=1)
async def throttled():
    await exceed_the_rate(current().kv, "step")


@workflow
async def throttling():
    await throttled()


@pytest.mark.slow
@simulated
async def test_a_rate_limit_uses_up_no_attempts(cluster, kv, runs):
    jobs = Queue(kv, "jobs", max_attempts=2)
    await jobs.enqueue("one")
    await cluster._cluster.configure_keyspace({"rate_limit": 50})
    await let_pass(3)

    async def handle(message):
        await exceed_the_rate(kv, "handler")

    async with Worker(kv, [throttling]), jobs.consume(handle):
        await runs.start(throttling, id="run")
        await let_pass(90)
        assert (await runs.describe("run")).status == "completed"
    assert (calls, (await jobs.counts()).dead) == ({"step": 4, "handler": 4}, 0)


@step(transactional=True)
async def book(txn):
    calls["book"] += 1
    await asyncio.sleep(12 if calls["book"] == 1 else 0)
    txn.put("booked", "yes")


@workflow
async def booking():
    await book()


@pytest.mark.slow
@simulated
async def test_a_commit_that_a_full_disk_refuses_waits_for_room(cluster, kv, runs):
    async with Worker(kv, [booking]) as worker:
        await runs.start(booking, id="run")
        await let_pass(1)
        await set_disks(cluster, full=True)
        await let_pass(50)
        assert (calls["book"], metric(worker, "steps_waiting_for_room")) == (1, 1)
        await set_disks(cluster, full=False)
        await runs.result("run")
    assert (calls["book"], await kv.get("booked")) == (2, b"yes")


@pytest.mark.slow
@simulated
async def test_a_cancellation_and_a_shutdown_end_the_wait(cluster, kv, runs):
    kinds = ("put", "transactional", "many")
    for how in kinds:
        await runs.start(writes, how, id=how)
    await fill(cluster, kv)
    async with cluster.client() as other, Worker(kv, [writes]):
        others.append(other)
        await let_pass(10)
        for how in kinds[:2]:
            await runs.cancel(how)
            with pytest.raises(RunCancelled):
                await runs.result(how, timeout=3)
        began = cluster.time()
    assert cluster.time() - began < 3
    assert (await runs.describe("many")).status == "pending"
    assert calls == dict.fromkeys(kinds, 1)


@workflow
async def undone():
    compensate(plain, "undo")
    await wait_signal("never")


@pytest.mark.slow
@simulated
async def test_on_a_full_disk_a_cancelled_runs_cleanup_waits(cluster, kv, runs):
    await cluster.split("workflows/workers")
    async with Worker(kv, [undone]):
        await runs.start(undone, id="run")
        await reach(cluster, runs, "run", "waiting")
    await set_disks(cluster, full=True)
    async with Worker(kv, [undone]):
        assert await runs.cancel("run")
        await let_pass(20)
        assert ((await runs.describe("run")).status, calls) == ("pending", {})
        await set_disks(cluster, full=False)
        with pytest.raises(RunCancelled):
            await runs.result("run")
    assert (calls["undo"], await kv.get("undo")) == (1, b"done")


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["quota", "disk"])
def test_a_handler_keeps_its_claim_until_there_is_room(limit):
    @simulated
    async def program(cluster, kv, runs):
        jobs, attempts, registry = Queue(kv, "jobs", visibility=3, max_attempts=1), [], CollectorRegistry()

        async def handle(message):
            attempts.append(message.attempt)
            await kv.put("effect", "done", timeout=1)

        await jobs.enqueue("one")
        await (fill(cluster, kv) if limit == "quota" else set_disks(cluster, full=True))
        async with jobs.consume(handle, concurrency=8, registry=registry):
            await let_pass(30)
            assert (attempts, (await jobs.counts()).claimed) == ([1], 1)
            assert (
                registry.get_sample_value(
                    "kvstore_consumer_waiting_for_room", {"keyspace": kv.keyspace, "queue": "jobs"}
                )
                == 1
            )
            began = cluster.time()
        assert cluster.time() - began < 3
        assert (await jobs.counts()).ready == 1
        async with jobs.consume(handle, concurrency=8):
            await let_pass(5)
            await (set_quota(cluster, 0) if limit == "quota" else set_disks(cluster, full=False))
            await cluster.until(lambda: kv.get("effect"))
        assert (attempts, (await jobs.counts()).dead) == ([1, 1, 1], 0)

    program()


@pytest.mark.parametrize(
    ("error", "keyspace", "waits"),
    [
        (QuotaExceeded, "own", True),
        (QuotaExceeded, "other", False),
        (DiskFull, "other", True),
        (DiskFull, None, False),  # the application has raised it
    ],
)
def test_which_refusals_are_waited_out(error, keyspace, waits):
    kv, refusal = Client("127.0.0.1:1", keyspace="own"), error()
    refusal.keyspace = keyspace
    for raised in (refusal, ExceptionGroup("", [refusal])):
        assert refusal_in(kv, raised) is (refusal if waits else None)
    assert refusal_in(kv, ExceptionGroup("", [refusal, ValueError()])) is None
