"""Merge support for simulated clusters. Nodes run the production merge code, and tests can drop its requests."""

import asyncio
from typing import Any

from kvstore.base.errors import NotLeader, Unavailable
from kvstore.server.admin.merges import MergeAdmin
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.rpc import Dispatcher
from kvstore.server.replica.replica import Replica
from tests.server.replica.splits import leader_of
from tests.server.replica.world import SimNode, World


class MergingNode:
    """The node services that a MergeAdmin needs."""

    def __init__(self, mergers: Mergers, node: SimNode) -> None:
        self.mergers = mergers
        self.node = node
        self.multiraft = node.multiraft
        self.admin = node.events.merges = MergeAdmin(node.multiraft, self)
        self.dispatcher = Dispatcher(self.admin.handlers)

    def serves(self, node: SimNode) -> bool:
        """Whether the node still runs the process for which this object was created."""
        return self.multiraft is node.multiraft

    def led(self, shard: int) -> Replica:
        return self.node.multiraft.led(shard)

    async def at_leader(self, shard, call):
        mergers, operation = self.mergers, call.operation.name
        await asyncio.sleep(mergers.world.rng.uniform(0.0, 0.01))
        await mergers.world.until(lambda: operation not in mergers.delayed and self.node.name not in mergers.paused)
        for node in mergers.world.nodes.values():
            if (
                node.running
                and node.multiraft.leads(shard)
                and node.name not in mergers.paused
                and mergers.reaches(self.node, node, operation)
            ):
                answer = await mergers.of(node).dispatcher.run(call)
                if not mergers.reaches(node, self.node, operation):
                    raise Unavailable("the answer was lost")
                return answer
        raise Unavailable("nobody who leads it can be reached")


class Mergers:
    """The MergeAdmin of every node. Each lives as long as its node's process."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.lost: set[str] = set()  # operations to drop
        self.delayed: set[str] = set()  # operations to hold in flight
        self.lost_at_random = 0.0
        self.paused: set[str] = set()  # names of paused nodes
        self._nodes: dict[str, MergingNode] = {}
        self.look()

    def of(self, node: SimNode) -> MergingNode:
        known = self._nodes.get(node.name)
        if known is None or not known.serves(node):
            known = self._nodes[node.name] = MergingNode(self, node)
        return known

    def look(self) -> None:
        """Create a MergeAdmin for each newly booted process."""
        for node in self.world.nodes.values():
            if node.running:
                self.of(node)

    async def crash(self, node: SimNode) -> None:
        """Crash the node and cancel its MergeAdmin's pending work."""
        known = self._nodes.pop(node.name, None)
        await node.crash()
        if known is not None:
            await known.admin.close()

    def reaches(self, one: SimNode, other: SimNode, operation: str) -> bool:
        if operation in self.lost or self.world.rng.random() < self.lost_at_random:
            return False
        return one is other or not self.world.network.is_cut(one.node, other.node)

    async def merge(self, target: int, source: int, *, by: SimNode | None = None) -> dict[str, Any]:
        """Raises KVError."""
        node = by or leader_of(self.world, source)
        if node is None:
            raise NotLeader("nobody leads it")
        left, right = self._version(target), self._version(source)
        call = calls.merge(shard=source, version=right, target=target, target_version=left)
        return await self.of(node).dispatcher.run(call)

    def _version(self, shard: int) -> int:
        node = leader_of(self.world, shard)
        state = None if node is None else node.multiraft.core.replicas[shard].state
        return 0 if state is None else state.descriptor.version
