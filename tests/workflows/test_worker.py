"""Workers on a simulated cluster, in virtual time."""

import asyncio
import math

import pytest

from jepsen import simulate
from kvstore.client import Client, Compacted, Timeout, Watch
from kvstore.runs import keys, transitions
from kvstore.runs.keys import PAUSED_INDEXED
from kvstore.runs.store import find
from kvstore.workflows import (
    PayloadError,
    RunFailed,
    RunPaused,
    Worker,
    Workflows,
    current,
    patched,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.dispatching.recovery import CRASHES_MAX
from tests.workflows.simulated import job, metric, reach, serve, simulated, work


@simulated
async def test_workers_share_runs_without_conflicts_and_cover_for_a_full_one(cluster, kv, runs):
    async with Worker(kv, [job], concurrency=1, shutdown_timeout=0) as small:
        await reach(cluster, runs, await runs.start(job, 3), "running")
        async with Worker(kv, [job]) as large:
            for expected_by_small in (False, True):
                for number in range(8):
                    await runs.result(await runs.start(job, id=f"{expected_by_small}{number}"), timeout=0.6)
                assert (metric(small, "claim_delay_seconds_count") > 1) == expected_by_small
                await asyncio.sleep(0 if expected_by_small else 3)
            assert metric(small, "claim_conflicts_total") == metric(large, "claim_conflicts_total") == 0


@simulated
async def test_one_slot_serves_parents_and_children_but_only_known_versions(cluster, kv, runs):
    @workflow
    async def parent():
        return await asyncio.gather(job(0.25), job(0.5))

    newer = workflow(name="job", version=2)(job.function)
    others = [await runs.start(newer), await runs.start("unknown")]
    async with Worker(kv, [parent, job], concurrency=1):
        began = cluster.time()
        assert await runs.result(await runs.start("parent")) == [0.25, 0.5]
        assert cluster.time() - began >= 0.75
    assert [(await runs.describe(one)).status for one in others] == ["pending", "pending"]


@simulated
async def test_a_signal_reaches_a_running_execution(cluster, kv, runs):
    @workflow
    async def listening():
        async def listen():
            return await wait_signal("go")

        return await asyncio.gather(work(100), listen())

    async with Worker(kv, [listening], shutdown_timeout=0):
        await reach(cluster, runs, await runs.start(listening, id="a"), "running")
        await asyncio.sleep(0.2)
        await runs.signal("a", "go", 1)
        await asyncio.sleep(0.2)
        assert (await runs.describe("a")).signals[0].consumed


@simulated
async def test_shutdown_finishes_short_steps_and_releases_all_runs(cluster, kv, runs):
    async with Worker(kv, [job], shutdown_timeout=1):
        await runs.start(job, 0.5, 0.5, id="short")
        await runs.start(job, 100, id="long")
        await asyncio.sleep(0.2)
        began = cluster.time()
    assert 1 <= cluster.time() - began < 1.5
    for run_id, steps in (("short", 1), ("long", 0)):
        run = (await find(kv, run_id)).run
        assert (run.status, run.crashes, len((await runs.describe(run_id)).timeline)) == ("pending", 0, steps)
    assert await kv.count(prefix=keys.WORKERS) == 0


@simulated
async def test_a_cancellation_at_any_point_ends_the_wait_for_steps(cluster, kv, runs):
    await runs.start(job, 100, id="long")
    for iterations in range(1, 8):
        worker = await Worker(kv, [job], shutdown_timeout=50).__aenter__()
        await reach(cluster, runs, "long", "running")
        began, closing = cluster.time(), asyncio.create_task(worker.__aexit__())
        for _ in range(iterations):
            await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        assert cluster.time() - began < 1
        assert (await runs.describe("long")).status == "pending"


@simulated
async def test_a_worker_rejoins_after_an_outage_and_recovers_its_runs(cluster, kv, runs):
    async with cluster.client(timeout=0.5) as own, Worker(own, [job], lease_ttl=1) as worker:
        first_id = worker.id
        await reach(cluster, runs, await runs.start(job, 0.5, id="a"), "running")
        await cluster.disconnect(own)
        await asyncio.sleep(4)
        await cluster.heal()
        assert await runs.result("a") == 0.5
        assert worker.id not in (None, first_id)
        assert metric(worker, "leases_lost_total") == metric(worker, "recovered_runs_total") == 1


@simulated
async def test_a_claim_after_its_workers_death_is_released(cluster, kv, runs):
    async with Worker(kv, [job]):
        await runs.start("other", id="a")
        await asyncio.sleep(0.5)
        _, plan = transitions.claim(await find(kv, "a"), "dead", int(kv.time() * 1000))
        assert (await kv.txn(*plan)).failed is None
        await reach(cluster, runs, "a", "pending")


@pytest.mark.slow
@simulated
async def test_only_a_run_that_kills_workers_without_progress_is_paused(cluster, kv, runs):
    processes, crashed = [], set()

    @step
    async def crash(number):
        if number not in crashed or number == 2:
            crashed.add(number)
            await cluster.kill(processes[-1])

    @workflow
    async def poison():
        for number in range(3):
            await crash(number)

    await runs.start(poison, id="a")
    for _ in range(2 + CRASHES_MAX):
        processes.append(cluster.spawn(serve, cluster, poison))
        await processes[-1].wait()
    async with Worker(kv, [poison]):
        with pytest.raises(RunPaused, match="no progress"):
            await runs.result("a")


@simulated
async def test_a_claim_with_an_unknown_outcome_is_resolved(cluster, kv, runs):
    txn, delays, late = Client.txn, [], []

    async def commit_later(delay, *plan):
        await asyncio.sleep(delay)
        assert (await txn(kv, *plan)).failed is None

    async def unreliable(self, conditions, then, *rest, **options):
        if delays and then[-1].key.endswith(b"/owner"):  # a first claim ends by reading its owner key
            late.append(asyncio.create_task(commit_later(delays.pop(), conditions, then)))
            await asyncio.sleep(0.05)
            raise Timeout("no response")
        return await txn(self, conditions, then, *rest, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "txn", unreliable)
        async with Worker(kv, [job]):
            for delay in (0, 0.4):
                delays.append(delay)
                assert await runs.result(await runs.start(job), timeout=3) == 0
                await late.pop()


@simulated
async def test_compacted_watches_and_corrupt_records_do_not_stop_a_worker(cluster, kv, runs):
    read, failures = Watch.__anext__, [Compacted("too old")]

    async def compacted(self):
        event = await read(self)
        if failures and b"/due/" in event.key:
            raise failures.pop()
        return event

    bad = keys.RunKeys("bad")
    for key in (bad.due("job", 1, 0), bad.record, bad.held("dead"), bad.expiry(0), keys.worker_key("x")):
        await kv.put_many([(key, b"junk"), (key + b"/\xff", b"")])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Watch, "__anext__", compacted)
        async with Worker(kv, [job], concurrency=1) as worker:
            await asyncio.sleep(0.5)
            neighbour = next(one for one in map(str, range(999)) if keys.RunKeys(one).partition == bad.partition)
            assert await runs.result(await runs.start(job, id=neighbour), timeout=3) == 0
            assert not failures
            await asyncio.sleep(0.5)
            errors = metric(worker, "errors_total")
            await asyncio.sleep(2)
            assert metric(worker, "errors_total") == errors > 0


