"""`TaskGroup.cancel` ends the group's block, and nothing else, also inside a shield."""

import asyncio
from contextlib import nullcontext

import pytest

from kvstore.workflows import shield, wait_signal
from tests.workflows.random_programs import drive, outside_task, work


async def by_a_child(*, body_waits=True):
    async def win():
        await work()
        group.cancel()

    async with asyncio.TaskGroup() as group:
        group.create_task(win())
        group.create_task(wait_signal("never"))
        if body_waits:
            await wait_signal("never")


async def by_a_child_during_the_exit():
    await by_a_child(body_waits=False)


async def by_the_body():
    async with asyncio.TaskGroup() as group:
        group.create_task(wait_signal("never"))
        await work()
        group.cancel()
        await wait_signal("never")


async def with_nothing_left_to_stop():
    async with asyncio.TaskGroup() as group:
        await group.create_task(work())
        group.cancel()


@pytest.mark.parametrize("around", [nullcontext, shield])
@pytest.mark.parametrize("race", [by_a_child, by_a_child_during_the_exit, by_the_body, with_nothing_left_to_stop])
@outside_task
def test_the_code_goes_on_after_the_group(race, around):
    async def code():
        with around():
            await race()
            await work()

    plain, cancelled = drive(code), drive(code, cancel_after=0)
    assert (plain.status, plain.names) == ("completed", ["work", "work", "unlock", "ship"])
    finished = ["work", "work"] if around is shield else ["work"]  # the step in progress is awaited
    assert (cancelled.status, cancelled.names) == ("cancelled", ["cancel", *finished, "unlock", "refund"])
    for result in (plain, cancelled):
        assert drive(code, journal=result.journal) == result


@outside_task
def test_a_shield_inside_the_group_is_not_interrupted():
    async def code():
        async with asyncio.TaskGroup() as group:
            group.create_task(wait_signal("never"))
            with shield():
                group.cancel()
                await work()
            await wait_signal("never")

    assert drive(code).names == ["work", "unlock", "ship"]
