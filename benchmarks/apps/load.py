"""The load that every application process runs. Uses only the standard library, so any SDK's interpreter can run it.

A process prints its version when it is ready, then answers each JSON line on stdin with one on stdout.
"""

import asyncio
import itertools
import json
import os
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from functools import partial

CALLERS_MAX = 256
STEPS = (1, 2, 3)

Execute = Callable[[str, int], Awaitable[object]]
"""Starts a workflow with this id and input, and returns its result."""


def append_digit(number: int, digit: int) -> int:
    """The body of a step. A missing or reordered step changes the workflow's result."""
    return number * 10 + digit


async def run(execute: Execute, callers: int, seconds: float) -> list[float]:
    """Start workflows in a closed loop for `seconds`, wait for all of them, and return their latencies."""
    numbers, latencies = itertools.count(1), []
    deadline = time.perf_counter() + seconds

    async def caller() -> None:
        while True:
            number, began = next(numbers), time.perf_counter()
            result = await execute(uuid.uuid4().hex, number)
            if result != number * 1000 + 123:
                raise RuntimeError(f"wrong result {result!r} for input {number}")
            latencies.append(time.perf_counter() - began)
            if time.perf_counter() >= deadline:
                return

    async with asyncio.TaskGroup() as group:
        for _ in range(callers):
            group.create_task(caller())
    return latencies


async def serve(version: str, execute: Execute) -> None:
    await answer(version, partial(run, execute))


async def answer(version: str, load: Callable[..., Awaitable[object]]) -> None:
    """Each request holds the keyword arguments of `load`."""
    with os.fdopen(os.dup(1), "w") as replies:
        os.dup2(2, 1)  # an SDK may log to stdout
        print(json.dumps(version), file=replies, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await load(**json.loads(line))), file=replies, flush=True)
