"""Retries failed runs with a real worker in virtual time, and counts the steps that complete."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.runs import retry
from kvstore.workflows import RunConflict, RunFailed, Worker, Workflows, compensate, sleep, step, wait_signal, workflow
from tests.server.service.watch_world import run

broken: set[str] = set()
done: list[str] = []


@step(retries=0)
async def do(name: str, seconds: float = 0) -> None:
    await asyncio.sleep(seconds)
    if name in broken:
        raise ValueError(name)
    done.append(name)


async def chain(names):
    for name in names:
        await do(name, 0.1)


@workflow
async def child(names: str, undo: bool = False):
    if undo:
        compensate(do, "u")
    await chain(names)


async def handled_failure():
    with suppress(ValueError):
        await do("Y")
    await chain("aXb")


async def parallel():
    await asyncio.gather(do("X"), do("Y", 0.1), chain("ab"), sleep(0.5))


async def task_group():
    async with asyncio.TaskGroup() as group:
        for names in ("aX", "b"):
            group.create_task(chain(names))
        group.create_task(sleep(0.5))


async def late_join():
    error, _ = await asyncio.gather(do("X"), chain("abc"), return_exceptions=True)
    if error:
        raise error


async def children():
    await asyncio.gather(child("aX"), child("bcdefg"), child("h"))


async def cleanup():
    try:
        await chain("aXb")
    except ValueError:
        await do("u")
        raise


async def rolled_back_child():
    await child("aX", True)


async def signal_timeout():
    await do("a")
    await wait_signal("go", timeout=0.2)


async def run_timeout():
    await do("a")
    await wait_signal("go")


@pytest.mark.parametrize(
    ("body", "refusal", "steps"),
    [
        (handled_failure, None, "aXb"),
        (parallel, None, "XYab"),
        (task_group, None, "aXb"),
        (late_join, None, "Xabc"),
        (children, None, "aXbcdefgh"),
        (signal_timeout, None, "a"),
        (run_timeout, None, "a"),
        (cleanup, "ran step 'do' after its failure", "auXb"),
        (rolled_back_child, "was rolled back", "auaX"),
    ],
)
def test_retry_completes_the_remaining_steps(body, refusal, steps, monkeypatch):
    monkeypatch.setattr(retry, "BATCH_OPERATIONS", 2)
    main = workflow(body, timeout=2)
    broken.update("XY")
    done.clear()

    async def scenario(world):
        runs = Workflows(world.kv)
        async with Worker(world.kv, [main, child]):
            await runs.start(main, id="r")
            with pytest.raises(RunFailed):
                await runs.result("r", 10)
            await asyncio.sleep(0.3)  # cancelled children end
            broken.clear()
            if refusal:
                with pytest.raises(RunConflict, match=refusal):
                    await runs.retry("r")
            await runs.retry("r", force=bool(refusal))
            if body in (signal_timeout, run_timeout):
                await runs.signal("r", "go")
            await runs.result("r", 10)

    run(scenario, nodes=1)
    assert sorted(done) == sorted(steps)
