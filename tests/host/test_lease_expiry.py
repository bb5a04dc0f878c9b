"""When leases expire on simulated hosts, in virtual time."""

import asyncio

from kvstore.base.errors import Code
from kvstore.base.versions import ClusterVersion
from kvstore.operations.leases import GrantLease, RenewLease
from kvstore.replica.lease_clock import GRACE_MS
from kvstore.state.leases import GRACES_MAX
from tests.host.test_upkeep import assert_expiry, make_leader
from tests.replica.merges import Mergers
from tests.replica.splits import CHILD, split_at
from tests.replica.world import SHARD, World, simulated
from tests.state.test_leases import attach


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


@simulated
async def test_holders_can_renew_after_an_outage_longer_than_the_ttl():
    async with World() as world:
        leader = await world.leader()
        await leased(leader, 3, b"1")
        await leased(leader, 3, b"2")
        for node in world.nodes.values():
            world.isolate(node)
        await asyncio.sleep(6)
        world.network.heal()
        leader = await world.leader()
        await asyncio.sleep(1)
        assert (await leader.mutate(RenewLease(0, 1))).results == [3_000]
        await asyncio.sleep(1.5)
        assert (await leader.mutate(RenewLease(0, 1), RenewLease(0, 2))).results == [3_000, 0]


@simulated
async def test_repeated_leader_changes_do_not_keep_a_lease_alive():
    async with World() as world:
        leader = await world.leader()
        limit = await leased(leader, 1, b"k") + GRACES_MAX * GRACE_MS / 1_000 + 1
        while asyncio.get_running_loop().time() < limit:
            await make_leader(world, leader := world.others(leader)[0])
            await asyncio.sleep(0.5)
        assert sum(node.environment.metrics.leases_expired for node in world.nodes.values()) == 1


@simulated
async def test_what_refuses_grants(monkeypatch):
    async with World() as world:
        leader, grant = await world.leader(), GrantLease(0, 2, 1_000)
        leader.environment.cluster_version = version = ClusterVersion("0.2.0")
        assert (await leader.mutate(grant)).code == Code.UNAVAILABLE
        version.learn("0.3.0")
        deadline = await leased(leader, 1, b"1")
        leader.environment.disk_full = True
        assert (await leader.mutate(grant)).code == Code.DISK_FULL
        monkeypatch.setattr("kvstore.replica.lease_clock.SHARD_LEASES_MAX", 1)
        assert (await leader.mutate(grant)).code == Code.TOO_LARGE
        assert (await leader.mutate(RenewLease(0, 1))).results == [1_000]
        await assert_expiry(world, deadline, b"1")
