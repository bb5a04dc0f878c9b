"""Everything that a node may hold adds up to its budget, and sharing it costs no pool its size or its floor."""

import random

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.limits import CONNECTIONS_MAX, GIB, MIB, REQUEST_BYTES_MAX, STREAM_REPLY_BYTES_MAX
from kvstore.server.api.http.connection_slots import ConnectionSlots
from kvstore.server.api.http.open_files import Budget
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import BUDGET_BYTES_MIN, CONNECTION_BYTES, PROCESS_BYTES, Memory
from kvstore.server.resources.pool import BEGUN, BULK, RENEWAL, SMALL, Hold
from kvstore.server.resources.tls_buffers import KeptBuffers
from kvstore.server.service.handlers import CALL_BYTES, COPIES

BUDGETS = [BUDGET_BYTES_MIN, 257 * MIB + 1, 300 * MIB, 512 * MIB, GIB, 1_536 * MIB, 2 * GIB, 4 * GIB, 64 * GIB]
SHARED = [name for name, pool in Memory().pools.items() if pool.lender]


def held(memory):
    """What the pools hold, with the process and every size that is not a pool at their limits."""
    sizes = {name: size for name, size in vars(memory).items() if type(size) is int}
    for part_of_a_pool in ("response_bytes_max", "event_bytes_max", "batch_bytes_max", "unapplied_bytes_max", "budget"):
        del sizes[part_of_a_pool]
    copies = memory.table_bytes_max + 2 * memory.writes.used
    return PROCESS_BYTES + sum(sizes.values()) + copies + sum(pool.used for pool in memory.pools.values())


def fill(pool):
    """As many keyspaces would, until not a byte is left."""
    holds, amount = [], pool.total
    while amount:
        if (hold := pool.take(object(), amount)) is None:
            amount //= 2
        else:
            holds.append(hold)
    return holds


def fill_others(memory, *spared):
    return [hold for pool in memory.pools.values() if pool not in spared for hold in fill(pool)]


@pytest.mark.parametrize("budget", BUDGETS)
def test_full_pools_add_up_to_the_budget_in_any_order(budget):
    rng = random.Random(budget)
    for _ in range(3):
        memory = Memory(budget)
        pools = list(memory.pools.values())
        for pool in rng.sample(pools, len(pools)):
            fill(pool)
        assert held(memory) == budget or all(pool.used == pool.total for pool in pools)
        assert held(memory) <= budget
        assert all(pool.used >= pool.floor for pool in pools)


def test_with_any_budget_a_pool_alone_gets_its_whole_size():
    for budget in [*range(BUDGET_BYTES_MIN, 3 * GIB, 23 * MIB), *BUDGETS]:
        memory = Memory(budget)
        for name, pool in memory.pools.items():
            with pool.take("a", pool.total) or pytest.fail(f"{name} of {budget}"):
                assert held(memory) <= budget
        assert (memory.batch_room, memory.results_room) == (memory.batch_bytes_max, memory.stored_results.total)
        assert 400 <= memory.connections_max(tls=True) <= memory.connections_max(tls=False) <= CONNECTIONS_MAX


@pytest.mark.parametrize("budget", BUDGETS)
def test_the_largest_messages_and_renewals_fit_however_full_the_other_pools_are(budget):
    memory = Memory(budget)
    requests, responses = memory.requests, memory.responses
    fill_others(memory, requests, requests.reserve, responses)
    assert requests.available >= Memory(BUDGET_BYTES_MIN).requests.total
    with requests.take("a", REQUEST_BYTES_MAX):  # a REST body
        assert requests.allows("a", CALL_BYTES + COPIES * REQUEST_BYTES_MAX)
    assert responses.allows("a", max(STREAM_REPLY_BYTES_MAX, memory.event_bytes_max))
    with responses.take("a", memory.response_bytes_max - 1):
        assert responses.allows("a", 1, BEGUN)
    fill(requests)
    assert requests.take("a", CALL_BYTES, RENEWAL)


