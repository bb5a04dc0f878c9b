"""`Worker.runs` skips the claim and the watch, and otherwise behaves like any `Workflows`."""

import asyncio
import contextvars
import itertools
import logging
from contextlib import contextmanager

import pytest

from jepsen import simulate
from kvstore.client import Client, KVError, Put, SyncClient, Timeout, Unavailable
from kvstore.recipes.retrier import Retrier
from kvstore.runs import keys
from kvstore.testing import ThreadedCluster
from kvstore.workflows import (
    FailRun,
    RunCancelled,
    RunConflict,
    RunFailed,
    RunNotFound,
    Worker,
    Workflows,
    current,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.dispatching.dispatcher import Dispatcher
from kvstore.workflows.dispatching.head import Head
from kvstore.workflows.supervision.slots import Slots
from tests.workflows.simulated import job, metric, reach, simulated, work


@contextmanager
def intercepted(suffix, intercept):
    """Passes the first transaction that writes a key with this suffix to `await intercept(send)`."""
    txn, waiting = Client.txn, [intercept]

    async def patched(self, conditions, then, *rest, **options):
        def send():
            return txn(self, conditions, then, *rest, **options)

        matches = any(isinstance(one, Put) and one.key.endswith(suffix) for one in then)
        return await (waiting.pop()(send) if matches and waiting else send())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "txn", patched)
        yield
    assert not waiting


@simulated
async def test_three_steps_cost_four_requests(cluster, kv, runs):
    calls = []
    async with Worker(kv, [job]) as worker:
        await asyncio.sleep(1)
        with pytest.MonkeyPatch.context() as patch:
            for name in ("txn", "scan_page", "watch", "get_record"):
                method = getattr(kv, name)
                patch.setattr(Client, name, lambda _, *a, n=name, m=method, **k: calls.append(n) or m(*a, **k))
            assert await worker.runs.result(await worker.runs.start(job, 0.125, 0.25, 0.125, id="a")) == 0.5
        assert calls == ["txn"] * 4
        assert (metric(worker, "eager_starts_total"), metric(worker, "claim_delay_seconds_count")) == (1, 0)
        assert await worker.runs.result("a") == await runs.result("a") == 0.5
    assert len((await runs.describe("a")).timeline) == 3
    assert [run.id for run in await runs.list()] == ["a"]


@simulated
async def test_an_existing_id_is_not_executed_again(cluster, kv, runs):
    async with Worker(kv, [job]) as worker:
        await runs.start("other", id="taken")
        with pytest.raises(RunConflict, match="belongs to"):
            await worker.runs.start(job, id="taken")
        await asyncio.gather(*(worker.runs.start(job, 0.25, id="a") for _ in range(2)))
        assert await worker.runs.result("a") == 0.25
        assert await worker.runs.result(await worker.runs.start(job, 0.25, id="a")) == 0.25
        assert metric(worker, "steps_total", step="work", outcome="completed") == 1


@simulated
async def test_runs_that_the_worker_cannot_take_are_left_to_others(cluster, kv, runs):
    worker = Worker(kv, [job], concurrency=1, shutdown_timeout=0)
    left = [await worker.runs.start("unknown")]  # not open yet
    async with worker:
        left += [await worker.runs.start("unknown"), await worker.runs.start(workflow(version=2)(job.function))]
        busy = await worker.runs.start("job", 100)
        left.append(await worker.runs.start(job))
        assert (await runs.describe(busy)).version == 1
        assert {(await runs.describe(one)).status for one in left} == {"pending"}
    assert (await runs.describe(await worker.runs.start(job))).status == "pending"
    assert metric(worker, "eager_starts_total") == 1


