"""Heartbeats, cancellation that steps can see, and threads that outlive their attempts. In simulation."""

import asyncio
import sys
import time

import pytest

from kvstore.runs import store, transitions
from kvstore.runs.keys import RunKeys
from kvstore.workflows import RunCancelled, RunFailed, Worker, compensate, current, step, workflow
from kvstore.workflows.supervision import step_threads
from kvstore.workflows.supervision.supervisor import THREADS_MIN
from tests.workflows.simulated import job, metric, reach, serve, simulated


def both_kinds(body, **options):
    """A plain and an async step from a generator function, which yields the seconds to sleep."""

    def plain():
        for seconds in body():
            time.sleep(seconds)

    async def asynchronous():
        for seconds in body():
            await asyncio.sleep(seconds)

    return [step(plain, **options), step(asynchronous, **options)]


def calling(one, **options):
    async def flow():
        return await one()

    return workflow(flow, name=one.name, **options)


@simulated
async def test_a_silent_attempt_is_retried_with_the_last_details(cluster, kv, runs):
    def body():
        seen.append((current().attempt, current().heartbeat_details))
        for row in range(20):  # much longer than the heartbeat timeout
            current().heartbeat({"row": row})
            yield 0.2
        current().heartbeat()
        if current().attempt == 1:
            yield 3

    for one in both_kinds(body, heartbeat_timeout=1, backoff=0):
        seen = []
        async with Worker(kv, [flow := calling(one)]):
            await runs.result(run_id := await runs.start(flow))
        assert seen == [(1, None), (2, {"row": 19})]
        assert not [item async for item in kv.scan(prefix=RunKeys(run_id).heartbeats)]


@simulated
async def test_silence_and_oversized_details_fail_a_step(cluster, kv, runs):
    def oversized():
        yield current().heartbeat(b"x" * 20_000)

    silent = both_kinds(lambda: [5], heartbeat_timeout=1, retries=0)
    for steps, message in ((silent, "sent no heartbeat for 1 s"), (both_kinds(oversized), "PayloadTooLarge")):
        async with Worker(kv, flows := [calling(one) for one in steps]):
            for flow in flows:
                with pytest.raises(RunFailed, match=message):
                    await runs.result(await runs.start(flow))


@simulated
async def test_details_are_throttled_and_survive_a_crash(cluster, kv, runs):
    @step
    async def copy():
        if (row := current().heartbeat_details) is not None:
            return row
        for row in range(10_000):
            current().heartbeat(row)
            await asyncio.sleep(0.01)

    first = cluster.spawn(serve, cluster, flow := calling(copy))
    await reach(cluster, runs, run_id := await runs.start(flow), "running")
    await asyncio.sleep(3.5)
    await cluster.kill(first)
    assert (await kv.get_record(RunKeys(run_id).heartbeat("1"))).version == 4
    async with Worker(kv, [flow]):
        assert 250 < await runs.result(run_id) < 350


@simulated
async def test_a_former_owner_cannot_store_details(cluster, kv, runs):
    @step
    async def slow():
        if not calls:
            calls.append(1)
            await kv.txn(*transitions.pause((await store.require(kv, "r")).run, 0, None))
            current().heartbeat("stale")
            await asyncio.sleep(2)
        return current().heartbeat_details

    calls = []
    async with Worker(kv, [flow := calling(slow)]):
        await reach(cluster, runs, await runs.start(flow, id="r"), "paused")
        await asyncio.sleep(3)
        await runs.retry("r")
        assert await runs.result("r") is None


@simulated
async def test_steps_see_each_kind_of_cancellation_and_their_results_are_discarded(cluster, kv, runs):
    def body():
        seen.append(current().cancelled)
        try:
            while not current().cancelled:
                yield 0.05
        finally:
            seen.append(current().cancelled)

    for one in both_kinds(body):
        seen = []
        async with Worker(kv, [flow := calling(one, timeout=3)]):
            run_id = await runs.start(flow)
            await asyncio.sleep(1)
            await runs.cancel(run_id)
            with pytest.raises(RunCancelled):
                await runs.result(run_id, timeout=1)
            with pytest.raises(RunFailed, match="exceeded its timeout"):
                await runs.result(await runs.start(flow), timeout=4)
        assert seen == [False, True] * 2

    seen = []
    async with Worker(kv, [flow := calling(both_kinds(body, timeout=1, retries=0)[0])]):
        with pytest.raises(RunFailed, match="took longer"):
            await runs.result(await runs.start(flow))
    async with Worker(kv, [flow := calling(both_kinds(body)[0])], shutdown_timeout=1):
        run_id = await runs.start(flow)
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert seen == [False, True] * 2
    assert (await runs.describe(run_id)).status == "pending"


