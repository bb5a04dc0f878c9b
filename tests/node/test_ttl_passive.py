"""The time for which a shard was passive counts towards the TTLs of its keys, and not towards leases."""

import asyncio

import msgspec
import pytest

from jepsen.sim import machine
from kvstore.operations import encode
from kvstore.operations.standby import StandbyWrite
from kvstore.wire.stream import Mutate
from tests.node.clocks import client
from tests.node.simulated import simulated_nodes

pytestmark = pytest.mark.medium


async def enter(nodes, epoch):
    operation = StandbyWrite(1, b"", b"", epoch)
    frame = Mutate(0, 0, 0, 5_000, b"", 0, 0, msgspec.Raw(encode([operation])))
    await nodes.on("n1", lambda node: node.admin._router.send(1, operation, frame))


@pytest.mark.parametrize("reboots", [False, True])
@simulated_nodes()
async def test_no_request_finds_a_key_that_fell_due_while_its_shard_was_passive(nodes, reboots):
    async with client(nodes) as kv:
        await kv.put_many({f"code{number}": "v" for number in range(2_000)}, ttl=20)
        await kv.put("session", "v", ttl=100)
        await kv.put("leased", "v", lease=await kv.grant_lease(15))
        await enter(nodes, 1)
        await asyncio.sleep(20)
        if reboots:
            nodes.cluster.kill(*nodes.names)
            for one in nodes.cluster.machines.values():
                one.lives += machine.LIVES_PER_BOOT
            nodes.cluster.start(*nodes.names)
        await asyncio.sleep(10)
        await enter(nodes, 2)
        assert await kv.count(prefix="code") == 0
        assert await kv.ttl("session") == pytest.approx(70, abs=1)
        assert await kv.ttl("leased") > 14
