"""Limits keep the order of runs, invert no priority, hold no begun run, and notice a wait that cannot end."""

import asyncio
import itertools
import threading
import time
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from unittest import mock
from unittest.mock import patch

import pytest

from jepsen import simulate
from kvstore.runs.gate_review import Review
from kvstore.runs.keys import PAUSED_INDEXED
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from kvstore.workflows import (
    FailRun,
    RunFailed,
    Worker,
    Workflows,
    compensate,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine import execution
from tests.workflows.limits import all_clean, gated, queued
from tests.workflows.simulated import job, metric, reach, simulated, work


@pytest.mark.slow
@pytest.mark.parametrize("priority", [0, 5])
def test_runs_of_one_key_begin_in_order_beside_full_and_foreign_workers(priority):
    async def main(cluster):
        @step
        async def apply(account, number):
            applied.setdefault(account, []).append(number)

        @workflow(concurrency=1, limit_key=lambda account: account)
        async def event(account, number):
            await apply(account, number)

        @workflow
        async def unrelated():
            pass

        async def send(account):
            started = []
            for number in range(4):
                kind = "event" if number % 2 else event  # these are due under different versions
                started.append(await runs.start(kind, account, number, priority=priority))
                await asyncio.sleep(0.005)
            for run_id in started:
                await runs.result(run_id)

        applied = {}
        async with (
            cluster.client() as kv,
            Worker(kv, [event]),
            Worker(kv, [unrelated]),
            Worker(kv, [event, job], concurrency=1, shutdown_timeout=0),
        ):
            runs = Workflows(kv)
            await reach(cluster, runs, await runs.start(job, 3600), "running")
            await asyncio.gather(*map(send, range(8)))
            assert applied == {account: [0, 1, 2, 3] for account in range(8)}
            await all_clean(cluster, kv)

    simulate(main, seeds=1, faults=False)


@pytest.mark.parametrize("holder_is_running", [False, True])
def test_a_holder_takes_the_priority_of_the_run_that_waits_for_it(holder_is_running):
    @workflow(concurrency=1)
    async def account(seconds):
        await work(seconds)
        await sleep(3)

    async def main(cluster):
        async with cluster.client() as kv, Worker(kv, [account, job], concurrency=2, shutdown_timeout=0):
            runs = Workflows(kv)
            await runs.start(account, 2 * holder_is_running, id="low", priority=-1)
            await reach(cluster, runs, "low", "running" if holder_is_running else "waiting")
            await asyncio.gather(*(runs.start(job, 1) for _ in range(60)))
            await runs.result(await runs.start(account, 0, priority=100))
            assert len(await runs.list(name="job", status="completed")) < 30

    simulate(main, seeds=1, faults=False)


@simulated
async def test_a_new_limit_holds_no_run_that_has_begun(cluster, kv, runs):
    def deployed(**options):
        @workflow(on_error="pause", **options)
        async def order():
            compensate(work, 0)
            if await wait_signal("go") == "bug" and not options:
                raise KeyError

        return order

    async with Worker(kv, [deployed()]):
        for run_id in ("signalled", "cancelled", "paused"):
            await reach(cluster, runs, await runs.start("order", id=run_id), "waiting")
        await runs.signal("paused", "go", "bug")
        await reach(cluster, runs, "paused", "paused")
    async with Worker(kv, [deployed(concurrency=1)]):
        await reach(cluster, runs, await runs.start("order", id="holder"), "waiting")
        await queued(cluster, runs, await runs.start("order", id="new"))
        await runs.signal("signalled", "go")
        await runs.cancel("cancelled")
        await runs.retry("paused")
        for run_id, status in (("signalled", "completed"), ("cancelled", "cancelled"), ("paused", "completed")):
            await reach(cluster, runs, run_id, status)
        assert (await runs.describe("new")).status == "pending"


@simulated
async def test_a_failed_run_that_its_limit_key_paused_still_queues(cluster, kv, runs):
    async with Worker(kv, [gated([], concurrency=1)]):
        await runs.signal("failed", "go", "fail", start=("gated", "a"))
        await reach(cluster, runs, "failed", "failed")
        await reach(cluster, runs, await runs.start("gated", "b"), "waiting")
    async with Worker(kv, [gated([], concurrency=1, limit_key=lambda label: 1 / 0)]):
        await runs.retry("failed")
        await reach(cluster, runs, "failed", "paused")
    async with Worker(kv, [gated([], concurrency=1)]):
        await runs.retry("failed")
        await asyncio.sleep(5)
        await queued(cluster, runs, "failed")


def folders(concurrency, timeout=None):
    @workflow(concurrency=concurrency, timeout=timeout)
    async def folder(route):
        if route:
            await wait_signal("go")
            async with asyncio.timeout(timeout):
                await {"direct": folder, "plain": plain, "other": other}[route](None)

    @workflow
    async def plain(_):
        await asyncio.gather(folder(None), work(20))

    @workflow(concurrency=1)
    async def other(_):
        await folder(None)

    return [folder, plain, other]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "roots", "timeout"),
    [("direct", 2, None), ("direct", 40, None), ("plain", 2, None), ("other", 2, None), ("direct", 2, 86_400)],
)
def test_a_child_that_needs_the_slot_of_an_ancestor_fails(route, roots, timeout):
    async def main(cluster):
        async with cluster.client() as kv:
            runs = Workflows(kv)
            async with Worker(kv, folders(2, timeout)):
                ids = [await runs.start("folder", route) for _ in range(roots)]
                await reach(cluster, runs, ids[1], "waiting")
                for run_id in ids:
                    await runs.signal(run_id, "go")
                outcomes = await asyncio.gather(*map(runs.result, ids), return_exceptions=True)
                failed = {run_id: error for run_id, error in zip(ids, outcomes, strict=True) if error}
                assert 0 < len(failed) < roots
                assert all(type(error) is RunFailed and "Deadlock" in str(error) for error in failed.values())
            async with Worker(kv, folders(100, timeout)):
                for run_id in failed:
                    await runs.retry(run_id)
                for run_id in ids:
                    await runs.result(run_id)
                await all_clean(cluster, kv)

    simulate(main, seeds=1, faults=False)