@simulated
async def test_an_eager_start_does_not_overtake_a_ready_run(cluster, kv, runs):
    async def execute(due):
        pass

    dispatcher = Dispatcher(kv, Retrier(kv, logging.getLogger(), lambda: None), "execute", execute, Slots(1))
    head = Head(keys.due_prefix(keys.RunKeys("a").partition, "job", 1), dispatcher.changed)
    await head.fill(kv)
    for seconds, accepted in ((60, True), (0, False)):
        head.apply(keys.RunKeys("a").due("job", 1, int(1000 * (kv.time() + seconds))), b"")
        assert (dispatcher.offer("b", lambda: asyncio.sleep(0)) is not None) == accepted
        await asyncio.sleep(0.1)


@simulated
async def test_result_covers_every_ending(cluster, kv, runs):
    @workflow
    async def ending(how):
        if how == "fail":
            raise FailRun("no")
        if how == "signal":
            return (await asyncio.gather(work(0.5), wait_signal("go")))[1]
        return await (sleep(2) if how == "suspend" else work(30))

    async with Worker(kv, [ending], shutdown_timeout=0) as worker:

        async def started(how):
            return asyncio.create_task(worker.runs.result(await worker.runs.start(ending, how, id=how), timeout=10))

        with pytest.raises(RunFailed, match="FailRun: no"):
            await (await started("fail"))
        assert await (await started("suspend")) is None
        result = await started("signal")
        await runs.signal("signal", "go", 7)
        assert await result == 7
        result = await started("cancel")
        await runs.cancel("cancel", force=True)
        with pytest.raises(RunCancelled):
            await result
        result, began = await started("delete"), cluster.time()
        await runs.delete("delete", force=True)
        with pytest.raises(RunNotFound):
            await result
        assert cluster.time() - began < 2
        await worker.runs.start(ending, "slow", id="slow")
        for timeout in (0, 0.2, 3):
            began = cluster.time()
            with pytest.raises(TimeoutError, match=f"within {timeout} s"):
                await worker.runs.result("slow", timeout=timeout)
            assert cluster.time() - began == pytest.approx(timeout, abs=0.1)


@simulated
async def test_result_never_returns_an_outcome_that_was_already_replaced(cluster, kv, runs):
    async def respond_late(send):
        done = await send()
        await asyncio.sleep(0.8)
        return done

    async with Worker(kv, [job]) as worker:
        with intercepted(b"/result", respond_late):
            await runs.result(await worker.runs.start(job, id="a"))
            await runs.delete("a")
            with pytest.raises(RunNotFound):
                await worker.runs.result("a")


@simulated
async def test_a_start_with_an_unknown_outcome_is_resolved(cluster, kv, runs):
    async def commit_later(send):
        await asyncio.sleep(delay)
        assert (await send()).failed is None

    async def time_out(send):
        late.append(asyncio.create_task(commit_later(send)))
        await asyncio.sleep(0.05)
        raise Timeout("no response")

    late = []
    async with Worker(kv, [job]) as worker:
        for delay in (0, 0.4):  # noqa: B007
            await asyncio.sleep(1)
            with intercepted(b"/input", time_out), pytest.raises(Timeout, match="may have started") as raised:
                await worker.runs.start(job, 0.25)
            await late.pop()
            assert await worker.runs.result(raised.value.detail, timeout=3) == 0.25


@simulated
async def test_a_start_in_flight_survives_its_caller_and_its_worker(cluster, kv, runs):
    async def respond_late(send):
        done = await send()
        await asyncio.sleep(0.5)
        return done

    for run_id, shutdown_timeout in (("cancelled", 5), ("drained", 5), ("abandoned", 0)):
        with intercepted(b"/input", respond_late):
            async with Worker(kv, [job], shutdown_timeout=shutdown_timeout) as worker:
                start = asyncio.create_task(worker.runs.start(job, id=run_id))
                await asyncio.sleep(0.2)
                if run_id == "cancelled":
                    start.cancel()
                    assert await runs.result(run_id, timeout=2) == 0
                    continue
        assert (await runs.describe(run_id)).status == "pending"
        if run_id == "drained":
            assert await start == run_id
        else:
            with pytest.raises(Unavailable, match="may have started") as raised:
                await start
            assert (raised.value.outcome, raised.value.detail) == ("unknown", run_id)


