"""Fails on a Python that has changed one of the private parts of asyncio that cancellation reads."""

import asyncio
import warnings
from contextlib import suppress

import pytest

from kvstore.workflows.engine import asyncio_internals as internals


class RecordingLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        super().__init__()
        self.timers = []

    def call_at(self, when, callback, *args, context=None):
        self.timers.append(callback)
        return super().call_at(when, callback, *args, context=context)


class RecordingTask(asyncio.Task):
    def add_done_callback(self, callback, **options):
        self.callback = callback
        super().add_done_callback(callback, **options)


@pytest.fixture
def loop():
    loop = RecordingLoop()
    loop.set_task_factory(lambda loop, work, **options: RecordingTask(work, loop=loop))
    yield loop
    loop.close()


def test_a_timeout_names_its_task_and_lasts_until_its_block_ends(loop):
    async def main():
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.001) as block:
                assert internals.block_of(loop.timers[-1]) is block
                assert internals.task_in(block) is asyncio.current_task()
                try:
                    await asyncio.Event().wait()
                finally:
                    assert not internals.has_ended(block)
        assert internals.has_ended(block)

    loop.run_until_complete(main())


def test_a_group_names_its_task_and_has_ended_while_it_waits_for_its_children(loop):
    async def child(block, parent):
        assert internals.has_ended(block)
        assert internals.task_in(block) is parent

    async def main():
        async with asyncio.TaskGroup() as block:
            task = block.create_task(child(block, asyncio.current_task()))
            assert internals.block_of(task.callback) is block
            assert not internals.has_ended(block)
        assert task.result() is None

    loop.run_until_complete(main())


def test_the_timer_of_a_sleep_differs_from_those_of_time_limits(loop):
    async def main():
        await asyncio.sleep(0.001)
        await asyncio.wait([loop.create_future()], timeout=0.001)
        await asyncio.wait_for(asyncio.sleep(0), 60)

    loop.run_until_complete(main())
    assert [internals.ends_sleep(timer) for timer in loop.timers] == [True, False, False]


@pytest.mark.parametrize("keep", [True, False])
def test_a_cancelled_gather_can_keep_its_results(loop, keep):
    async def stubborn():
        with suppress(asyncio.CancelledError):
            await loop.create_future()
        return "result"

    async def gather():
        return await asyncio.gather(stubborn())

    async def main():
        task = loop.create_task(gather())
        for _ in range(2):
            await asyncio.sleep(0)
        gathering = internals.awaited_by(task)
        assert (len(internals.gathered_in(gathering)), internals.gathered_in(task)) == (1, [])
        task.cancel()
        internals.keep_results(gathering, lambda: keep)
        await asyncio.wait([task])
        assert task.result() == ["result"] if keep else task.cancelled()

    loop.run_until_complete(main())


def test_the_callback_of_a_gather_is_recognized(loop):
    async def main():
        gathered, waited = (loop.create_task(asyncio.sleep(0)) for _ in range(2))
        await asyncio.gather(gathered, asyncio.wait([waited]))
        assert [internals.is_gathering(task.callback) for task in (gathered, waited)] == [True, False]

    loop.run_until_complete(main())


def test_a_coroutine_that_was_never_awaited_is_reported_and_still_warns(monkeypatch):
    monkeypatch.setattr(warnings, "_warn_unawaited_coroutine", warnings._warn_unawaited_coroutine)
    seen = []
    internals.intercept_unawaited(lambda work: seen.append(work.__qualname__))
    with pytest.warns(RuntimeWarning, match="never awaited") as caught:
        asyncio.sleep(1)
    assert (seen, caught[0].filename) == (["sleep"], __file__)
