"""User code that computes, blocks the event loop or forks, with real threads and processes."""

import asyncio
import multiprocessing
import os
import re
import signal
import sys
import threading
import time

import pytest

from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually, until
from kvstore.workflows import RunFailed, RunPaused, Worker, Workflows, now, sleep, step, workflow
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.supervision import watchdog
from kvstore.workflows.supervision.step_threads import StepThreads
from kvstore.workflows.supervision.turns import TURNS, Seat, Turns
from tests.workflows.simulated import job, metric

pytestmark = pytest.mark.slow
TTL = 600  # never lost, however slow the machine


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(1) as running:
        yield running


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(watchdog, "LIMIT_PER_TTL", 0)
    monkeypatch.setattr(watchdog, "LIMIT_SECONDS_MIN", 0.25)
    monkeypatch.setattr(watchdog, "REST_SECONDS", 0.01)


async def test_steps_that_wait_all_start_and_steps_that_compute_do_not():
    threads, barrier = StepThreads(100, 1, WorkerMetrics(), simulated=False), threading.Barrier(100)
    started, done = [], False

    async def run(function):
        return await (await threads.start(function.__name__, function))

    def compute():
        started.append(1)
        while not done and len(started) < 60:
            pass

    await asyncio.gather(*(run(barrier.wait) for _ in range(100)))
    computing = asyncio.gather(*(run(compute) for _ in range(60)))
    try:
        await until(lambda: threads.full or len(started) == 60)
        assert len(started) < 60
        assert await run(os.getpid) == os.getpid()
    finally:
        done = True
        await computing
        threads.close()


def test_threads_that_begin_to_compute_take_turns():
    turns, go, done, naps = Turns(), threading.Event(), False, []
    seats, counts = [Seat() for _ in range(3 * TURNS)], [0] * 3 * TURNS

    def compute(index):
        go.wait()
        while not done:
            counts[index] += 1

    def nap():
        while not done:
            naps.append(time.sleep(0.01))

    work = [(seat, lambda index=index: compute(index)) for index, seat in enumerate(seats)]
    threads = [threading.Thread(target=turns.run, args=one) for one in (*work, (Seat(), nap))]
    for thread in threads:
        thread.start()
    go.set()
    try:
        eventually(lambda: turns.round(starved=True) or turns.crowded)
        held = [index for index, seat in enumerate(seats) if seat.wakeup and not seat.wakeup.is_set()]
        before, napped = list(counts), len(naps)
        eventually(lambda: len(naps) > napped + 3)
        assert held
        assert [counts[index] for index in held] == [before[index] for index in held]
        eventually(lambda: turns.round(starved=False) or all(map(int.__gt__, counts, before)))
    finally:
        done = True
        turns.close()
        for thread in threads:
            thread.join()


def swallow(function):
    while True:
        try:
            function()
        except BaseException:
            continue


@workflow
async def runaway(kind):
    if kind == "catches":
        swallow(lambda: swallow(lambda: time.sleep(0.01)))
    elif kind == "blocks":
        time.sleep(TTL)  # noqa: ASYNC251
    elif kind == "finally":
        try:
            await sleep(TTL)
        finally:
            swallow(lambda: time.sleep(0.01))
    while True:
        pass


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", ["catches", "blocks"])
async def test_runaway_code_on_the_main_thread_is_paused(cluster, caplog, kind):
    trace = sys.gettrace()
    async with cluster.client() as kv, Worker(kv, [runaway, job], lease_ttl=TTL) as worker:
        with pytest.raises(RunPaused, match=r"RunStuck: workflow code blocked .*test_supervision\.py"):
            await worker.runs.result(await worker.runs.start(runaway, kind))
        assert await worker.runs.result(await worker.runs.start(job, 0)) == 0
        assert metric(worker, "stuck_runs_total", workflow="runaway") == 1
    assert re.search(r"is stuck: .*\n.*line \d+, in runaway", caplog.text, re.DOTALL)
    assert (sys.gettrace(), signal.getsignal(signal.SIGURG)) == (trace, signal.SIG_DFL)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", ["loops", "catches", "finally"])
