"""Gives simulated nodes their settings and leaderships, flushes them, and checks when keys expire."""

import asyncio

from kvstore.server.admin.retention import Retention
from kvstore.server.meta.policy import Policy, Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from tests.server.replica.splits import PREFIX, check_ranges
from tests.server.replica.world import SimNode, World


def learn(node: SimNode, version: int = 1, **tenant: int) -> Retention:
    retention = Retention(node.multiraft, None, cache := PolicyCache())
    cache.learn(Policy(version, tenants={1: Tenant(**tenant)}))
    return retention


async def assert_expiry(world: World, deadline: float, *keys: bytes, late: float = 0.2) -> None:
    def present() -> set[bool]:
        return {bool(one.states.get(PREFIX + key)) for one in world.nodes.values() if one.running for key in keys}

    await asyncio.sleep(deadline - asyncio.get_running_loop().time())
    assert present() == {True}
    await asyncio.sleep(late)
    assert present() == {False}
    check_ranges(world)


async def make_leader(world: World, node: SimNode) -> None:
    leader = await world.leader()
    leader.replica.raw.transfer_leader(node.replica.replica_id)
    leader.multiraft.mark(leader.replica)
    await world.until(lambda: bool(node.replica.leads))


async def flush(world: World, node: SimNode) -> None:
    assert node.multiraft.flusher.begin()
    await world.until(lambda: not node.multiraft.flusher.in_flight)
