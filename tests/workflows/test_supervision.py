"""User code that computes, blocks the event loop or forks, with real threads and processes."""

import asyncio
import multiprocessing
import os
import re
import signal
import sys
import threading
import time
from contextlib import asynccontextmanager, suppress

import psutil
import pytest

from kvstore.testing import ProcessCluster, ThreadedCluster
from kvstore.testing.polling import until
from kvstore.workflows import RunFailed, RunPaused, Worker, Workflows, now, sleep, step, workflow
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.supervision import keeper, supervisor, watchdog
from kvstore.workflows.supervision.step_threads import StepThreads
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
        await until(lambda: threads.is_full("") or len(started) == 60)
        assert len(started) < 60
        assert await run(os.getpid) == os.getpid()
    finally:
        done = True
        await computing
        threads.close()


def keepers(process=None):
    return [one for one in (process or psutil.Process()).children() if one.cmdline()[-1:] == [keeper.__file__]]


async def test_a_hundred_steps_that_compute_keep_the_lease_and_their_tracers(tmp_path):
    together, tracers = threading.Barrier(100, action=lambda: ends.append(time.monotonic() + 3 * 4)), set()
    ends = []

    def tracer(*_):
        return None

    @step(retries=0)
    def compute():
        sys.settrace(tracer)
        together.wait()
        while time.monotonic() < ends[0]:
            sum(range(1_000))
        tracers.add(sys.gettrace())
        sys.settrace(None)

    @workflow
    async def crunch():
        await asyncio.gather(*(compute() for _ in range(100)))

    async with (
        ProcessCluster(tmp_path, 1) as cluster,  # a node in this process would starve too
        cluster.client(timeout=120) as kv,
        Worker(kv, [crunch], lease_ttl=4) as worker,
    ):
        await worker.runs.result(await worker.runs.start(crunch))
        assert (metric(worker, "leases_lost_total"), len(ends), tracers) == (0, 1, {tracer})
        assert len(keepers()) == 1
    assert not keepers()


HELD = """
import asyncio, ctypes, os, signal, sys, time
from kvstore.client import Client
from kvstore.workflows import Worker, step, workflow

@step
def plain(kind):
    print("began", flush=True)
    if kind == "keeps the GIL":
        began = time.thread_time()
        sum(range(1_000_000))
        sum(range(int(1_000_000 * 9 / (time.thread_time() - began))))
    if kind == "sleeps with the GIL":
        ctypes.PyDLL(None).sleep(9)
    while kind == "computes":
        pass

@step
async def block():
    time.sleep(9)

@workflow(name=sys.argv[2])
async def held(kind):
    await plain(kind)
    if kind == "debugger":
        breakpoint()
    if kind == "blocks in debug mode":
        await block()

async def main():
    async with Client(sys.argv[1], timeout=60) as kv, Worker(kv, [held], lease_ttl=3, debug="mode" in held.name) as one:
        print(first := one.id, flush=True)
        await one.runs.result(await one.runs.start(held, held.name))
        print("kept" if one.id == first else "lost")

asyncio.run(main())
"""


@asynccontextmanager
async def held_worker(cluster, kind):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", HELD, cluster.endpoints[0], kind, stdin=pipe, stdout=pipe
    )
    try:
        worker_id = (await process.stdout.readline()).strip()
        assert await process.stdout.readline() == b"began\n"
        yield process, b"workflows/workers/" + worker_id
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@pytest.mark.parametrize("kind", ["keeps the GIL", "sleeps with the GIL", "debugger", "blocks in debug mode"])
async def test_the_lease_outlasts_code_that_holds_the_loop_up(cluster, kind):
    async with held_worker(cluster, kind) as (process, _):
        if kind == "debugger":
            await process.stdout.readuntil(b"(Pdb)")
            await asyncio.sleep(9)
        assert (await process.communicate(b"continue\n"))[0].split()[-1] == b"kept"


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
async def test_the_keeper_does_not_keep_a_stopped_or_dead_worker(cluster, number):
    async def expired():
        return await kv.get(registration) is None

    async with cluster.client() as kv, held_worker(cluster, "computes") as (process, registration):
        (child,) = keepers(psutil.Process(process.pid))
        process.send_signal(number)
        await until(expired)
    await until(lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE)