@simulated
async def test_cron_starts_one_run_per_tick_and_retention_deletes_it(cluster, kv, runs):
    seconds = []

    @step
    async def record():
        seconds.append(int(current().run_id[-3:-1]))

    @workflow(cron="* * * * * *", retention=0.1)
    async def ticking():
        await record()

    await asyncio.sleep(1.5 - cluster.time() % 1)
    start = int(cluster.time())
    async with Worker(kv, [ticking]), Worker(kv, [ticking]):
        await asyncio.sleep(2)
    await asyncio.sleep(start + 5.1 - cluster.time())
    for _ in range(2):  # the second worker finds the tick's run already deleted
        async with Worker(kv, [ticking]):
            await asyncio.sleep(0.3)
    assert seconds == [(start + offset) % 60 for offset in (1, 2, 5)]
    assert [item.key async for item in kv.scan()] == [b"workflows/cron/ticking", PAUSED_INDEXED]


@simulated
async def test_index_keys_without_a_run_are_deleted(cluster, kv, runs):
    gone = keys.RunKeys(await runs.start(job))
    await kv.delete(gone.record)
    await kv.put_many([(gone.held("dead"), b""), (gone.expiry(0), b"")])
    async with Worker(kv, [job]):
        await asyncio.sleep(0.5)
    assert await kv.count(start=keys.ROOT, end=gone.prefix) == 0