@simulated
async def test_of_two_entities_that_call_each_other_one_rolls_back_and_both_go_on(cluster, kv, runs):
    undone = []

    @step
    async def undo(name):
        undone.append(name)

    @workflow(concurrency=1, limit_key=lambda name, to: name)
    async def account(name, to):
        if to:
            compensate(undo, name)
            await work(1)
            await account(to, None)
        return name

    async with Worker(kv, [account]):
        ids = [await runs.start(account, *names) for names in (("a", "b"), ("b", "a"), ("a", None), ("b", None))]
        *transfers, first, second = await asyncio.gather(*map(runs.result, ids), return_exceptions=True)
        (victim,) = undone
        assert [type(one) is RunFailed for one in transfers] == [victim == "a", victim == "b"]
        assert (first, second) == ("a", "b")
        await all_clean(cluster, kv)


@pytest.mark.slow
@simulated
async def test_a_deadlock_that_a_timeout_soon_ends_is_left_alone(cluster, kv, runs):
    async with Worker(kv, folders(1, timeout=60)):
        await runs.signal("root", "go", start=("folder", "direct"))
        await asyncio.sleep(50)
        assert not await runs.list(status="failed")
        await reach(cluster, runs, "root", "failed")


@simulated
async def test_a_deadlock_that_an_older_release_left_is_found(cluster, kv, runs):
    with mock.patch.object(Review, "_block"):
        async with Worker(kv, folders(1)):
            await runs.signal("root", "go", start=("folder", "direct"))
            await asyncio.sleep(20)
    assert not await runs.list(status="failed")
    await kv.delete(PAUSED_INDEXED)  # which that release does not write
    async with Worker(kv, folders(1)):
        await reach(cluster, runs, "root", "failed")


@simulated
async def test_a_child_waits_while_any_holder_can_still_finish(cluster, kv, runs):
    async with Worker(kv, folders(2)):
        ids = [await runs.start("folder", "direct") for _ in range(2)]
        await reach(cluster, runs, ids[1], "waiting")
        await runs.signal(ids[0], "go")
        await asyncio.sleep(60)
        await runs.cancel(ids[1])
        await runs.result(ids[0])
        await all_clean(cluster, kv)


