"""When leases expire on simulated nodes, in virtual time."""

import asyncio

import pytest

from kvstore.base.errors import Code
from kvstore.operations.leases import GrantLease, RenewLease
from kvstore.server.multiraft.lease_memory import TIMER_BYTES
from kvstore.server.replica.lease_clock import GRACE_MS, HOLD_MS_MAX, OUTAGES_MAX, Outage, extended_deadline, including
from kvstore.server.resources.pool import Hold
from kvstore.server.state.leases import GRACES_MAX
from tests.server.multiraft.upkeep import assert_expiry, make_leader
from tests.server.replica.merges import Mergers
from tests.server.replica.splits import CHILD, split_at
from tests.server.replica.world import FIRST_MORE, SHARD, World, simulated
from tests.server.state.commands import attach
from tests.server.state.machine import SESSION


async def leased(node, seconds, key):
    """Attach the key to a lease whose home key begins with it, and return the deadline."""
    deadline, lease = asyncio.get_running_loop().time() + seconds, key[0] - 0x30
    await node.mutate(GrantLease(0, lease, seconds * 1_000), attach(key, lease=lease))
    return deadline


@simulated
async def test_failover_splits_and_merges_do_not_move_a_deadline():
    async with World() as world:
        leader = await world.leader()
        first, second = await leased(leader, 6, b"y"), await leased(leader, 12, b"z")
        await make_leader(world, leader := world.others(leader)[0])
        await split_at(leader, b"m", CHILD)
        await assert_expiry(world, first, b"y")
        await Mergers(world).merge(SHARD, CHILD)
        await assert_expiry(world, second, b"z")
        await asyncio.sleep(3)
        assert not leader.replica.state.leases.timers.elapsed


@simulated
async def test_a_restart_of_all_nodes_keeps_the_elapsed_time():
    async with World(flush_interval_ms=100) as world:
        deadline = await leased(await world.leader(), 9, b"k")
        await asyncio.sleep(5)
        for node in world.nodes.values():
            await node.crash()
        for node in world.nodes.values():
            await node.boot()
        await assert_expiry(world, deadline, b"k", late=1.9)


def now():
    return asyncio.get_running_loop().time()


def expired(world):
    return sum(node.environment.metrics.leases_expired for node in world.nodes.values())


async def partition(world, seconds):
    for node in world.nodes.values():
        world.isolate(node)
    await asyncio.sleep(seconds)
    world.network.heal()


async def restart(world, seconds):
    for node in world.nodes.values():
        await node.crash()
    await asyncio.sleep(seconds)
    for node in world.nodes.values():
        await node.boot()


async def stall(world, seconds):
    asyncio.get_running_loop()._now += seconds


@pytest.mark.medium
@pytest.mark.parametrize("outage", [partition, restart, stall])
@pytest.mark.parametrize("then", ["nothing", "transfer", "split and merge"])
@simulated
async def test_after_an_outage_a_lease_has_as_long_as_it_lasted_up_to_its_ttl(outage, then):
    async with World(flush_interval_ms=100) as world:
        leader = await world.leader()
        await leased(leader, 5, b"1")
        await leased(leader, 20, b"z")
        await asyncio.sleep(4)
        await leader.mutate(GrantLease(0, 3, 1))  # so that this is the shard's last activity
        await asyncio.sleep(0.2)
        await outage(world, 9)
        leader = await world.leader()
        ended = now()
        if then == "transfer":
            await make_leader(world, world.others(leader)[0])
        elif then == "split and merge":
            await split_at(leader, b"m", CHILD)
            await asyncio.sleep(0.5)
            await Mergers(world).merge(SHARD, CHILD)
        await assert_expiry(world, ended + 4.5, b"1", late=1)
        await assert_expiry(world, ended + 15, b"z", late=5.5)  # it had 15.8 s left


@pytest.mark.parametrize(
    ("started", "deadline", "certain", "expected"),
    [(0, 11, True, 24), (0, 19, True, 26), (0, 19, False, 24), (15, 45, True, 47), (17, 18, True, 18)],
)
def test_the_deadline_after_an_outage(started, deadline, certain, expected):
    assert extended_deadline((Outage(10, 17, certain),), started=started, deadline=deadline, ttl_ms=30) == expected


def test_outages_are_joined_and_bounded():
    assert including((Outage(0, 5, False),), Outage(4, 9, True)) == (Outage(0, 9, True),)
    many = including((Outage(0, 50, True),), *[Outage(100 * at, 100 * at + 5, True) for at in range(1, 30)])
    assert (len(many), many[0].start, many[-1].start) == (OUTAGES_MAX, 0, 2_900)


@simulated
async def test_a_renewal_that_waits_behind_a_short_stall_is_read_first():
    async with World(nodes=1) as world:
        leader = await world.leader()
        await leased(leader, 1, b"1")
        await asyncio.sleep(0.6)
        await stall(world, 0.6)
        await asyncio.sleep(0.1)
        assert (await leader.mutate(RenewLease(0, 1))).results == [1_000]


@simulated
async def test_time_behind_in_apply_is_not_charged(monkeypatch):
    async with World(nodes=1) as world:
        leader = await world.leader()
        await leased(leader, 4, b"1")
        with monkeypatch.context() as patch:
            patch.setattr(leader.multiraft.core.applier, "apply_committed", lambda replica: None)
            for _ in range(12):
                leader.mutate(GrantLease(0, 2, 60_000))
                await asyncio.sleep(0.5)
        await leader.put(b"k", b"")
        await assert_expiry(world, now() + 3.8, b"1", late=0.5)


