"""`jepsen.simulate`, used as an application's tests would use it."""

import asyncio
import os
import random
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import jepsen
from jepsen.sim import loop as virtual_loop

ROOT = Path(__file__).parents[2]
DAY = 86_400


def run(program, **options):
    return jepsen.simulate(program, seeds=1, faults=False, **options)[0]


def failure_of(program, **options) -> jepsen.SimulationFailed:
    with pytest.raises(jepsen.SimulationFailed, match="seed 1 failed") as caught:
        run(program, nodes=1, **options)
    return caught.value


@pytest.mark.slow
def test_skips_keep_deadlines_in_order_and_held_leases_alive() -> None:
    async def program(cluster):
        await cluster.split("m")
        async with cluster.client() as kv, kv.lease(ttl=2) as held:
            began = cluster.time()
            await kv.put("held", "1", lease=held)
            await kv.put("ttl", "1", ttl=DAY)
            await kv.put("later", "1", ttl=DAY + 3)
            async with cluster.client() as other:
                await kv.put("abandoned", "1", lease=await other.lease(ttl=2 * DAY).open())
            seen = []
            asyncio.get_running_loop().call_later(DAY + 1, lambda: seen.append((b"timer", int(cluster.time() - began))))
            async with kv.watch() as events:
                for _ in range(3):
                    seen.append(((await anext(events)).key, int(cluster.time() - began)))  # noqa: PERF401
            assert seen == [(b"ttl", DAY), (b"timer", DAY + 1), (b"later", DAY + 3), (b"abandoned", 2 * DAY)]
            await asyncio.sleep(28 * DAY)
            assert not held.lost
            assert await kv.incr("held") == 2
            assert 0 <= cluster.time() - kv.time() < 0.05

    result = run(program, time_limit=30)
    assert result.skipped_seconds > 30 * DAY - 30


@pytest.mark.parametrize("fault", ["kill", "pause", "disconnect"])
def test_skips_do_not_renew_the_lease_of_an_absent_holder(fault: str) -> None:
    async def program(cluster):
        client, cleaned = cluster.client(), []

        async def holder():
            async with client, client.lease(ttl=15) as lease:
                await client.put("owner", "1", lease=lease)
                try:
                    return await lease.wait_lost()
                finally:
                    cleaned.append(True)

        process = cluster.spawn(holder)
        await asyncio.sleep(DAY)
        async with cluster.client() as kv, kv.watch("owner") as events:
            await getattr(cluster, fault)(client if fault == "disconnect" else process)
            began = cluster.time()
            assert (await anext(events)).type == "delete"
            assert 10 <= cluster.time() - began < 16
        await cluster.heal()
        assert (await process.wait(), cleaned) == ((None, []) if fault == "kill" else (True, [True]))

    run(program, nodes=1)


def test_node_faults() -> None:
    async def program(cluster):
        async with cluster.client() as kv:
            for count, fault in enumerate((cluster.partition, cluster.pause, cluster.kill), 1):
                old = await cluster.leader()
                await fault(old)
                assert await cluster.leader() != old
                assert await kv.incr("n") == count
                await cluster.heal()
            await cluster.start(old)
            await cluster.stop(next(name for name in cluster.nodes if name != old))
            assert await kv.incr("n") == 4
            with pytest.raises(ValueError, match="unknown node"):
                await cluster.pause("n9")

    run(program)


def test_jobs_wait_in_virtual_time_and_leave_no_thread() -> None:
    async def program(cluster):
        loop = asyncio.get_running_loop()
        async with cluster.client() as kv:

            def job(days):
                time.sleep(days * DAY)
                return asyncio.run_coroutine_threadsafe(kv.incr("n"), loop).result()

            assert await asyncio.gather(asyncio.to_thread(job, 2), loop.run_in_executor(None, job, 1)) == [2, 1]
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(job, 1), 5)

    threads, sleep, state = set(threading.enumerate()), time.sleep, random.getstate()
    run(program, nodes=1)
    assert set(threading.enumerate()) <= threads
    assert (time.sleep, random.getstate()) == (sleep, state)


def test_tasks_started_during_cleanup_are_finished() -> None:
    tasks = []

    async def respawn():
        try:
            await asyncio.Event().wait()
        finally:
            if len(tasks) < 3:
                tasks.append(asyncio.ensure_future(respawn()))

    async def program(cluster):
        tasks.append(asyncio.ensure_future(respawn()))
        await asyncio.sleep(0)

    run(program, nodes=1)
    assert [task.cancelled() for task in tasks] == [True] * 3


FAILING = """
import asyncio, random, jepsen

async def program(cluster):
    async with cluster.client() as kv:
        trace = []
        for _ in range(8):
            await asyncio.sleep(await asyncio.to_thread(random.random))
            trace.append((await kv.put("k", "v"), kv.time(), kv.random.random()))
        raise ValueError(trace)

try:
    jepsen.simulate(program, seeds=[7])
except jepsen.SimulationFailed as failure:
    assert failure.seed == 7 and failure.faults and isinstance(failure.__cause__, ValueError)
    print(failure)
"""


@pytest.mark.slow
def test_failure_replays_in_a_new_process_without_test_extras(capsys: pytest.CaptureFixture[str]) -> None:
    exec(FAILING, {})
    extras = ["pytest", "tests", "hypothesis", "matplotlib", "psutil", "ngh2", "google", "yaml"]
    script = f"import sys; sys.modules.update(dict.fromkeys({extras})){FAILING}"
    environment = {**os.environ, "PYTHONHASHSEED": "123"}
    replay = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, env=environment, text=True)
    assert "seeds=[7]" in replay
    assert replay == capsys.readouterr().out


def test_stuck_programs_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def deadlock(cluster):
        async with cluster.client() as kv, kv.lease(), kv.watch("never") as events:
            await anext(events)

    async def poll(seconds):
        while True:  # noqa: ASYNC110
            await asyncio.sleep(seconds)

    async def block(cluster):
        threading.Event().wait()

    stuck = failure_of(deadlock).__cause__
    assert isinstance(stuck, jepsen.Stuck)
    assert re.search(r"every task waits.*\n.*deadlock:\d+", str(stuck))
    assert "time_limit" in str(failure_of(lambda _: poll(DAY), time_limit=3))
    monkeypatch.setattr(virtual_loop, "TURNS_AN_INSTANT_MAX", 1_000)
    assert "livelock" in str(failure_of(lambda _: poll(0)))
    assert "block_limit" in str(failure_of(block, block_limit=1))


def test_background_failures_name_the_seed() -> None:
    async def callback(cluster):
        asyncio.get_running_loop().call_soon(int, "x")
        await asyncio.sleep(1)

    assert isinstance(failure_of(callback).__cause__, ValueError)
    assert isinstance(failure_of(lambda c: c.spawn(asyncio.to_thread, int, "x").wait()).__cause__, ValueError)
    assert "sys.exit(3)" in str(failure_of(lambda _: sys.exit(3)))
    with pytest.raises(pytest.fail.Exception, match="seed 1"):
        run(lambda _: pytest.fail("no"), nodes=1)


@pytest.mark.parametrize(
    "options", [{"seeds": 0}, {"seeds": "1"}, {"seeds": [1.5]}, {"faults": ["x"]}, {"nodes": 1}, {"time_limit": 0}]
)
def test_bad_options(options) -> None:
    with pytest.raises((TypeError, ValueError)):
        jepsen.simulate(lambda _: asyncio.sleep(0), **options)
