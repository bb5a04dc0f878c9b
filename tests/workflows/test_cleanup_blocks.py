"""A stop that has waited for a step does not then interrupt the block that cleans up after that step."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from kvstore.workflows import RunCancelled, RunFailed, Worker, current, step, workflow
from kvstore.workflows.engine import stops
from kvstore.workflows.engine.cleanup import is_cleanup
from tests.workflows.simulated import simulated

done = []


@step(retries=0)
async def do(what, seconds=0):
    await asyncio.sleep(seconds)
    if what == "fail":
        raise ValueError
    if what != "release" or not current().cancelled:
        done.append(what)


@step(transactional=True)
async def release_in(txn):
    done.append("release")


async def in_finally():
    try:
        await do("work", 3)
    finally:
        await do("release", 8)


async def in_a_task():
    try:
        await do("work", 3)
    finally:
        await asyncio.gather(asyncio.wait_for(do("release"), 60))


async def in_a_transaction():
    try:
        await do("work", 3)
    finally:
        await release_in()


async def in_a_context_manager():
    @asynccontextmanager
    async def held():
        yield
        await do("release")

    async with held():
        await do("work", 3)


async def in_a_handler():
    try:
        try:
            await do("work")
            await do("fail", 3)
        except BaseException:
            await do("release")
            raise
    except ValueError:
        await do("an alternative, which is no cleanup")


def stopped(code, stop="cancel", *, hand_over=False):
    """The steps that have run. The stop comes after one second."""

    async def whole():
        await code()
        await do("more")

    @workflow(timeout=1 if stop == "timeout" else None)
    async def flow():
        await (asyncio.gather(whole(), do("fail", 1)) if stop == "sibling" else whole())

    async def main(cluster, kv, runs):
        async with Worker(kv, [flow]):
            run_id = await runs.start(flow)
            await asyncio.sleep(1)
            if stop == "cancel":
                await runs.cancel(run_id)
            with suppress(RunCancelled, RunFailed, TimeoutError):
                await runs.result(run_id, timeout=1 if hand_over else 30)
        async with Worker(kv, [flow]):
            with pytest.raises(RunCancelled if stop == "cancel" else RunFailed):
                await runs.result(run_id, timeout=30 if hand_over else 0)

    done.clear()
    simulated(main)()
    return done


@pytest.mark.parametrize("stop", ["cancel", "timeout", "sibling"])
@pytest.mark.parametrize("code", [in_finally, in_a_task, in_a_transaction, in_a_context_manager, in_a_handler])
def test_cleanup_runs_and_nothing_after_it(code, stop):
    assert stopped(code, stop) == ["work", "release"]


def test_the_next_worker_runs_the_cleanup():
    assert stopped(in_finally, hand_over=True) == ["work", "release"]


def test_cleanup_runs_however_long_the_step_in_progress_took(monkeypatch):
    async def slow():
        try:
            await do("work", 8)
        finally:
            await asyncio.sleep(1)
            await do("release", 8)

    monkeypatch.setattr(stops, "CLEANUP_WAIT_MS", 2_000)
    assert stopped(slow) == ["work", "release"]


def test_a_step_that_has_seen_its_cancellation_is_not_started_again():
    @step
    async def polite():
        done.append("began")
        while not current().cancelled:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def code():
        try:
            await do("work")
        finally:
            await polite()

    assert stopped(code) == ["work", "began"]


@pytest.mark.parametrize("text", [None, "try:", "\0", "try: pass\nfinally:\n    def f():\n        pass\n"])
def test_unreadable_source_and_a_block_around_the_function_mean_no_cleanup(text, tmp_path):
    if text is not None:
        (tmp_path / "flow.py").write_text(text)
    code = stopped.__code__.replace(co_filename=str(tmp_path / "flow.py"), co_firstlineno=3)
    assert not is_cleanup(((code, 4),))