def test_bad_arguments_are_refused():
    kv = Client("127.0.0.1:1")
    for name in ("concurrency", "lease_ttl", "shutdown_timeout"):
        for value in (-1, math.nan, math.inf):
            with pytest.raises(ValueError, match=name):
                Worker(kv, [job], **{name: value})
    for workflows in ([], [job, workflow(job.function)], job, [work]):
        with pytest.raises((TypeError, ValueError), match="workflow"):
            Worker(kv, workflows)
    with pytest.raises((PayloadError, TypeError, ValueError), match="argument"):
        Worker(kv, [workflow(cron="* * * * *")(work.function)])


async def test_a_stale_client_is_refused():
    with pytest.raises(ValueError, match="linearizable"):
        await Worker(Client("127.0.0.1:1", read_mode="stale"), [job]).__aenter__()


@simulated
async def test_result_waits_through_an_outage_longer_than_the_request_timeout(cluster, kv, runs):
    run_id = await runs.start(job, 0.1)
    async with cluster.client(timeout=1) as waiter:
        before = asyncio.create_task(Workflows(waiter).result(run_id))
        await asyncio.sleep(0.5)
        await cluster.disconnect(waiter)
        during = asyncio.create_task(Workflows(waiter).result(run_id))
        async with Worker(kv, [job]):
            await runs.result(run_id)
        with pytest.raises(TimeoutError, match="did not finish within 8 s"):
            await Workflows(waiter).result(run_id, timeout=8)
        assert not before.done() and not during.done()
        await cluster.heal()
        assert await before == await during == 0.1


@pytest.mark.parametrize("ending", ["killed", "timed out", "failed"])
def test_a_patch_does_not_move_a_step_that_was_interrupted(ending):
    keys, audits = [], []

    @step(retries=0)
    async def credit():
        keys.append(current().idempotency_key)
        if len(keys) == 1:
            await asyncio.sleep(0 if ending == "failed" else 3600)
            raise KeyError

    @workflow(name="refund")
    async def old():
        await credit()

    @workflow(name="refund")
    async def new():
        audits.append(await patched("audit"))
        if audits[-1]:
            await work(0)
        await credit()

    async def main(cluster):
        async with cluster.client() as kv:
            runs = Workflows(kv)
            await runs.start("refund", id="a")
            if ending == "killed":
                doomed = cluster.spawn(serve, cluster, old)
                await asyncio.sleep(5)
                await cluster.kill(doomed)
            else:
                async with Worker(kv, [old], shutdown_timeout=0):
                    await asyncio.sleep(5)
            if ending == "failed":  # a patch may be the correction that the retry needs
                await runs.retry("a")
            async with Worker(kv, [new]):
                await runs.result("a")
                await runs.result(await runs.start(new))
        assert (audits, keys[0] == keys[1]) == ([ending == "failed", True], ending != "failed")

    simulate(main, seeds=1, faults=False)


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("ending", ["waits", "raises", "returns"])
def test_a_step_that_cancels_its_own_task_does_not_stop_its_run(transactional, ending):
    @step(retries=1, transactional=transactional)
    async def watched(*_):
        attempts.append(current().attempt)
        if current().attempt == 1:
            asyncio.current_task().cancel()
            if ending == "raises":
                raise KeyError
            if ending == "waits":
                await asyncio.sleep(3600)

    @workflow
    async def flow():
        await watched()

    async def main(cluster, kv, runs):
        async with Worker(kv, [flow]):
            await runs.result(await runs.start(flow))

    attempts = []
    simulated(main)()
    assert attempts == [1, 2] or (attempts, ending) == ([1], "returns")


@simulated
async def test_generator_exit_is_a_failure_like_any_other(cluster, kv, runs):
    @step(retries=0)
    async def leave():
        raise GeneratorExit

    @workflow
    async def flow(in_step):
        await (leave() if in_step else work(0))
        raise GeneratorExit

    async with Worker(kv, [flow]):
        for in_step in (True, False):
            with pytest.raises(RunFailed, match="GeneratorExit"):
                await runs.result(await runs.start(flow, in_step))


def test_an_idle_worker_lets_a_simulation_skip_a_month():
    @workflow
    async def trial():
        await sleep(30 * 86_400)

    async def main(cluster):
        async with cluster.client() as kv, Worker(kv, [trial]) as worker:
            await worker.runs.schedule("yearly", trial, cron="0 0 1 1 *")
            await worker.runs.result(await worker.runs.start(trial))

    (result,) = simulate(main, seeds=1, faults=False, nodes=1, time_limit=60)
    assert result.seconds >= 30 * 86_400
