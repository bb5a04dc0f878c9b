"""The workflow benchmark counts only correct results."""

import pytest

from benchmarks.apps import load


def executing(steps):
    async def execute(run_id, number):
        for digit in steps:
            number = load.append_digit(number, digit)
        return number

    return execute


async def test_runs_that_finish_after_the_deadline_are_counted():
    assert len(await load.run(executing(load.STEPS), callers=4, seconds=0)) == 4


@pytest.mark.parametrize("steps", [(1, 2), (1, 3, 2), (1, 2, 2, 3)])
async def test_a_wrong_result_fails_the_run(steps):
    with pytest.raises(ExceptionGroup) as raised:
        await load.run(executing(steps), callers=1, seconds=0)
    assert raised.group_contains(RuntimeError, match="wrong result")
