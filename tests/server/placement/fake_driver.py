"""The real placement driver, with scripted shard leaders."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from kvstore.base.errors import Conflict, Invalid, Unavailable
from kvstore.base.health import Ailment, HealthRecord, Reason
from kvstore.base.shards import Replica, ReplicaRole, ShardDescriptor
from kvstore.operations import Put
from kvstore.server.meta.desired_state import DesiredState
from kvstore.server.meta.members import MemberRecord
from kvstore.server.placement.driver import PlacementDriver
from kvstore.server.placement.reports import NodeReport, ShardReport, pack, unpack_node


class Leaders:
    """Fulfils `driver.Actions`."""

    def __init__(self, *shards: str) -> None:
        self.shards = {number: _shard(number, nodes) for number, nodes in enumerate(shards, 2)}
        self.asked: list[str] = []
        self.refuse: Exception | None = None
        self.full: set[str] = set()  # nodes whose disk is full
        self.records: dict[bytes, bytes] = {}  # the stored operator history
        self.batches: list[int] = []
        self.deaf = False  # the meta group rejects writes
        self.silent = False  # leaders perform steps but return no shard report

    def _do(self, what: str, shard: int, conf: int, change: Callable[[dict[str, ReplicaRole]], None]) -> Any:
        self.asked.append(what)
        if self.refuse is not None:
            raise self.refuse
        report = self.shards[shard]
        if conf != report.descriptor.conf:
            raise Conflict("changed since")
        roles = {place.node: place.role for place in report.descriptor.replicas}
        change(roles)
        replicas = tuple(Replica(node, 1 + ord(node), role) for node, role in roles.items())
        descriptor = msgspec.structs.replace(report.descriptor, conf=conf + 1, replicas=replicas)
        self.shards[shard] = msgspec.structs.replace(report, descriptor=descriptor)
        return None if self.silent else self.shards[shard]

    async def add_learner(self, shard: int, node: str, conf: int) -> ShardReport | None:
        return self._do(f"+{node}", shard, conf, lambda roles: roles.update({node: ReplicaRole.LEARNER}))

    async def promote(self, shard: int, node: str, conf: int, *, other: str) -> ShardReport | None:
        def change(roles: dict[str, ReplicaRole]) -> None:
            roles[node] = ReplicaRole.VOTER
            roles.pop(other, None)

        return self._do(f"^{node}-{other}", shard, conf, change)

    async def remove(self, shard: int, node: str, conf: int) -> ShardReport | None:
        return self._do(f"-{node}", shard, conf, lambda roles: roles.pop(node) and None)

    async def transfer(self, shard: int, node: str) -> ShardReport | None:
        self.asked.append(f">{node}")
        self.shards[shard] = msgspec.structs.replace(self.shards[shard], leader=node, term=self.shards[shard].term + 1)
        return None

    async def remember(self, writes: Sequence[Put]) -> None:
        if self.deaf:
            raise Unavailable("no quorum")
        self.records |= {write.key: write.value for write in writes}
        self.batches.append(len(writes))

    async def split(self, shard: int, version: int, *, by_load: bool) -> ShardReport | None:
        self.asked.append(f"/{shard} by load" if by_load else f"/{shard}")
        raise Invalid("there is no key to split at")

    def report(self, node: str, *, full: bool = True) -> NodeReport:
        led = tuple(one for one in self.shards.values() if one.leader == node)
        health = HealthRecord((Reason(Ailment.DISK_FULL, "its disk is full"),) * (node in self.full))
        return unpack_node(pack(NodeReport(node, full, 1 << 40, 1 << 30, led, health=health)))


def _shard(number: int, nodes: str) -> ShardReport:
    replicas = tuple(Replica(node, 1 + ord(node)) for node in nodes)
    descriptor = ShardDescriptor(number, 1, b"%d" % number, b"%d~" % number, 1, 1, replicas)
    return ShardReport(descriptor, nodes[0], 1, False, 0, 0, 0)


class DriverRig:
    """A driver whose clock the test advances."""

    def __init__(self, leaders: Leaders, nodes: str) -> None:
        self.leaders = leaders
        self.nodes = nodes
        self.dead: set[str] = set()
        self.removed: list[str] = []
        self.silence = 0.0  # seconds for which gossip reports the dead nodes to have been down
        self.mute = ""  # live nodes whose reports do not arrive
        self.desired = DesiredState()
        self.now = 100.0
        self.driver = PlacementDriver(leaders, now=self.now)

    async def second(self, *, reports: bool = True) -> None:
        """Advance one second: the live nodes report, then the driver runs a round."""
        self.now += 1.0
        if reports:
            for node in self.nodes:
                if node not in self.dead and node not in self.mute:
                    assert not self.driver.hear(self.leaders.report(node))
        members = [MemberRecord(node, node, f"{node}:1") for node in self.nodes if node not in self.removed]
        self.driver.round(
            self.now,
            members=members,
            removed=self.removed,
            desired=self.desired,
            down=lambda node: self.silence if node in self.dead else None,
        )
        for _ in range(5):
            await asyncio.sleep(0)

    async def seconds(self, number: int) -> None:
        for _ in range(number):
            await self.second()
