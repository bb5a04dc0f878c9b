"""A node's long-running jobs share the loop: one step per iteration across all jobs."""

from __future__ import annotations

import asyncio
from itertools import pairwise

from kvstore.base.long_work import LongWork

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


async def test_no_two_steps_are_done_in_one_round_and_none_is_wasted() -> None:
    work, rounds = LongWork(), Rounds()
    done: list[tuple[int, int]] = []

    async def worker(name: int) -> None:
        for _ in range(STEPS):
            await work.next_step()
            done.append((rounds.number, name))

    await asyncio.gather(*map(worker, range(WORKERS)))
    rounds.stop()
    assert [after - before for (before, _), (after, _) in pairwise(done)] == [1] * (WORKERS * STEPS - 1)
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