async def test_a_keeper_that_was_killed_is_replaced(cluster):
    async with held_worker(cluster, "computes") as (process, _):
        (killed,) = keepers(worker := psutil.Process(process.pid))
        killed.kill()
        await until(lambda: not killed.is_running() and keepers(worker))


ORPHANED = """
import math, sys
from kvstore.client import Client
from kvstore.workflows.supervision.keeper import Keeper

(keeper := Keeper(Client(sys.argv[1], timeout=math.inf), 3)).start()
sys.stdin.read()
"""


async def test_the_keeper_follows_a_dead_worker_while_the_store_is_silent():
    connections = []
    async with await asyncio.start_server(lambda _, writer: connections.append(writer), "127.0.0.1") as silent:
        address = f"127.0.0.1:{silent.sockets[0].getsockname()[1]}"
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", ORPHANED, address, stdin=asyncio.subprocess.PIPE
        )
        try:
            await until(lambda: connections)
            (child,) = keepers(psutil.Process(process.pid))
        finally:
            process.kill()
            await process.communicate()
        try:
            await until(lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE)
        finally:
            with suppress(psutil.NoSuchProcess):
                child.kill()
            for writer in connections:
                writer.close()


async def test_a_worker_without_an_interpreter_for_the_keeper_says_so(cluster, caplog, monkeypatch):
    @step
    def plain():
        return 1

    @workflow
    async def embedded():
        return await plain()

    monkeypatch.setattr(sys, "executable", "/usr/bin/uwsgi")
    async with cluster.client() as kv, Worker(kv, [embedded], lease_ttl=TTL) as worker:
        assert await worker.runs.result(await worker.runs.start(embedded)) == 1
    assert "'/usr/bin/uwsgi' is not a Python interpreter" in caplog.text


def spin():
    while True:
        pass


def swallow(function):
    with suppress(BaseException):
        function()


@workflow
async def runaway(kind):
    if kind == "catches":
        swallow(spin)
    elif kind == "blocks":
        time.sleep(TTL)  # noqa: ASYNC251
    elif kind == "finally":
        try:
            await sleep(TTL)
        finally:
            spin()
    spin()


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
            assert await worker.runs.result(await worker.runs.start(forking)) == (-signal.SIGTERM, 7)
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


async def test_the_loop_runs_between_async_steps_that_block_briefly(cluster, monkeypatch):
    @step
    async def block():
        events.append("step")
        time.sleep(0.05)  # noqa: ASYNC251
        asyncio.get_running_loop().call_soon(events.append, "loop")

    @workflow
    async def fan_out():
        await asyncio.gather(*(block() for _ in range(5)))

    events = []
    monkeypatch.setattr(supervisor, "ITERATION_PER_TTL", 0.04 / TTL)
    async with cluster.client() as kv, Worker(kv, [fan_out], lease_ttl=TTL) as worker:
        await worker.runs.result(await worker.runs.start(fan_out))
    assert events == ["step", "loop"] * 5


async def test_steps_that_block_one_after_another_are_reported(cluster, impatient, caplog):
    @step
    async def block():
        await barrier.wait()
        if "one after another" not in caplog.text:
            time.sleep(0.15)  # noqa: ASYNC251

    @workflow
    async def fan_out():
        await asyncio.gather(*(block() for _ in range(90)))

    barrier = asyncio.Barrier(90)
    async with cluster.client(timeout=60) as kv, Worker(kv, [fan_out], lease_ttl=TTL) as worker:
        await worker.runs.result(await worker.runs.start(fan_out))
    assert "async steps block the worker's event loop one after another, now 'block'" in caplog.text
