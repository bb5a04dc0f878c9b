"""Everything works while a round trip takes at most 0.4 of the election timeout."""

import asyncio

import pytest

from kvstore.operations import Batch, Get, Put
from kvstore.operations.snapshots import SnapshotTaken, TakeSnapshot
from tests.server.service.commit.world import run

TIMEOUT_MS = 30_000


def terms(world):
    return {(name, replica.group): replica.raw.term for name, replica in world.cluster.replicas()}


async def spread_leaders(world):
    """Give the two shards different leaders, so that every node has a remote one."""
    cluster = world.cluster
    for key, name in ((b"a", "n1"), (b"z", "n2")):
        shard = world.route(key).id
        if cluster.leader(shard) != name:
            await world.admin(lambda admin, shard=shard, name=name: admin.transfer(shard, name))
    await asyncio.sleep(10)


async def use_each_node(world):
    await spread_leaders(world)
    before = terms(world)
    for name, service in world.services.items():
        value = name.encode()
        batch = Batch(0, [Put(0, b"a", value), Put(0, b"z", value)])
        assert not isinstance(outcome := await world.execute(batch, name, timeout_ms=TIMEOUT_MS), Exception), outcome
        for key in (b"a", b"z"):
            read = service.query("default", [Get(0, key)], timeout_ms=TIMEOUT_MS, max_staleness_ms=0)
            assert (await world.spawn(name, read))[0][0].value == value
        take = service.query("default", [TakeSnapshot(0, b"", b"", 10_000)], timeout_ms=TIMEOUT_MS)
        snapshot = (await world.spawn(name, take))[0][0]
        assert isinstance(snapshot, SnapshotTaken), snapshot
        node = world.cluster.machines[name].node
        assert await world.cluster.administer(name, node.admin.policy.refresh()) == "done"
    assert sum(machine.node.metrics.read_snapshot_retries for machine in world.cluster.machines.values()) == 0
    assert terms(world) == before


@pytest.mark.parametrize(("round_trip", "election_ms"), [(0.4, 1_000), (1.0, 2_500)])
def test_follower_reads_snapshots_and_commits(round_trip, election_ms):
    run(use_each_node, latency_seconds=(0.49 * round_trip, 0.5 * round_trip), election_ms=election_ms)


@pytest.mark.slow
def test_a_distant_client_watches_keeps_a_lease_and_merges_shards():
    async def scenario(world):
        await spread_leaders(world)
        async with world.cluster.client(world.rng, timeout=10) as kv, kv.lease(10) as lease:
            async with kv.watch(prefix="") as events:
                await kv.put("z", "held", lease=lease)
                assert (await events.next(10)).value == b"held"
            await world.shape()
            await asyncio.sleep(60)
            async with kv.snapshot() as snapshot:
                assert await snapshot.get("z") == b"held"

    run(scenario, latency_seconds=(0.196, 0.2))
