"""The scheduler runs one slice at a time, and divides them among classes of work and keyspaces."""

import asyncio
from collections import Counter
from itertools import count, groupby, pairwise
from operator import itemgetter

import pytest

from kvstore.base.limits import SLICE_SECONDS
from kvstore.server.resources.long_work import GAP_ITERATIONS, SLICE_SECONDS_MAX, LongWork
from tests.server.replica.rounds import Rounds
from tests.server.replica.world import simulated

WORKERS = 3
STEPS = 5


@pytest.mark.parametrize(("iteration_seconds", "distance"), [(0, GAP_ITERATIONS + 1), (0.005, 1)])
async def test_short_iterations_pass_between_steps_but_long_ones_do_not(iteration_seconds, distance) -> None:
    rounds = Rounds()
    work = LongWork(lambda: rounds.number * iteration_seconds)
    done: list[tuple[int, int]] = []

    async def worker(name: int) -> None:
        for _ in range(STEPS):
            await work.next_step()
            done.append((rounds.number, name))

    await asyncio.gather(*map(worker, range(WORKERS)))
    rounds.stop()
    assert [after - before for (before, _), (after, _) in pairwise(done)] == [distance] * (WORKERS * STEPS - 1)
    assert [name for _, name in done] == list(range(WORKERS)) * STEPS


async def test_a_cancelled_caller_delays_no_other() -> None:
    work = LongWork()
    first, second = (asyncio.ensure_future(work.next_step()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    async with asyncio.timeout(5):
        await second
        await work.next_step()
    assert first.cancelled()


async def test_keyspaces_take_turns_however_many_jobs_they_have():
    work, order = LongWork(float), []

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


class Busy:
    """A scheduler on a clock that only its steps, and a load of requests in each iteration, advance."""

    def __init__(self, request_seconds=0.0, waiting_seconds=0.0):
        self.now = self.waited = 0.0
        self.work = LongWork(lambda: self.now + self.waited, lambda: self.now)
        self.rounds, self.steps = Rounds(), []
        self._load = request_seconds, waiting_seconds
        self._requests()

    def _requests(self):
        self.now += self._load[0]
        self.waited += self._load[1]
        self._handle = asyncio.get_running_loop().call_soon(self._requests)

    def repeat(self, name, seconds, keyspace=1):
        def step():
            if self._handle.cancelled():
                return
            self.now += seconds
            self.steps.append((self.rounds.number, name, keyspace))
            getattr(self.work, name).call(keyspace, step)

        getattr(self.work, name).call(keyspace, step)

    async def slices(self, iterations):
        """The steps of each iteration that had some."""
        for _ in range(iterations):
            await asyncio.sleep(0)
        self._handle.cancel()
        self.rounds.stop()
        return [[step[1:] for step in same] for _, same in groupby(self.steps, itemgetter(0))]


async def test_classes_rotate_and_do_not_lengthen_each_others_slices():
    busy = Busy()
    for name in ("input", "apply", "reads"):
        busy.repeat(name, 0.6 * SLICE_SECONDS)
    slices = await busy.slices(200)
    assert slices[:24] == [[(name, 1)] * 2 for name in ("input", "apply", "reads")] * 8


@pytest.mark.parametrize(
    ("name", "request_seconds", "waiting_seconds", "slice_seconds"),
    [
        ("apply", 0.004, 0, 0.004),
        ("reads", 0.008, 0, 0.002),
        ("input", 0.008, 0, SLICE_SECONDS),
        ("apply", 1.0, 0, SLICE_SECONDS_MAX),
        ("apply", 0, 1.0, SLICE_SECONDS),
    ],
)
async def test_a_class_earns_its_share_of_the_cpu_time_of_requests(
    name, request_seconds, waiting_seconds, slice_seconds
):
    busy, step_seconds = Busy(request_seconds, waiting_seconds), SLICE_SECONDS / 20
    busy.repeat(name, step_seconds)
    assert len((await busy.slices(50))[-1]) == pytest.approx(slice_seconds / step_seconds, abs=1)


async def test_a_keyspace_with_long_steps_gets_no_more_time():
    busy = Busy()
    busy.repeat("apply", 5 * SLICE_SECONDS, keyspace=1)
    busy.repeat("apply", SLICE_SECONDS / 2, keyspace=2)
    steps = Counter(keyspace for one in await busy.slices(1_000) for _, keyspace in one)
    assert steps[2] == pytest.approx(10 * steps[1], abs=11)


async def test_work_runs_at_once_only_until_its_time_is_spent_and_never_overtakes():
    now = [0.0]
    work, free = LongWork(lambda: now[0]).reads, []
    for _ in range(4):
        free.append(work.is_free)
        began, now[0] = now[0], now[0] + 0.8 * SLICE_SECONDS
        work.spend(began)
    assert free == [True, True, True, False]
    await asyncio.sleep(0)
    assert work.is_free
    work.call(1, lambda: free.append(work.is_free))
    assert not work.is_free
    for _ in range(3):
        await asyncio.sleep(0)
    assert (free[4:], work.is_free) == ([False], True)


@simulated
async def test_background_work_rests_together_and_holds_up_no_job():
    loop, used = asyncio.get_running_loop(), [0.0]
    work, began = LongWork(lambda: used[0]), loop.time()

    async def background():
        for _ in range(10):
            await work.background.next_slice()
            used[0] += 0.01

    scans = asyncio.gather(background(), background())
    for _ in range(20):
        await work.next_step()
    assert loop.time() - began < 0.04
    await scans
    assert loop.time() - began == pytest.approx(19 * 0.04, abs=0.03)


async def test_a_step_that_raises_does_not_stop_the_scheduler():
    loop, work, errors = asyncio.get_running_loop(), LongWork(), []
    loop.set_exception_handler(lambda _, context: errors.append(context["exception"]))
    later = loop.create_future()
    work.input.call(1, lambda: 1 / 0)
    work.input.call(1, lambda: later.set_result(None))
    await asyncio.wait_for(later, 5)
    assert list(map(type, errors)) == [ZeroDivisionError]
