"""What a type checker makes of `start`, `start_in`, `result` and `schedule`. It also reports a needless `ignore`."""

import subprocess
import sys
from pathlib import Path

import pytest

CALLER = """
from typing import assert_type

from kvstore.client import Client, SyncClient, Transaction
from kvstore.workflows import Workflows, workflow

@workflow
async def double(number: int, labels: dict[str, object] | None = None) -> int:
    return 2 * number

def blocking(runs: Workflows[SyncClient]) -> None:
    assert_type(runs.result(runs.start(double, 1, id="a", priority=1, delay=2, tags={"a": "b"})), int)
    assert_type(runs.result(runs.start(double, 1, {"a": 1})), int)
    assert_type(runs.result(runs.start("double", 1), type=list[int]), list[int])
    runs.start(double, "one", id="a")  # type: ignore
    assert_type(runs.schedule("s", double, 1, cron="0 9 * * *", overlap="skip").paused, bool)
    runs.schedule("s", double, "one", cron="0 9 * * *")  # type: ignore
    runs.schedule("s", "double", 1)  # type: ignore

async def asynchronous(runs: Workflows[Client], txn: Transaction) -> None:
    assert_type(await runs.result(await runs.start_in(txn, double, 1)), int)
    assert_type((await runs.schedule("s", "double", 1, cron="0 9 * * *")).next_tick, float | None)
    await runs.start(double)  # type: ignore
    await runs.start_in(txn, double, "one")  # type: ignore
"""


@pytest.mark.slow
def test_arguments_and_results_are_typed(tmp_path):
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", f"--cache-dir={tmp_path}", "-c", CALLER]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