@simulated
async def test_a_backlog_of_renewals_delays_expiry_for_a_bounded_time():
    """The store gets through 128 renewals a second, and 512 leases of 3 s need 171."""
    async with World(nodes=1) as world:
        leader, groups = await world.leader(), [range(first, first + 64) for first in range(100, 612, 64)]
        for group in groups:
            await leader.mutate(*[GrantLease(0, lease, 3_000) for lease in group])
        abandoned = await leased(leader, 3, b"1")
        await asyncio.sleep(2)
        while now() < abandoned + HOLD_MS_MAX / 1_000:
            for group in groups:
                await asyncio.sleep(0.5)
                assert all((await leader.mutate(*[RenewLease(0, lease) for lease in group])).results)
        assert expired(world) == 1


@simulated
async def test_many_timely_renewals_do_not_delay_expiry():
    async with World(nodes=1) as world:
        leader, leases = await world.leader(), range(100, 200)
        await leader.mutate(*[GrantLease(0, lease, 2_000) for lease in leases])
        deadline = await leased(leader, 4, b"1")
        while now() < deadline + 0.2:
            await leader.mutate(*[RenewLease(0, lease) for lease in leases])
            await asyncio.sleep(0.1)
        assert expired(world) == 1


@simulated
async def test_repeated_outages_do_not_keep_a_lease_alive():
    async with World() as world:
        await leased(await world.leader(), 5, b"1")
        await asyncio.sleep(0.5)
        for _ in range(GRACES_MAX + 1):
            assert not expired(world)
            await partition(world, 6)
            await world.leader()
            await asyncio.sleep(0.5)
        assert expired(world) == 1


@simulated
async def test_keyspaces_take_turns_in_upkeep(monkeypatch):
    async with World(nodes=1, more=1) as world:
        leader, visited = await world.leader(), []
        upkeep = leader.multiraft.core.upkeep
        for number in range(8):
            await split_at(leader, b"%c" % (0x7A - number), CHILD + 100 + number)

        def visit(replica, state, now_ms):
            visited.append(replica.group)
            upkeep._work_left -= 900 * (replica.group != FIRST_MORE)

        await asyncio.sleep(1)
        monkeypatch.setattr(upkeep, "_visit", visit)
        leader.environment.work.upkeep_wanted.update(dict.fromkeys([*range(CHILD + 100, CHILD + 108), FIRST_MORE]))
        await world.until(lambda: len(visited) >= 9)
        assert visited.index(FIRST_MORE) == 1


@simulated
async def test_repeated_leader_changes_do_not_keep_a_lease_alive():
    async with World() as world:
        leader = await world.leader()
        limit = await leased(leader, 1, b"k") + GRACES_MAX * GRACE_MS / 1_000 + 1
        while asyncio.get_running_loop().time() < limit:
            await make_leader(world, leader := world.others(leader)[0])
            await asyncio.sleep(0.5)
        assert expired(world) == 1


@simulated
async def test_conditions_that_refuse_grants(monkeypatch):
    async with World() as world:
        leader, grant = await world.leader(), GrantLease(0, 2, 1_000)
        deadline = await leased(leader, 1, b"1")
        leader.environment.disk_full = True
        assert (await leader.mutate(grant)).code == Code.DISK_FULL
        monkeypatch.setattr("kvstore.server.replica.lease_clock.SHARD_LEASES_MAX", 1)
        assert (await leader.mutate(grant)).code == Code.TOO_LARGE
        assert (await leader.mutate(RenewLease(0, 1))).results == [1_000]
        await assert_expiry(world, deadline, b"1")


@simulated
async def test_the_memory_budget_limits_new_leases_until_others_end():
    async with World() as world:
        leader = await world.leader()
        pools = [node.environment.memory.leases for node in world.nodes.values()]
        for pool in pools:
            pool.total = 8 * TIMER_BYTES
        first = [GrantLease(lease, lease, 3_000) for lease in range(1, 8)]
        await leader.mutate(*first, session=SESSION)
        await asyncio.sleep(1)
        assert (await leader.mutate(*first, session=SESSION)).results == [3_000] * 7  # a retry
        assert [pool.used for pool in pools] == [7 * TIMER_BYTES] * 3
        grant = GrantLease(0, 9, 3_000)
        assert (await leader.mutate(grant)).reason == "quota_exceeded"
        assert (await leader.mutate(grant, RenewLease(0, 1))).code == Code.TOO_LARGE  # so that the client divides it
        assert (await leader.mutate(RenewLease(0, 1))).results == [3_000]
        await asyncio.sleep(6)
        assert [pool.used for pool in pools] == [0] * 3
        assert (await leader.mutate(grant)).results == [3_000]


@simulated
async def test_a_grant_may_be_retried_if_other_pools_hold_the_memory_and_renewals_go_on():
    async with World() as world:
        leader = await world.leader()
        memory = leader.environment.memory
        memory.leases.floor = TIMER_BYTES
        with Hold(memory.open_watches, "a", memory.account.total):
            memory.open_watches.settle()
            await leader.mutate(GrantLease(0, 1, 3_000))
            await asyncio.sleep(1)
            refused = await leader.mutate(GrantLease(0, 2, 3_000))
            assert (refused.code, refused.reason) == (Code.OVERLOADED, "share_exceeded")
            assert (await leader.mutate(RenewLease(0, 1))).results == [3_000]
        assert (await leader.mutate(GrantLease(0, 2, 3_000))).results == [3_000]