@pytest.mark.slow
@simulated
async def test_a_schedule_skips_ticks_while_its_run_is_unfinished(cluster, kv, runs):
    @workflow(cron="*/10 * * * * *", overlap="skip")
    async def report():
        await sleep(25)

    async with Worker(kv, [report]) as one, Worker(kv, [report]) as two:
        await asyncio.sleep(100)
    started = sorted(round(run.created_at) for run in await runs.list())
    assert [later - earlier for earlier, later in itertools.pairwise(started)] in ([30, 30], [30, 30, 30])
    assert metric(one, "cron_skipped_total") + metric(two, "cron_skipped_total") == 10 - len(started)


@pytest.mark.parametrize(("edited", "started"), [("0,2 * * * * *", 1), ("2 * * * * *", 0)])
def test_an_edited_schedule_makes_up_for_a_missed_tick_that_it_shares(edited, started):
    async def report():
        pass

    async def main(cluster):
        async with cluster.client() as kv:
            await asyncio.sleep(65 - kv.time() % 60)
            async with Worker(kv, [workflow(report, cron="0 * * * * *")]):
                await asyncio.sleep(1)
            await asyncio.sleep(65 - kv.time() % 60)
            async with Worker(kv, [workflow(report, cron=edited)]):
                await asyncio.sleep(5)
            assert [run.id[-4:] for run in await Workflows(kv).list()] == [":00Z"] * started

    simulate(main, seeds=1, faults=False)


@workflow
async def slow_to_stop(seconds):
    compensate(work, seconds)
    await sleep(3600)


@simulated
async def test_a_schedule_skips_ticks_while_a_cancelled_child_is_stopping(cluster, kv, runs):
    @workflow(cron="*/10 * * * * *", overlap="skip")
    async def report():
        with suppress(TimeoutError):
            await asyncio.wait_for(slow_to_stop(15), 1)

    async with Worker(kv, [report, slow_to_stop], shutdown_timeout=0):
        await asyncio.sleep(60)
    started = sorted(round(run.created_at) for run in await runs.list(name="report"))
    assert {later - earlier for earlier, later in itertools.pairwise(started)} == {20}


@pytest.mark.parametrize(("ending", "waited"), [("cancelled", 400), ("failed", 20), ("completed", 20)])
def test_compensations_and_the_end_wait_for_cancelled_children(ending, waited):
    async def main(cluster):
        @step
        async def undo():
            undone.append(kv.time())

        @workflow
        async def parent():
            compensate(undo)
            child = asyncio.ensure_future(slow_to_stop(waited))
            if await wait_signal("end") == "failed":
                raise FailRun
            child.cancel()

        undone = []
        async with cluster.client() as kv, Worker(kv, [parent, slow_to_stop], shutdown_timeout=0):
            runs = Workflows(kv)
            await runs.start(parent, id="a")
            await asyncio.sleep(2)
            began = kv.time()
            await (runs.cancel("a") if ending == "cancelled" else runs.signal("a", "end", ending))
            await asyncio.sleep(waited / 2)
            assert (await runs.describe("a")).waiting_for == "child 'slow_to_stop'"
            await asyncio.sleep(waited / 2 + 1)
            run = await runs.describe("a")
            assert (run.status, len(undone)) == (ending, ending != "completed")
            assert all(time - began >= waited for time in (run.finished_at + 0.1, *undone))

    simulate(main, seeds=1, faults=False)


@pytest.mark.parametrize(
    ("kind", "options"), [("async", {}), ("async", {"concurrency": 1}), ("plain", {"concurrency": 1})]
)
def test_no_compensation_or_next_run_overtakes_a_step_that_was_interrupted(kind, options):
    events = []

    def plain():
        time.sleep(3)
        events.append("booked")

    async def cleans_up():
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(2)
            events.append("booked")

    @step
    async def record(event):
        events.append(event)

    @workflow(**options)
    async def trip(first):
        if not first:
            return await record("next")
        if not options:
            compensate(record, "next")
        async with asyncio.timeout(1):
            return await step(plain if kind == "plain" else cleans_up, interruptible=True)()

    async def main(cluster):
        async with cluster.client() as kv, Worker(kv, [trip]):
            runs = Workflows(kv)
            for first in (True, False)[: 1 + bool(options)]:
                await runs.start(trip, first)
            await asyncio.sleep(5)

    simulate(main, seeds=1, faults=False)
    assert events == ["booked", "next"]


