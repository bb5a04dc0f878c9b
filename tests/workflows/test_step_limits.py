"""The concurrency and rate limits of steps hold across workers, count retries, and leave no run waiting in vain."""

import asyncio
import threading
from contextlib import suppress

import pytest

from jepsen import simulate
from kvstore.runs.keys import STEPS
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from kvstore.workflows import Worker, Workflows, current, step, wait_signal, workflow
from kvstore.workflows.supervision.supervisor import THREADS_MIN
from tests.workflows.simulated import job, reach, serve, simulated


class Service:
    """Records the attempts of one limited step."""

    def __init__(self, seconds=0.0, failures=0, **limits):
        self.begun, self.labels, self.running, self.peak = [], [], 0, 0

        @step(backoff=0.01, **limits)
        async def call(label):
            self.begun.append(asyncio.get_running_loop().time())
            self.labels.append(label)
            self.running += 1
            self.peak = max(self.peak, self.running)
            try:
                await asyncio.sleep(seconds)
            finally:
                self.running -= 1
            if current().attempt <= failures:
                raise ConnectionError

        @workflow
        async def flow(label=None, calls=1, patience=None):
            with suppress(TimeoutError):
                async with asyncio.timeout(patience):
                    return await asyncio.gather(*(call(label) for _ in range(calls)))
            await wait_signal("never")

        self.flow = flow

    @property
    def duration(self):
        return self.begun[-1] - self.begun[0]


async def finish(runs, flow, count, *args):
    for run_id in await asyncio.gather(*(runs.start(flow, *args) for _ in range(count))):
        await runs.result(run_id)


async def waiting_keys(kv):
    return [item.key async for item in kv.scan(prefix=STEPS) if b"/line/" in item.key or b"/slot/" in item.key]


@pytest.mark.slow
@simulated
async def test_the_rate_covers_retries_and_is_used_up(cluster, kv, runs):
    service = Service(failures=2, rate_limit=(5, 1))
    async with Worker(kv, [service.flow]), Worker(kv, [service.flow]):
        await finish(runs, service.flow, 20)
    assert len(service.begun) == 60
    assert min(later - earlier for earlier, later in zip(service.begun, service.begun[5:], strict=False)) > 0.99
    assert service.duration < 14
    assert await waiting_keys(kv) == []


@pytest.mark.slow
@simulated
async def test_the_slots_are_shared_by_workers_and_by_the_calls_of_one_run(cluster, kv, runs):
    service = Service(seconds=1, concurrency=3)
    async with Worker(kv, [service.flow]), Worker(kv, [service.flow]):
        await finish(runs, service.flow, 10, None, 3)
        await asyncio.sleep(1)
        assert await waiting_keys(kv) == []
    assert (len(service.begun), service.peak) == (30, 3)
    assert service.duration < 12


@simulated
async def test_waiting_runs_use_no_worker_and_go_by_priority(cluster, kv, runs):
    service = Service(seconds=5, concurrency=1)
    async with Worker(kv, [service.flow, job], concurrency=2):
        await reach(cluster, runs, await runs.start(service.flow, "first"), "running")
        for label, priority in (("older", 0), ("newer", 0), ("urgent", 5)):
            await reach(cluster, runs, await runs.start(service.flow, label, id=label, priority=priority), "waiting")
        assert (await runs.describe("older")).waiting_for == "limit of step 'call'"
        await runs.result(await runs.start(job, 0), timeout=1)
        await runs.result("newer")
    assert service.labels == ["first", "urgent", "older", "newer"]


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{"concurrency": 1}, {"rate_limit": (2, 1)}])
def test_a_loop_in_an_older_run_takes_turns_with_newer_runs(limits):
    @step(**limits)
    async def call():
        await asyncio.sleep(0.3)

    @workflow
    async def flow(calls):
        for _ in range(calls):
            await call()

    async def main(cluster):
        async with cluster.client() as kv, Worker(kv, [flow]), Worker(kv, [flow]):
            runs = Workflows(kv)
            bulk = await runs.start(flow, 40)
            for _ in range(4):
                await asyncio.sleep(0.7)
                await runs.result(await runs.start(flow, 1), timeout=2)
            await runs.result(bulk)
            await asyncio.sleep(1)
            assert await waiting_keys(kv) == []

    simulate(main, seeds=1, faults=False)


@pytest.mark.slow
@simulated
async def test_runs_that_have_left_the_line_delay_no_other(cluster, kv, runs):
    service = Service(seconds=10, concurrency=1)
    async with Worker(kv, [service.flow]):
        await reach(cluster, runs, await runs.start(service.flow, "first"), "running")
        gone = await asyncio.gather(*(runs.start(service.flow, "gone", 1, 3) for _ in range(70)))
        await asyncio.sleep(1)
        await runs.cancel(gone[0])
        await runs.delete(gone[1], force=True)
        await runs.result(await runs.start(service.flow, "last"))
    assert service.labels == ["first", "last"]
    assert service.duration < 13


