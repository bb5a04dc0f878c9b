"""How tenants share a worker's slots, its threads and its keeper."""

import asyncio
import math
import threading
from collections import Counter
from random import Random

import pytest

from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.supervision.keeper import TABLE_BYTES, LeaseTable
from kvstore.workflows.supervision.slots import Slots
from kvstore.workflows.supervision.step_threads import StepThreads


class Backlog:
    def __init__(self, slots, keyspace, count=math.inf):
        self.slots, self.keyspace, self.count, self.tasks = slots, keyspace, count, []
        slots.request(self)

    def start_next(self):
        if self.count <= 0:
            return False
        self.count -= 1
        self.tasks.append(None)
        self.slots.take()
        return True

    def finish(self):
        self.tasks.pop()
        self.slots.give_back()


@pytest.mark.parametrize(("size", "shared", "most"), [(100, False, 100), (100, True, 90), (4, True, 3), (1, True, 1)])
async def test_a_tenant_that_is_alone_leaves_a_tenth_free(size, shared, most):
    alone = Backlog(Slots(size, shared=shared), "a")
    await asyncio.sleep(0)
    assert len(alone.tasks) == most


@pytest.mark.parametrize("seed", range(10))
async def test_busy_tenants_end_up_with_equal_shares_and_leave_room_for_another(seed):
    random, slots = Random(seed), Slots(100, shared=True)
    tenants = []
    for number in range(random.randint(2, 6)):
        tenants.append(Backlog(slots, str(number)))
        await asyncio.sleep(0)
    for _ in range(400):
        random.choice([one for one in tenants for _ in one.tasks]).finish()
        await asyncio.sleep(0)
        assert sum(len(one.tasks) for one in tenants) <= 100
    held = [len(one.tasks) for one in tenants]
    assert max(held) - min(held) <= 1
    newcomer = Backlog(slots, "new", 1)
    await asyncio.sleep(0)
    assert newcomer.tasks


async def test_ten_tenants_whose_work_hangs_leave_a_slot_to_another():
    slots, tenants = Slots(100, shared=True), []
    for number in range(11):
        tenants.append(Backlog(slots, str(number)))
        await asyncio.sleep(0)
    assert [len(one.tasks) for one in tenants] == [90] + [1] * 10


async def test_one_slot_goes_round_all_tenants():
    slots, order = Slots(1, shared=True), []
    tenants = [Backlog(slots, name) for name in "abc"]
    for _ in range(6):
        await asyncio.sleep(0)
        (holder,) = (one for one in tenants if one.tasks)
        order.append(holder.keyspace)
        holder.finish()
    assert "".join(order) == "abcabc"


async def test_a_lent_slot_serves_another_tenant_and_is_reclaimed_before_new_work():
    slots = Slots(1, shared=True)
    full = Backlog(slots, "full")
    await asyncio.sleep(0)
    other = Backlog(slots, "other")
    with slots.lending("run"):
        await asyncio.sleep(0)
        assert (len(full.tasks), len(other.tasks)) == (1, 1)
        reclaiming = asyncio.create_task(slots.reclaim("run", lambda: False))
        await asyncio.sleep(0)
        assert not reclaiming.done()
        other.finish()
        assert await reclaiming
    await asyncio.sleep(0)
    assert (len(full.tasks), len(other.tasks)) == (1, 0)


async def test_a_fan_out_leaves_threads_to_other_tenants():
    threads, proceed = StepThreads(20, 1_000, WorkerMetrics(), simulated=False, shared=True), threading.Event()
    began = Counter()

    async def call(keyspace):
        result = await threads.start("step", proceed.wait, keyspace)
        began[keyspace] += 1
        await result

    calls = [asyncio.create_task(call("busy")) for _ in range(60)]
    try:
        async with asyncio.timeout(60):
            while began["busy"] < 18:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            assert threads.is_full("busy")
            assert not threads.is_full("other")
            await (await threads.start("step", int, "other"))
        assert began["busy"] == 18
    finally:
        proceed.set()
        await asyncio.gather(*calls)
        threads.close()


def test_a_late_renewal_does_not_count_for_the_next_lease_in_its_row():
    table = LeaseTable(bytearray(TABLE_BYTES))
    old, kept = table.add("a", 1), table.add("k" * 63, 2**63 - 1)
    assert list(table.rows()) == [old, kept]
    table.remove(old)
    new = table.add("b", 3)
    assert new.number == old.number
    table.set_renewed(old, 5.0)
    assert table.renewed_at(new) == table.renewed_at(kept) == -math.inf
    table.set_renewed(new, 6.0)
    assert (table.renewed_at(old), table.renewed_at(new)) == (-math.inf, 6.0)
