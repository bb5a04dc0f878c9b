"""A pool shares by keyspace and lane, keeps its reserve, and gets back all that it gave."""

import asyncio
import random

import pytest

from jepsen.sim.loop import simulated
from kvstore.server.resources.pool import BEGUN, BULK, RENEWAL, SMALL, Hold, Pool


def fill(pool, keyspace, lane=BULK):
    return list(iter(lambda: pool.take(keyspace, 1, lane), None))


@pytest.mark.parametrize(
    ("options", "expected"), [({}, [50, 25, 13, 6]), ({"ratio": 9}, [90, 9, 1, 0]), ({"keyspace_max": 20}, [20] * 4)]
)
def test_each_keyspace_leaves_a_part_of_what_is_free(options, expected):
    pool = Pool(100, **options)
    holds = [fill(pool, keyspace) for keyspace in range(4)]
    assert (list(map(len, holds)), pool.shed) == (expected, 4)
    for hold in holds[0] + holds[3][:1]:
        hold.release()
    assert pool.allows(3)


def test_bulk_work_leaves_room_for_small_work_and_nothing_takes_the_reserve():
    pool = Pool(80, reserve=16)
    assert [len(fill(pool, "a", lane)) for lane in (BULK, BEGUN, SMALL)] == [40, 20, 10]
    for keyspace in range(10):
        fill(pool, keyspace, SMALL)
    assert (pool.used, pool.reserve.used) == (80, 0)
    assert [len(fill(pool, keyspace, RENEWAL)) for keyspace in "ab"] == [8, 4]


def test_holds_give_back_what_they_took():
    rng, pool = random.Random(1), Pool(1_000)
    holds = [Hold(pool, 0) for _ in range(20)]
    for _ in range(2_000):
        hold = rng.choice(holds)
        rng.choice([hold.resize, hold.move])(rng.randrange(5))
        assert pool.used == sum(one.amount for one in holds)
    for hold in holds * 2:
        hold.release()
    assert (pool.used, pool._held) == (0, {})


@simulated
async def test_waiters_are_served_in_order_and_do_not_hold_up_other_keyspaces():
    pool, served = Pool(2), []

    async def work(name, keyspace="a", seconds_max=10):
        if (hold := await pool.wait(keyspace, seconds_max)) is not None:
            with hold:
                served.append(name)
                await asyncio.sleep(1)

    tasks = [asyncio.create_task(one) for one in (work(1), work(2), work(3, seconds_max=0.5), work(4), work(5, "b"))]
    tasks.append(asyncio.create_task(work(6)))
    await asyncio.sleep(0.1)
    tasks[1].cancel()
    await asyncio.wait(tasks)
    assert (served, pool.shed, pool.used, pool._waiting) == ([1, 5, 4, 6], 1, 0, [])