@simulated
async def test_an_owner_key_without_a_run_does_not_lose_journal_entries(cluster, kv, runs):
    await kv.put(keys.RunKeys("a").owner, b"left behind")
    async with Worker(kv, [job]) as worker:
        await worker.runs.result(await worker.runs.start(job, 0, 0, id="a"))
    assert len((await runs.describe("a")).timeline) == 2


@simulated
async def test_steps_see_the_workers_context_and_workflow_code_cannot_start_runs(cluster, kv, runs):
    variable = contextvars.ContextVar("variable")

    @step
    async def read():
        await asyncio.sleep(0.1)
        return variable.get()

    @workflow
    async def reader():
        return await read()

    @workflow
    async def starter():
        await worker.runs.start(job, id="forbidden")

    variable.set("worker")
    async with Worker(kv, [reader, starter, job], concurrency=1) as worker:
        variable.set("caller")
        for run_id in [await worker.runs.start(reader) for _ in range(2)]:
            assert await runs.result(run_id) == "worker"
    async with Worker(kv, [starter, job]) as worker:
        await reach(cluster, runs, await worker.runs.start(starter), "paused")
    with pytest.raises(RunNotFound):
        await runs.describe("forbidden")


@pytest.mark.slow
def test_sync_client():
    with ThreadedCluster(nodes=1) as node, SyncClient(node.endpoints) as kv, Worker(kv, [job]) as worker:
        assert worker.runs.result(worker.runs.start(job, 0.125)) == 0.125
        assert metric(worker, "eager_starts_total") == 1


@step(transactional=True)
async def count(txn, number):
    key = f"count/{current().run_id}/{number}"
    txn.put(key, str(int(await txn.get(key) or 0) + 1))
    return number


@workflow
async def counted():
    first = await count(1)
    await work(0.05)
    return first + await count(2)


async def eager_runs_under_faults(cluster):
    """Processes start and await runs in their own workers, while they are killed and paused."""
    numbers, acknowledged, results, workers = itertools.count(), set(), [], []

    async def call(runs):
        while True:
            run_id = f"run-{next(numbers)}"
            try:
                acknowledged.add(await runs.start(counted, id=run_id))
            except KVError:
                await asyncio.sleep(0.1)
            else:
                results.append(await runs.result(run_id))
            await asyncio.sleep(0.2)

    async def application():
        async with cluster.client(timeout=1) as kv:
            while True:
                try:
                    async with Worker(kv, [counted], concurrency=2, lease_ttl=1) as worker:
                        workers.append(worker)
                        await asyncio.gather(*(call(worker.runs) for _ in range(3)))
                except KVError:
                    await asyncio.sleep(0.1)

    processes = [cluster.spawn(application) for _ in range(2)]
    for fault in ("pause", "kill", "pause", "kill"):
        await asyncio.sleep(cluster.random.uniform(0.5, 2))
        victim = cluster.random.randrange(2)
        await getattr(cluster, fault)(processes[victim])
        if fault == "kill":
            processes[victim] = cluster.spawn(application)
        else:
            await asyncio.sleep(cluster.random.uniform(0.5, 2.5))
            await cluster.heal()
    for process in processes:
        await cluster.kill(process)
    async with cluster.client() as kv, Worker(kv, [counted]):
        await asyncio.sleep(5)  # for requests that are still in flight
        runs = Workflows(kv)
        stored = {run.id for run in await runs.list()}
        assert stored >= acknowledged
        results += [await runs.result(run_id, timeout=120) for run_id in sorted(stored)]
        counts = {item.key.decode(): item.value async for item in kv.scan(prefix="count/")}
    assert counts == {f"count/{run_id}/{number}": b"1" for run_id in stored for number in (1, 2)}
    assert set(results) <= {3}
    return sum(metric(worker, "eager_starts_total") for worker in workers)


@pytest.mark.slow
def test_every_acknowledged_run_finishes_with_each_effect_once():
    (result,) = simulate(eager_runs_under_faults, seeds=1)
    assert result.value > 5
