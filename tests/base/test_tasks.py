"""The owner of background tasks reports each failure once, and leaves no task behind."""

import asyncio

import pytest

from kvstore.base.tasks import Tasks


async def fail():
    raise KeyError("bug")


async def test_a_failure_goes_to_the_owner_or_the_loop_unless_the_task_is_awaited(monkeypatch):
    owned, reported = [], []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", reported.append)
    tasks = Tasks(owned.append)
    await asyncio.wait([tasks.spawn(fail()), Tasks().spawn(fail(), "probe")])
    with pytest.raises(KeyError):
        await tasks.spawn(fail(), awaited=True)
    assert [type(error) for error in owned] == [KeyError]
    assert [context["message"] for context in reported] == ["task probe failed"]
    assert len(tasks) == 0


async def test_close_cancels_in_order_and_includes_tasks_spawned_meanwhile():
    failures, ended = [], []
    tasks = Tasks(failures.append)

    async def work(number):
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(number)
            if number == 0:
                tasks.spawn(work(50))

    for number in range(50):
        tasks.spawn(work(number))
    await asyncio.sleep(0)
    await tasks.close()
    assert (ended, failures, len(tasks)) == (list(range(51)), [], 0)
