"""Commits finish, and abandoned locks are released, when log commits take seconds."""

import asyncio

import pytest

from kvstore.operations.two_phase import Decide, Prepare
from kvstore.server.router.router import ShardRouter
from tests.server.service.commit.requests import Request
from tests.server.service.commit.world import run


def set_disks(world, seconds):
    for machine in world.cluster.machines.values():
        machine.disk_seconds = (seconds, seconds)


@pytest.mark.slow
def test_slow_disks_delay_a_commit_and_the_release_of_abandoned_locks():
    async def scenario(world):
        request, abandoned = Request(world), Request(world)
        set_disks(world, 3)
        result = await request.send(timeout_ms=30_000)
        assert world.sent.count(Prepare) == 2
        leaders = {world.cluster.leader(world.route(key).id) for key in request.keys}
        node = next(name for name in world.cluster.serving if name not in leaders)
        await abandoned.send_until(("before", Decide), node, timeout_ms=30_000)
        world.cluster.kill(node)
        await world.wait_clean(20)  # 2.5 s and two entries, each of which may queue behind another
        set_disks(world, 0.001)
        await request.check(result)
        assert await abandoned.versions() == {0}

    run(scenario)


def test_a_much_slower_shard_is_prepared_first_in_the_next_attempt(monkeypatch):
    async def scenario(world):
        send = ShardRouter.send
        for slow in (b"", b"m"):

            async def delayed(router, keyspace, operation, *arguments, slow=slow, **options):
                if isinstance(operation, Prepare) and operation.key == slow:
                    await asyncio.sleep(5)
                return await send(router, keyspace, operation, *arguments, **options)

            request = Request(world)
            with monkeypatch.context() as patch:
                patch.setattr(ShardRouter, "send", delayed)
                task = request.send(timeout_ms=16_000)
                await asyncio.sleep(1)
                await world.wait_clean(2)  # the fast shard does not stay locked meanwhile
                await request.check(await task)

    run(scenario, nodes=1)


def test_a_step_does_not_wait_for_a_leader_that_was_replaced():
    async def scenario(world):
        request, leader = Request(world), world.cluster.leader(world.route(b"m").id)
        node = next(name for name in world.cluster.serving if name != leader)
        await Request(world).send(node)  # opens the connection
        world.cluster.pause(leader)
        result = await asyncio.wait_for(request.send(node, timeout_ms=60_000), 5)
        world.cluster.resume(leader)
        await request.check(result)

    run(scenario)