@pytest.mark.parametrize("limited", ["parent", "workflow", "step"])
@pytest.mark.parametrize("timeout", [None, 0.5])
def test_a_thread_that_was_given_up_keeps_its_slot(limited, timeout):
    events, release, limits = [], threading.Event(), defaultdict(dict, {limited: {"concurrency": 1}})

    def deploy(label):
        events.append(f"{label} begins")
        if label == "old":
            release.wait()
        events.append(f"{label} ends")

    @workflow(**limits["workflow"])
    async def rollout(label):
        seconds = timeout if label == "old" else None
        await step(deploy, retries=0, timeout=seconds, interruptible=True, **limits["step"])(label)

    @workflow(**limits["parent"])
    async def parent(label):
        await rollout(label)

    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv, Worker(kv, [parent, rollout]) as worker:
        try:
            old = worker.runs.start(parent, "old")
            eventually(lambda: events)
            new = worker.runs.start(parent, "new")
            if timeout is None:
                worker.runs.cancel(old)
            eventually(lambda: metric(worker, "abandoned_threads"))
            with pytest.raises(TimeoutError):
                worker.runs.result(new, timeout=0.5)
        finally:
            release.set()
        worker.runs.result(new)
    assert events == ["old begins", "old ends", "new begins", "new ends"]


@pytest.mark.slow
def test_a_thread_that_hangs_loses_its_slots_in_the_end(monkeypatch, caplog):
    monkeypatch.setattr(execution, "STRAY_SECONDS", 0.1)
    release = threading.Event()

    @step(concurrency=1, timeout=0.1, retries=1, backoff=0)
    def hang():
        release.wait()

    @workflow(concurrency=1)
    async def flow():
        await hang()

    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv, Worker(kv, [flow]) as worker:
        try:
            with pytest.raises(RunFailed, match="took longer"):
                worker.runs.result(worker.runs.start(flow), timeout=60)
        finally:
            release.set()
    assert "no longer waits for step 'hang'" in caplog.text


@simulated
async def test_runs_that_are_created_together_keep_their_order(cluster, kv, runs):
    @step
    async def apply(number):
        applied.append(number)

    @workflow(concurrency=1)
    async def event(number):
        await apply(number)

    @workflow
    async def parent():
        await asyncio.gather(*map(event, range(12)))

    async def start_all(txn):
        return await asyncio.gather(*[runs.start_in(txn, event, number) for number in range(12, 24)])

    applied = []
    async with Worker(kv, [parent, event]), Worker(kv, [event]):
        await runs.result(await runs.start(parent))
        for run_id in await kv.transact(start_all):
            await runs.result(run_id)
    assert applied == list(range(24))


@simulated
async def test_starts_from_new_clients_keep_their_order(cluster, kv, runs):
    @workflow(concurrency=1)
    async def event(number):
        applied.append(number)

    applied = []
    async with AsyncExitStack() as stack:
        clients = []
        for _ in range(10):
            clients.append(client := await stack.enter_async_context(cluster.client()))
            await client.get("any")
            await asyncio.sleep(0.017)  # each meets a node's cached time at another age
        for number, client in enumerate(clients):
            last = await Workflows(client).start(event, number)
            await asyncio.sleep(0.003)
    async with Worker(kv, [event]):
        await runs.result(last)
    assert applied == list(range(10))


@simulated
async def test_the_starts_of_one_caller_keep_their_order_if_its_time_steps_back(cluster, kv, runs):
    first = await runs.start("event")
    with patch.object(type(kv), "time", return_value=kv.time() - 1):
        second = await runs.start("event")
    assert (await runs.describe(first)).created_at < (await runs.describe(second)).created_at


@pytest.mark.slow
def test_a_skipped_tick_names_the_version_that_holds_it_up(caplog):
    async def report():
        await wait_signal("never")

    async def main(cluster, kv, runs):
        for version in (1, 2):
            async with Worker(kv, [workflow(report, version=version, cron="* * * * * *", overlap="skip")]):
                await asyncio.sleep(3)
            assert ("is waiting, and needs a worker of version 1" in caplog.text) == (version == 2)

    simulated(main)()
