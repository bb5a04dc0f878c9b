"""How a shard's leader executes and answers the placement driver's requests. Uses simulated nodes."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.base.errors import Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.server.admin.peers.rpc import Dispatcher
from kvstore.server.admin.placement import CATCH_UP_SECONDS_MAX, PlacementAdmin
from kvstore.server.meta.members import MemberRecord
from kvstore.server.placement.driver import PlacementDriver
from kvstore.server.placement.reports import Reporter, ShardReport, unpack_shard
from kvstore.wire.stream import Results
from tests.server.replica.world import SHARD, SimNode, World, simulated


class Leader:
    """The placement admin service of a node that leads the shard."""

    def __init__(self, node: SimNode) -> None:
        self.reporter = Reporter(node.node, node.multiraft.core.replicas, lambda: (40, 100))
        access: Any = SimpleNamespace(led=node.multiraft.led)
        self.driver = PlacementDriver(None, now=0.0)  # it has no reports
        placement_service: Any = SimpleNamespace(load=self.reporter.load, driver=self.driver, down_now=list)
        self.admin = PlacementAdmin(node.multiraft, access, None)
        self.admin.placement_service = placement_service

    async def do(self, operation: str, **arguments: Any) -> ShardReport:
        answer = await Dispatcher(self.admin.handlers).perform(operation, {"shard": SHARD, **arguments})
        return unpack_shard(answer["seen"])


@simulated
async def test_a_swap_does_not_happen_long_after_its_operator_was_cancelled() -> None:
    """The driver stops retrying while its request waits at the leader for a learner that is down."""
    async with World(nodes=3, spare=1) as world:
        node = await world.leader()
        leader, spare, gone = Leader(node), world.nodes["d"], world.others(node)[0]
        seen = await leader.do("add_learner", node=spare.node, conf=1)
        await world.leave_behind(spare, node)
        swap = {"node": spare.node, "conf": seen.descriptor.conf, "other": gone.node}
        async with asyncio.timeout(CATCH_UP_SECONDS_MAX + 1):
            assert (await leader.do("promote", **swap)).descriptor == seen.descriptor
        await spare.boot()
        await asyncio.sleep(10)
        assert node.replica.state is not None
        assert node.replica.state.descriptor == seen.descriptor
        assert (await leader.do("promote", **swap)).descriptor.replica_on(gone.node) is None


@simulated
async def test_the_answer_to_a_step_reports_the_shards_load() -> None:
    """Otherwise a busy shard would briefly appear idle, and the driver would give its leader more shards."""
    async with World(nodes=3, spare=1) as world:
        node = await world.leader()
        await world.until(lambda: node.replica.leads is not None)
        leader = Leader(node)
        leader.reporter.collect(0.0)
        for second in range(1, 31):
            for _ in range(10):
                assert isinstance(await node.put(b"k", b"v"), Results)
            leader.reporter.collect(float(second))
        seen = await leader.do("add_learner", node=world.nodes["d"].node, conf=1)
        assert seen.writes > 5
        assert (seen.reads, seen.writes) == leader.reporter.load(SHARD)


@simulated
async def test_a_removal_waits_for_a_new_driver_but_not_for_a_dead_node() -> None:
    """Gossip considers the previous meta leader alive for a few more seconds, so the new driver waits for it."""
    async with World(nodes=3) as world:
        await world.until(lambda: any(one.multiraft.leads(META_SHARD) for one in world.founders))
        node = next(one for one in world.founders if one.multiraft.leads(META_SHARD))
        dead, other = world.others(node)
        leader = Leader(node)
        await dead.crash()
        await world.until(lambda: not node.multiraft.core.liveness.is_alive(dead.node))
        leader.admin.check_removal(MemberRecord("n", dead.node, ""), ())
        for alive in (node, other):
            with pytest.raises(Unavailable):
                leader.admin.check_removal(MemberRecord("n", alive.node, ""), ())
