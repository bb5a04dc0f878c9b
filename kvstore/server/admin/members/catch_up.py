"""Finds the voters that answer their leader but lack committed entries, as after a restart.

Such a voter cannot help to commit until it has caught up, which takes as long as the link needs for the missing data.
A count of entries says little about that, so leaders watch whether it gets there within WAIT_SECONDS.

A voter that has the entries may still have seconds of them to apply. If it became the leader, every request would wait
for that, so a transfer first asks the voter itself, and a restarted node is not ready before it has applied them.

Invariant: a voter is left out only if it has stored everything that its leader had committed when it was asked.
Called by: admin/monitoring/readiness, admin/placement for `can_stop`, and admin/shards for transfers.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from kvstore.base.errors import KVError, Unavailable
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.meta.member_status import Gossip
from kvstore.server.multiraft.driver import MultiRaft

WAIT_SECONDS = 1.0
APPLY_SECONDS = 0.5  # a follower may learn of a commit 0.2 s late (raft/deferral.py)
POLL_SECONDS = 0.05


class CatchUp:
    def __init__(self, multiraft: MultiRaft, peers: PeerClient, gossip: Gossip) -> None:
        self._multiraft = multiraft
        self._core = multiraft.core
        self._environment = multiraft.environment
        self._peers = peers
        self._gossip = gossip
        self.handlers = [
            calls.lagging_voters.handled_by(self._lagging_here),
            calls.has_applied.handled_by(self._has_applied_here),
        ]

    async def require_applied(self, node: str, shard: int, index: int) -> None:
        """Raises Unavailable unless the node responds, and applies the shard's log up to `index` in APPLY_SECONDS."""
        name, peer = self._environment.name_of(node), self._environment.address_of(node)
        if peer is None:
            raise Unavailable(f"the address of {name} is not known")
        try:
            answer = await self._peers.admin(peer.address, calls.has_applied(shard=shard, index=index))
        except KVError:
            raise Unavailable(f"{name} does not answer the leader of shard {shard}; check that it is up") from None
        if not answer.applied:
            raise Unavailable(f"{name} is still catching up with shard {shard}; try again later")

    async def _has_applied_here(self, *, shard: int, index: int) -> calls.Applied:
        replica = self._core.replicas.get(shard)
        if replica is None or replica.state is None or replica.failed:
            return calls.Applied(False)
        return calls.Applied(not await self.still_applying({shard: index}))

    async def still_applying(self, indexes: Mapping[int, int]) -> list[int]:
        """The local replicas' shards that do not apply their logs up to these indexes within APPLY_SECONDS."""
        with suppress(TimeoutError):
            async with asyncio.timeout(APPLY_SECONDS * self._environment.config.timeout_scale):
                await self._multiraft.until(lambda: not self._core.short_of(indexes))
        return self._core.short_of(indexes)

    async def lagging(self) -> tuple[dict[str, set[int]], set[str]]:
        """The shards in which each node is behind, and the live nodes that did not say. All are node ids."""
        shards: dict[str, set[int]] = {}
        silent: set[str] = set()

        async def ask(node: str, address: str) -> None:
            try:
                is_own = node == self._environment.node
                answer = await (self._lagging_here() if is_own else self._peers.admin(address, calls.lagging_voters()))
            except KVError:
                silent.add(node)
                return
            for voter, behind in answer.shards.items():
                shards.setdefault(voter, set()).update(behind)

        members = [view.member for view in self._gossip.members() if not view.member.is_gone]
        await asyncio.gather(*(ask(one.node, one.address) for one in members))
        return shards, silent

    async def _lagging_here(self) -> calls.Lagging:
        behind = [
            (replica, peer, replica.raw.commit)
            for replica in self._core.replicas.values()
            if replica.is_leader
            for peer in replica.raw.voter_peers
            if not replica.raw.has_stored(peer, replica.raw.commit)
        ]
        is_alive = self._core.liveness.is_alive
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS * self._environment.config.timeout_scale):
                while any(is_alive(replica.node_of.get(peer, "")) for replica, peer, _ in behind):
                    await asyncio.sleep(POLL_SECONDS)
                    behind = [(one, peer, index) for one, peer, index in behind if not one.raw.has_stored(peer, index)]
        shards: dict[str, list[int]] = {}
        for replica, peer, _ in behind:
            shards.setdefault(replica.node_of.get(peer, ""), []).append(replica.group)
        return calls.Lagging(shards)