def test_runaway_code_on_a_clients_thread_is_paused(cluster, kind):
    with cluster.sync_client() as kv, Worker(kv, [runaway, job], lease_ttl=TTL) as worker:
        with pytest.raises(RunPaused, match="RunStuck"):
            worker.runs.result(worker.runs.start(runaway, kind))
        assert worker.runs.result(worker.runs.start(job, 0)) == 0


@pytest.mark.usefixtures("impatient")
def test_a_long_replay_is_not_stuck(cluster):
    @workflow
    async def lengthy():
        for _ in range(60):
            await now()
            time.sleep(0.01)  # noqa: ASYNC251

    with cluster.sync_client() as kv, Worker(kv, [lengthy], lease_ttl=TTL) as worker:
        worker.runs.result(worker.runs.start(lengthy))
        assert metric(worker, "stuck_runs_total", workflow="lengthy") == 0


@pytest.mark.parametrize("where", ["workflow code", "async step 'block'"])
def test_a_call_that_cannot_be_interrupted_is_kept_from_other_workers(cluster, caplog, where):
    release = threading.Event()

    @step
    async def block():
        async def in_a_task():
            release.wait()

        await asyncio.create_task(in_a_task())

    @workflow(name=where)
    async def flow():
        release.wait() if where == "workflow code" else await block()

    with cluster.sync_client() as kv, cluster.sync_client() as other, Worker(kv, [flow, job], lease_ttl=1):
        runs = Workflows(other)
        try:
            with pytest.raises(RunPaused, match=f"RunStuck: {where} blocked"):
                runs.result(run_id := runs.start(flow), timeout=120)
        finally:
            release.set()
        runs.retry(run_id)
        runs.result(run_id, timeout=120)
    assert f"is stuck: {where}" in caplog.text


def test_a_task_of_a_step_cannot_stop_the_loop(cluster):
    @step(retries=0)
    async def leave():
        await asyncio.gather(asyncio.to_thread(sys.exit, 0))

    @workflow
    async def leaving():
        await leave()

    with cluster.sync_client() as kv, Worker(kv, [leaving], lease_ttl=TTL) as worker:  # noqa: SIM117
        with pytest.raises(RunFailed, match="raised SystemExit"):
            worker.runs.result(worker.runs.start(leaving))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
async def test_forked_children_neither_signal_the_worker_nor_run_its_code(cluster):
    @step(retries=0)
    def fork():
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
        child.start()
        child.terminate()
        child.join()
        if not (pid := os.fork()):
            sys.exit(7)
        return child.exitcode, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    @workflow
    async def forking():
        return await fork()

    loop, signals = asyncio.get_running_loop(), []
    loop.add_signal_handler(signal.SIGTERM, signals.append, 1)
    try:
        async with cluster.client() as kv, Worker(kv, [forking], lease_ttl=TTL) as worker:
            assert await worker.runs.result(await worker.runs.start(forking)) == [-signal.SIGTERM, 7]
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
    assert not signals


PROGRAM = """
import asyncio, re, sys
from kvstore.cli.main import kvstore
from kvstore.cli.server import worker_process
from kvstore.workflows import step
from kvstore.workflows.supervision import watchdog
from kvstore.workflows import workflow

@step(retries=0)
async def misbehave(kind):
    if kind == "exit":
        return asyncio.get_running_loop().call_soon(sys.exit, 0) and None
    re.match("(a+)+$", "a" * 80 + "b")  # keeps the GIL

@workflow
async def unruly(kind):
    await misbehave(kind)

if __name__ == "__main__":
    worker_process.RELEASE_SECONDS = 0.1
    watchdog.LIMIT_PER_TTL = 0
    kvstore()
"""


async def test_the_command_survives_sys_exit_and_ends_while_its_loop_is_blocked(cluster, tmp_path):
    (path := tmp_path / "unruly.py").write_text(PROGRAM)
    options = ("--shutdown-timeout=0s", f"--lease-ttl={TTL}s", "--endpoints", cluster.endpoints[0])
    process = await asyncio.create_subprocess_exec(
        sys.executable, path, "worker", path, *options, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with cluster.client() as kv:
            runs = Workflows(kv)
            await runs.start("unruly", "exit")
            await process.stderr.readuntil(b"the worker continues")
            await runs.start("unruly", "match")
        await process.stderr.readuntil(b"is stuck: async step 'misbehave'")
        process.terminate()
        assert b"in misbehave" in await process.stderr.read()
        assert await process.wait() == 1
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
