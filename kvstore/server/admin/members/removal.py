"""Keeps the removal of a member from giving up a shard's last intact copy, or its way back to a majority.

A removed node exits and can never return, so its replicas are lost at once, before any leader has verified its own.
The copies are read by the node that received the request, because that may take minutes.

Invariant: each shard with a voter on running nodes that leave has another voter that was just read to the end. A shard
           with no other running voter is left to the quorum check (admin/members/membership).
Invariant: without `force`, a node that is down is removed only if a majority of each of its shards stays in the
           cluster.
"""

from collections.abc import Collection, Sequence

from kvstore.base import documents
from kvstore.base.errors import Conflict, Invalid, KVError, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import ReplicaRole, loses_majority
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.meta.members import MemberRecord
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.recovery.findings import listing
from kvstore.server.router.router import ShardRouter


class RemovalCheck:
    def __init__(self, multiraft: MultiRaft, router: ShardRouter, peers: PeerClient) -> None:
        self._multiraft = multiraft
        self._router = router
        self._peers = peers
        self.handlers = [calls.verify_copy.handled_by(self._verify_here)]

    async def require_other_copies(self, leaving: Collection[str], members: Sequence[documents.Member]) -> None:
        """`leaving` has names. Raises Conflict if the other copies are damaged, or Unavailable if that is unknown."""
        running = {member["name"]: member for member in members if member["state"] == "alive"}
        if running.keys().isdisjoint(leaving):
            return
        for route in filter(None, (self._router.route_of(META_SHARD), *self._router.routes()[2])):
            voters = [name for name, _, role in route.replicas if role == ReplicaRole.VOTER and name in running]
            others = [running[name] for name in voters if name not in leaving]
            if 0 < len(others) < len(voters):
                await self._require_one(route.id, others)

    def require_majorities(self, member: MemberRecord, removed: Collection[str]) -> None:
        """For a member that is down. `removed` has the ids of the nodes that were removed, or leave with it."""
        advice = f"start {member.name} again, or remove it with --force if its disk is lost"
        names: set[str] = set()
        for shard in self._router.descriptors():
            voters = {one.node for one in shard.replicas if one.role == ReplicaRole.VOTER}
            if member.node in voters and loses_majority(voters, [*removed, member.node]):
                names.add(self._router.keyspaces.name(shard.keyspace))
        if names:
            lost = listing(sorted(names))
            raise Invalid(f"shards of keyspace {lost} can never have a majority without {member.name}; {advice}")
        if unrouted := self._router.unrouted_keyspaces():
            raise Unavailable(f"some keys of keyspace {unrouted[0]} may be stored only on {member.name}; {advice}")

    async def _require_one(self, shard: int, others: Sequence[documents.Member]) -> None:
        problem = ""
        for member in others:
            try:
                if (await self._verify_at(member, shard)).intact:
                    return
            except KVError as error:
                problem = f"{member['name']}: {error.message}"
        if problem:
            raise Unavailable(f"no other copy of shard {shard} could be verified ({problem})")
        raise Conflict(
            f"the other copies of shard {shard} are damaged, on {', '.join(one['name'] for one in others)}; "
            "wait until `kvctl doctor` shows that they are repaired"
        )

    async def _verify_at(self, member: documents.Member, shard: int) -> calls.Verified:
        if member["node_id"] == self._multiraft.environment.node:
            return await self._verify_here(node=member["node_id"], shard=shard)
        return await self._peers.admin(member["address"], calls.verify_copy(node=member["node_id"], shard=shard))

    async def _verify_here(self, *, node: str, shard: int) -> calls.Verified:
        replica = self._multiraft.core.replicas.get(shard)
        if node != self._multiraft.environment.node or replica is None:
            raise Unavailable("it has no replica")
        if not (replica.failed or replica.healing.damaged) and await self._multiraft.snapshots.verify(replica):
            return calls.Verified(intact=True)
        if replica.has_damage or replica.healing.damaged:
            return calls.Verified(intact=False)
        raise Unavailable("its replica cannot be read now")