@simulated
async def test_a_run_that_gives_up_hands_the_timer_of_the_rate_on(cluster, kv, runs):
    service = Service(rate_limit=(1, 5))
    async with Worker(kv, [service.flow]):
        await runs.result(await runs.start(service.flow, "first"))
        for label, patience in (("cancelled", None), ("impatient", 2), ("last", None)):
            await reach(cluster, runs, await runs.start(service.flow, label, 1, patience, id=label), "waiting")
        await runs.cancel("cancelled")
        await runs.result("last")
        assert await waiting_keys(kv) == []
    assert service.labels == ["first", "last"]
    assert service.duration < 5.5


@simulated
async def test_the_slot_of_a_dead_worker_ends_with_its_lease(cluster, kv, runs):
    service = Service(seconds=5, concurrency=1)
    doomed = cluster.spawn(serve, cluster, service.flow)
    await reach(cluster, runs, await runs.start(service.flow, id="a"), "running")
    await reach(cluster, runs, await runs.start(service.flow, id="b"), "waiting")
    await cluster.kill(doomed)
    async with Worker(kv, [service.flow]):
        for run_id in "ab":
            await runs.result(run_id, timeout=15)


@simulated
async def test_a_transactional_step_has_limits_too(cluster, kv, runs):
    @step(transactional=True, concurrency=1, rate_limit=(1, 2))
    async def add(txn):
        txn.put("count", str(int(await txn.get("count") or 0) + 1))

    @workflow
    async def flow():
        await add()

    began = kv.time()
    async with Worker(kv, [flow]):
        await finish(runs, flow, 4)
    assert await kv.get("count") == b"4"
    assert 6 <= kv.time() - began < 8


@pytest.mark.slow
def test_limits_hold_while_the_cluster_fails():
    async def main(cluster):
        service = Service(seconds=0.3, failures=1, concurrency=3, rate_limit=(8, 2))
        async with (
            cluster.client(timeout=600) as kv,
            Worker(kv, [service.flow], lease_ttl=600),  # one that has lost its lease may still be inside an attempt
            Worker(kv, [service.flow], lease_ttl=600),
        ):
            await finish(Workflows(kv), service.flow, 40)
        assert (service.peak, len(service.begun)) == (3, 80)
        assert min(later - earlier for earlier, later in zip(service.begun, service.begun[8:], strict=False)) > 1.9

    simulate(main, seeds=3)


@pytest.mark.parametrize("options", [{"concurrency": 0}, {"concurrency": 1_001}, {"rate_limit": 5}])
def test_unusable_limits_are_refused(options):
    with pytest.raises((TypeError, ValueError)):
        step(print, **options)


@simulated
async def test_runs_notice_that_a_deployment_has_removed_the_limit(cluster, kv, runs):
    async with Worker(kv, [Service(rate_limit=(1, 3600)).flow]):
        ids = [await runs.start("flow") for _ in range(3)]
        await asyncio.sleep(1)
    async with Worker(kv, [Service().flow]):
        for run_id in ids:
            await runs.result(run_id, timeout=31)


def test_a_start_of_the_rate_is_not_kept_waiting_for_a_thread():
    release, begun = threading.Event(), []

    @step
    def occupy():
        begun.append(1)
        release.wait()

    @step(rate_limit=(1, 1))
    def call():
        release.set()

    @workflow
    async def flow():
        others = asyncio.gather(*(occupy() for _ in range(THREADS_MIN)))
        await wait_signal("full")
        await asyncio.gather(others, call())

    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv, Worker(kv, [flow], concurrency=1) as worker:
        try:
            run_id = worker.runs.start(flow)
            eventually(lambda: len(begun) == THREADS_MIN)
            worker.runs.signal(run_id, "full")
            worker.runs.result(run_id, timeout=60)
        finally:
            release.set()


def test_a_thread_keeps_its_slot_after_the_workflow_has_stopped_waiting():
    inside, release = [], threading.Event()

    @step(concurrency=1, interruptible=True)
    def call():
        inside.append(release.is_set())
        release.wait()

    @workflow
    async def flow(impatient):
        task = asyncio.ensure_future(call())
        if impatient:
            await wait_signal("give up")
            task.cancel()
        await asyncio.wait([task])

    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv, Worker(kv, [flow]) as worker:
        try:
            first = worker.runs.start(flow, True)
            eventually(lambda: inside)
            worker.runs.signal(first, "give up")
            worker.runs.result(first)
            second = worker.runs.start(flow, False)
            eventually(lambda: worker.runs.describe(second).status == "waiting" or len(inside) > 1)
        finally:
            release.set()
        worker.runs.result(second)
    assert inside == [False, True]