@simulated
async def test_a_thread_sees_that_its_run_was_deleted(cluster, kv, runs):
    def body():
        while not current().cancelled:
            yield 0.05
        seen.append(True)

    seen = []
    async with Worker(kv, [flow := calling(both_kinds(body)[0])]):
        await reach(cluster, runs, run_id := await runs.start(flow), "running")
        await asyncio.sleep(1)
        await runs.delete(run_id, force=True)
        await asyncio.sleep(1)
        assert seen == [True]


@simulated
async def test_a_shielded_step_that_stopped_early_runs_again(cluster, kv, runs):
    @step
    def count():
        for done in range(20):
            if current().cancelled:
                return done
            time.sleep(0.1)
        return 20

    @workflow
    async def flow():
        task = asyncio.create_task(count())
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            return await task

    async with Worker(kv, [flow]):
        run_id = await runs.start(flow)
        await asyncio.sleep(1)
        await runs.cancel(run_id)
        assert await runs.result(run_id) == 20


@simulated
async def test_compensations_overtake_a_blocked_thread_only_by_force(cluster, kv, runs):
    def block(seconds):
        time.sleep(seconds)
        events.append("returned")

    plain, undo = step(block), step(lambda: events.append("undone"), name="undo")
    steps = {"timed": step(block, timeout=14, retries=0), "interruptible": step(block, interruptible=True)}

    @step(retries=0)
    async def fail():
        raise ValueError

    @workflow
    async def flow(seconds, kind):
        compensate(undo)
        await asyncio.gather(steps.get(kind, plain)(seconds), *[fail()] if "fail" in kind else [])
        await asyncio.sleep(100)

    async with Worker(kv, [flow]) as worker:
        for seconds, kind, overtaken in (
            (18, "plain", False),
            (12, "timed", False),
            (18, "fail only", False),
            (18, "fail", False),
            (16, "timed", False),
            (4, "interruptible", False),
            (4, "forced", True),
        ):
            events = []
            run_id = await runs.start(flow, seconds, kind)
            await asyncio.sleep(1)
            if kind != "fail only":
                await runs.cancel(run_id, force=kind == "forced")
            with pytest.raises(RunFailed if "fail" in kind or seconds == 16 else RunCancelled):
                await runs.result(run_id)
            assert metric(worker, "abandoned_threads") == overtaken
            await asyncio.sleep(4 * overtaken)
            assert events == (["undone", "returned"] if overtaken else ["returned", "undone"])
            assert metric(worker, "abandoned_threads") == 0


@simulated
async def test_a_worker_without_a_free_thread_claims_nothing(cluster, kv, runs):
    nap = step(lambda: time.sleep(3), name="nap")

    @workflow
    async def wide():
        await asyncio.gather(*(nap() for _ in range(THREADS_MIN)))

    async with Worker(kv, [wide, job], concurrency=5) as worker:
        await runs.start(wide)
        await asyncio.sleep(1)
        queued = [await runs.start(job), await worker.runs.start(job)]
        await asyncio.sleep(1)
        assert [(await runs.describe(one)).status for one in queued] == ["pending"] * 2
        assert [await runs.result(one) for one in queued] == [0, 0]


@simulated
async def test_abandoned_threads_are_replaced_up_to_a_limit(cluster, kv, runs):
    hang = step(lambda: time.sleep(20), name="hang", timeout=0.1, retries=0)

    @workflow
    async def wide(count):
        await asyncio.gather(*(hang() for _ in range(count)), return_exceptions=True)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(step_threads, "ABANDONED_MAX", 40)
        async with Worker(kv, [wide, job], concurrency=5) as worker:
            await runs.result(await runs.start(wide, 39), timeout=5)
            assert (metric(worker, "abandoned_threads"), worker.exhausted) == (39, False)
            await runs.result(await runs.start(wide, 1 + THREADS_MIN), timeout=5)
            assert worker.exhausted
            with pytest.raises(TimeoutError):
                await runs.result(queued := await runs.start(job), timeout=2)
            assert await runs.result(queued) == 0


@simulated
async def test_a_step_cannot_exit_the_worker(cluster, kv, runs):
    def interrupt():
        raise KeyboardInterrupt

    for one in (*both_kinds(lambda: sys.exit(0), retries=0), step(interrupt, retries=0)):
        async with Worker(kv, [flow := calling(one)]):
            with pytest.raises(RunFailed, match=r"raised (SystemExit|KeyboardInterrupt)"):
                await runs.result(await runs.start(flow))


@pytest.mark.parametrize("options", [{"heartbeat_timeout": 0}, {"heartbeat_timeout": 1, "transactional": True}])
def test_bad_heartbeat_timeouts_are_refused(options):
    with pytest.raises(ValueError, match="heartbeat_timeout"):
        step(print, **options)