@pytest.mark.parametrize("name", SHARED)
def test_a_pool_that_one_keyspace_has_filled_keeps_room_for_others_when_the_rest_fill_up(name):
    memory = Memory(GIB)
    pool = memory.pools[name]
    while pool.take("greedy", pool.total // 100):
        pass
    fill_others(memory, pool)
    assert pool.allows("other", min(pool.floor, pool.total // 3))


@pytest.mark.parametrize("seed", range(20))
def test_no_sequence_of_work_exceeds_the_budget(seed):
    rng = random.Random(seed)
    memory, holds, refused = Memory(rng.randrange(BUDGET_BYTES_MIN, 2 * GIB)), [], 0
    pools = list(memory.pools.values())
    for _ in range(400):
        pool = rng.choice(pools)
        if holds and rng.random() < 0.2:
            holds.pop(rng.randrange(len(holds))).release()
        elif hold := pool.take(rng.randrange(8), rng.randrange(pool.total // 4), rng.choice([BULK, SMALL, RENEWAL])):
            holds.append(hold)
        else:
            refused += pool.lent > 0
        assert held(memory) <= memory.budget
        assert all(max(one.floor, one.used) <= one.available <= one.total for one in pools)
    assert refused
    for hold in holds:
        hold.release()
    assert [pool.available for pool in pools] == [pool.total for pool in pools]


def test_what_cannot_be_refused_leaves_the_others_their_floors_until_it_ends():
    memory = Memory(GIB)
    memory.open_watches.take("a", memory.open_watches.total).release()
    with Hold(memory.leases, "a", GIB):
        memory.leases.settle()
        assert sum(hold.amount for hold in fill(memory.open_watches)) == memory.open_watches.floor
        assert memory.batch_room == memory.entries.floor // 4
    fill(memory.open_watches)
    assert memory.open_watches.used == memory.open_watches.total


def test_stored_results_give_way():
    memory = Memory(GIB)
    fill(memory.leases)
    results, watches = Hold(memory.stored_results, ""), []
    for _ in range(20):
        results.resize(memory.results_room)
        memory.stored_results.settle()
        fill(memory.open_watches)
        watches.append(memory.open_watches.used)
        assert held(memory) <= GIB
    assert watches[-1] > watches[0] and results.amount >= memory.stored_results.floor


@simulated
async def test_tls_connections_keep_more_than_their_pool_only_while_no_other_pool_uses_the_memory():
    memory = Memory(BUDGET_BYTES_MIN)
    buffers = memory.lasting_tls
    for _ in range(20):
        KeptBuffers(buffers, lambda: None).on_write(MIB)
    assert (buffers.used, buffers.pool.used) == (30 * MIB, buffers.pool.total)
    fill_others(memory, buffers.pool)
    buffers.shed()
    assert 0 < buffers.used == buffers.pool.used and held(memory) <= memory.budget


class Transport:
    def is_closing(self):
        return False


@simulated
async def test_connections_take_from_the_account_and_one_keyspace_leaves_a_tenth_of_what_there_is():
    memory = Memory(BUDGET_BYTES_MIN)
    budget = Budget(memory.connections_max(tls=False), 8)
    slots = ConnectionSlots(budget, Metrics(node="n1"), memory.connections, CONNECTION_BYTES)
    others = fill_others(memory, memory.connections)
    transports = [Transport() for _ in range(budget.clients)]
    accepted = list(filter(slots.claim_client, transports))
    assert len(accepted) == slots.clients_max == budget.clients // 4
    assert held(memory) <= memory.budget
    assert sum(slots.claim_share(one, "a") for one in accepted) == pytest.approx(0.9 * len(accepted), abs=1)
    for hold in others:
        hold.release()
    assert all(map(slots.claim_client, transports[len(accepted) :]))
    for one in transports:
        slots.release(one)
    assert memory.connections.used == 0
