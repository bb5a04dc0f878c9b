"""Where and when the placement driver runs, on simulated nodes of which one leads the meta group.

Gossip, the records and report delivery are stubs; the hosts and their groups are real.
"""

import asyncio
from typing import Any

import pytest

from kvstore.base.errors import NotLeader, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.server.meta.members import Member, MemberRecord, Records
from kvstore.server.placement.model.observed import Health
from kvstore.server.placement.reports import Answer, NodeReport, unpack_node
from kvstore.server.placement.service import IDS_PER_TERM, PlacementService
from tests.server.placement.fake_driver import Leaders
from tests.server.placement.services import FakeGossip, leader_of
from tests.server.replica.world import SimNode, World, simulated


class Post:
    """Delivers reports to the running driver, if it is reachable."""

    def __init__(self) -> None:
        self.sent: list[NodeReport] = []
        self.broken = False
        self.full_wanted = False

    async def send(self, report: str) -> Answer:
        self.sent.append(unpack_node(report))
        if self.broken:
            raise Unavailable("not reached")
        wanted, self.full_wanted = self.full_wanted, False
        return Answer(wanted)


def service_of(world: World, node: SimNode, post: Post, **fields: Any) -> PlacementService:
    return PlacementService(
        node.multiraft,
        node.environment,
        Leaders("abc"),
        gossip=fields.get("gossip") or FakeGossip(world),
        space=lambda: (50 << 30, 100 << 30),
        send=post.send,
    )


def records_of(world: World) -> Records:
    return Records([Member(MemberRecord(one.name, one.node, one.address), 1) for one in world.nodes.values()], {})


@simulated
async def test_it_is_open_where_the_meta_group_is_led_and_closes_with_the_term() -> None:
    async with World() as world:
        leader = await leader_of(world)
        placement_service = service_of(world, leader, Post())
        with pytest.raises(NotLeader):
            _ = placement_service.driver
        await placement_service.round(None)
        driver = placement_service.driver
        replica = leader.multiraft.core.replicas[META_SHARD]
        assert driver.controller._next_id == replica.raw.term * IDS_PER_TERM + 1
        replica.transfer_away()
        leader.multiraft.mark(replica)
        await world.until(lambda: not replica.is_leader)
        with pytest.raises(NotLeader):
            placement_service.on_report(NodeReport(leader.node, True, 1, 1, ()))
        with pytest.raises(NotLeader):
            placement_service.desired()
        await placement_service.round(records_of(world))
        assert placement_service.counts() == {}
        await placement_service.close()


@simulated
async def test_the_drivers_view_of_nodes() -> None:
    async with World() as world:
        leader = await leader_of(world)
        gossip = FakeGossip(world)
        placement_service = service_of(world, leader, Post(), gossip=gossip)
        gossip.dead["b" * 16] = 70.0
        await placement_service.round(records_of(world))
        nodes = placement_service.driver.view.nodes
        assert {node.name: node.health for node in nodes.values()} == {
            "a": Health.UP,
            "b": Health.DOWN,
            "c": Health.UP,
        }
        assert placement_service.driver.view.now - nodes["b" * 16].down_since == pytest.approx(30.0)
        await placement_service.close()


@simulated
async def test_reports_leave_each_second_at_once_when_leaders_change_and_in_full_after_a_loss() -> None:
    async with World() as world:
        leader = await leader_of(world)
        follower = world.others(leader)[0]
        post = Post()
        placement_service = service_of(world, follower, post)
        task = asyncio.get_running_loop().create_task(placement_service.report())
        await asyncio.sleep(5.0)
        assert 4 <= len(post.sent) <= 6
        assert [report.full for report in post.sent[:2]] == [True, False]
        count = len(post.sent)
        placement_service.wake()
        await asyncio.sleep(0.2)
        assert len(post.sent) == count + 1
        post.broken = True
        await asyncio.sleep(2.5)
        post.broken = False
        post.sent.clear()
        await asyncio.sleep(2.5)
        assert [report.full for report in post.sent[:2]] == [True, False]
        post.full_wanted = True
        post.sent.clear()
        await asyncio.sleep(1.5)
        assert [report.full for report in post.sent[:2]] == [False, True]
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
