"""A worker of many keyspaces leaves those without work, and returns in time. All on simulated time."""

import asyncio
from collections import Counter

import pytest

from jepsen import simulate
from kvstore.runs import queries
from kvstore.workflows import RunNotFound, Worker, Workflows, current, sleep, step, wait_signal, workflow
from kvstore.workflows.tenants.idling import IDLE_SECONDS, REVISIT_SECONDS
from tests.workflows.simulated import job, metric, reach, work

pytestmark = pytest.mark.slow

ASLEEP = IDLE_SECONDS + 3


def with_tenant(program):
    async def main(cluster):
        async with cluster.client() as kv, asyncio.timeout(1_000):
            await program(cluster, kv, tenant := await kv.create_keyspace("t-a"), Workflows(tenant))

    def test():
        simulate(main, seeds=1, faults=False)

    return test


async def fall_asleep(tenant):
    await asyncio.sleep(ASLEEP)
    assert not await queries.workers(tenant)


async def serve(cluster, *workflows):
    async with cluster.client() as kv, Worker(kv, workflows, keyspaces="t-*", lease_ttl=2):
        await asyncio.Event().wait()


@with_tenant
async def test_a_start_a_signal_a_timer_and_retention_each_bring_the_worker_back(cluster, kv, tenant, runs):
    @workflow(retention=ASLEEP + 10)
    async def slow():
        await wait_signal("go")
        await sleep(ASLEEP + 10)
        return current().keyspace

    async with Worker(kv, [slow], keyspaces="t-*"):
        await fall_asleep(tenant)
        await runs.start(slow, id="r")
        await reach(cluster, runs, "r", "waiting")
        await fall_asleep(tenant)
        await runs.signal("r", "go")
        await fall_asleep(tenant)
        assert await runs.result("r", timeout=11) == "t-a"
        await fall_asleep(tenant)
        await asyncio.sleep(11)
        with pytest.raises(RunNotFound):
            await runs.describe("r")


@with_tenant
async def test_the_runs_of_other_workflows_do_not_bring_it_back(cluster, kv, tenant, runs):
    async with Worker(kv, [job], keyspaces="t-*"):
        await runs.start("unserved")
        await fall_asleep(tenant)
        await runs.start("unserved")
        await asyncio.sleep(2)
        assert not await queries.workers(tenant)


@with_tenant
async def test_it_stays_while_another_worker_holds_a_run_and_takes_that_over(cluster, kv, tenant, runs):
    first = cluster.spawn(serve, cluster, job)
    await runs.start(job, 3 * IDLE_SECONDS, id="r")
    await reach(cluster, runs, "r", "running")
    async with Worker(kv, [job], keyspaces="t-*") as second:
        await asyncio.sleep(2 * IDLE_SECONDS + 5)
        await cluster.kill(first)
        assert await runs.result("r", timeout=3 * IDLE_SECONDS + 5) == 3 * IDLE_SECONDS
        assert metric(second, "recovered_runs_total", keyspace="t-*") == 1


@with_tenant
async def test_every_tick_of_a_cron_runs_once_in_each_tenant(cluster, kv, tenant, runs):
    ticks = Counter()

    @step
    async def note():
        ticks[current().keyspace, current().run_id] += 1

    @workflow(cron="* * * * *")
    async def minutely():
        await note()

    await kv.create_keyspace("t-b")
    await asyncio.sleep(65 - kv.real_time() % 60)
    async with Worker(kv, [minutely], keyspaces="t-*"), Worker(kv, [minutely], keyspaces=["t-a", "t-b"]):
        await asyncio.sleep(60 + 45)
        assert not await queries.workers(tenant)
        await asyncio.sleep(75)
    assert Counter(keyspace for keyspace, _ in ticks) == {"t-a": 3, "t-b": 3}
    assert set(ticks.values()) == {1}


@with_tenant
async def test_an_idle_tenant_reports_its_paused_runs_until_they_are_gone(cluster, kv, tenant, runs):
    @workflow
    async def buggy():
        return 1 / 0

    async with Worker(kv, [buggy], keyspaces="t-*") as worker:
        await runs.start(buggy, id="r")
        await fall_asleep(tenant)
        assert metric(worker, "paused_runs", keyspace="t-a", workflow="buggy") == 1
        await runs.delete("r", force=True)
        await fall_asleep(tenant)
        assert metric(worker, "paused_runs", keyspace="t-a", workflow="buggy") == 0


@with_tenant
async def test_the_check_reports_a_dropped_workflow_that_only_idle_workers_serve(cluster, kv, tenant, runs):
    @workflow
    async def dropped():
        await wait_signal("never")

    async with Worker(kv, [job, dropped], keyspaces="t-*"):
        await runs.start(dropped, id="r")
        await fall_asleep(tenant)
        report = await Worker(kv, [job], keyspaces="t-*").check()
    assert [(one.keyspace, one.id, one.kind) for one in report.problems] == [("t-a", "r", "missing")]


@with_tenant
async def test_a_raised_limit_applies_although_the_old_worker_was_the_last_to_leave(cluster, kv, tenant, runs):
    def release(concurrency):
        @workflow(name="limited", concurrency=concurrency)
        async def limited():
            await work(0)
            await wait_signal("never")

        return limited

    async with Worker(kv, [release(2)], keyspaces="t-*"):
        async with Worker(tenant, [release(1)]):
            await asyncio.sleep(2)
            for run_id in "ab":
                await runs.start("limited", id=run_id)
            await asyncio.sleep(ASLEEP)
            assert len(await queries.workers(tenant)) == 1
            assert (await runs.describe("b")).status == "pending"
        await asyncio.sleep(REVISIT_SECONDS + 5)
        assert (await runs.describe("b")).status == "waiting"


def test_runs_survive_faults_while_tenants_fall_asleep_and_wake():
    @step(transactional=True)
    async def count(txn):
        txn.incr("count")

    @workflow
    async def counting(pause):
        await count()
        await sleep(pause)
        await count()

    async def main(cluster):
        async with cluster.client(timeout=300) as kv:
            tenants = [await kv.create_keyspace(f"t-{number}") for number in range(3)]
            for _ in range(2):
                cluster.spawn(serve, cluster, counting)
            started = [(one, await Workflows(one).start(counting, pause)) for one in tenants for pause in (1, 45)]
            for one, run_id in started:
                await Workflows(one).result(run_id, timeout=600)
            assert [await one.get("count") for one in tenants] == [b"4"] * 3

    simulate(main, seeds=3)
