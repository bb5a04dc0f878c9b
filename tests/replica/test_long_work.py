"""A node's long-running jobs share the loop: one step at a time across all jobs."""

from __future__ import annotations

import asyncio
from itertools import count, pairwise

import pytest

from kvstore.base.long_work import GAP_ITERATIONS, LongWork

WORKERS = 3
STEPS = 5


class Rounds:
    """Counts those of the running loop."""

    def __init__(self) -> None:
        self.number = 0
        self._next()

    def _next(self) -> None:
        self.number += 1
        self._handle = asyncio.get_running_loop().call_soon(self._next)

    def stop(self) -> None:
        self._handle.cancel()


@pytest.mark.parametrize(
    ("iteration_seconds", "first", "later"), [(0, GAP_ITERATIONS + 1, GAP_ITERATIONS + 1), (0.005, 2, 1)]
)
async def test_short_iterations_pass_between_steps_but_long_ones_do_not(iteration_seconds, first, later) -> None:
    rounds = Rounds()
    work = LongWork(lambda: rounds.number * iteration_seconds)
    done: list[tuple[int, int]] = []

    async def worker(name: int) -> None:
        for _ in range(STEPS):
            await work.next_step()
            done.append((rounds.number, name))

    await asyncio.gather(*map(worker, range(WORKERS)))
    rounds.stop()
    assert [after - before for (before, _), (after, _) in pairwise(done)] == [first] + [later] * (WORKERS * STEPS - 2)
    assert [name for _, name in done] == list(range(WORKERS)) * STEPS


async def test_who_is_cancelled_holds_nobody_up() -> None:
    work = LongWork()
    first, second = (asyncio.ensure_future(work.next_step()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    async with asyncio.timeout(5):
        await second
        await work.next_step()
    assert first.cancelled()


async def test_keyspaces_take_turns_however_many_jobs_they_have():
    work, order = LongWork(), []

    async def job(keyspace):
        await work.next_step(keyspace)
        order.append(keyspace)

    await asyncio.gather(*map(job, [7] * 5 + [8] * 2))
    assert order == [7, 8, 7, 8, 7, 7, 7]


async def test_a_job_pauses_only_once_its_slice_is_used_up():
    now, ran = [0.0], []
    slices = LongWork(lambda: now[0]).slices(7)
    asyncio.get_running_loop().call_soon(ran.append, "request")
    await slices.pause()
    assert not ran
    now[0] += 0.002
    await slices.pause()
    assert ran
    assert not slices.used_up


@pytest.mark.parametrize(("held", "waits"), [(1_000, True), (1_000_000, False)])
async def test_a_job_that_holds_much_uncharged_data_never_waits(held, waits) -> None:
    rounds = Rounds()
    slices = LongWork(count().__next__).slices(1).holding(held)
    first = rounds.number
    assert await slices.map(str, range(1_000)) == list(map(str, range(1_000)))
    assert (rounds.number > first) is waits
    rounds.stop()
