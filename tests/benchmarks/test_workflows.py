"""The workflow benchmark counts only correct results."""

import json
import subprocess
import sys

import pytest

from benchmarks.apps import load
from benchmarks.run import ROOT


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


def test_logging_to_stdout_does_not_corrupt_replies():
    program = """
import asyncio, os
from benchmarks.apps import load

async def execute(run_id, number):
    os.write(1, b"WARN slow task\\n")
    return number * 1000 + 123

asyncio.run(load.serve("1.0", execute))
"""
    request = json.dumps({"callers": 2, "seconds": 0})
    done = subprocess.run([sys.executable, "-c", program], input=request, capture_output=True, text=True, cwd=ROOT)
    version, latencies = map(json.loads, done.stdout.splitlines())
    assert (version, len(latencies)) == ("1.0", 2)
    assert "WARN" in done.stderr
