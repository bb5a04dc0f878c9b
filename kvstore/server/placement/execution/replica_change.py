"""Runs one membership change on a shard's leader. A new replica is a learner until it has caught up.

Every change uses joint consensus, and waits until the previous one has been applied.

Invariant: the change can be interrupted at any point and leaves a working membership; safety does not depend on it.
Invariant: before it removes a voter without adding one, the leader reads its own copy to the end. The voter may have
           the last intact copy. An added voter is intact, because every snapshot is verified.
"""

import asyncio
import logging
from typing import NoReturn

from kvstore.base.errors import Conflict, NotFound, NotLeader, Unavailable
from kvstore.base.health import Ailment
from kvstore.base.shards import Replica as ReplicaPlace
from kvstore.base.shards import ReplicaRole, ShardDescriptor
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.membership import ConfContext, encode_context, id_of_addition
from kvstore.server.replica.replica import Replica
from raft import ConfChange, ConfChangeKind, ConfChangeSingle, ConfTransition, ProgressState, RaftError

logger = logging.getLogger(__name__)

CATCH_UP_ENTRIES = 64  # a learner within this distance of the commit index has caught up


class ReplicaChange:
    """Adds or removes a replica. Methods raise NotLeader as soon as this node loses the leadership."""

    def __init__(self, multiraft: MultiRaft, group: int, *, timeout_seconds: float, conf: int | None = None) -> None:
        """`conf`: the membership epoch that the shard must have, or None for any."""
        self._multiraft = multiraft
        self._group = group
        self._timeout = timeout_seconds
        self._conf = conf

    async def add(self, node: str) -> None:
        """Make `node` a voter. Idempotent."""
        async with self._bounded():
            place = self._descriptor_place(node)
            if place is None:
                replica_id = await self._add_learner(node)
            elif place.role == ReplicaRole.VOTER:
                return
            else:
                replica_id = place.replica_id
            await self._multiraft.until(lambda: self._caught_up(replica_id))
            await self._change(ConfChangeSingle(ConfChangeKind.ADD_VOTER, replica_id))

    async def add_learner(self, node: str) -> None:
        """Add a learner on `node`, unless it already has a replica."""
        async with self._bounded():
            if self._descriptor_place(node) is None:
                await self._add_learner(node)

    async def promote(self, node: str, *, other: str | None = None) -> None:
        """Promote the learner on `node` once it has caught up. The replica on `other` is removed in the same joint
        change, which keeps the voter count constant. Idempotent."""
        async with self._bounded():
            place = self._descriptor_place(node)
            gone = self._descriptor_place(other) if other is not None else None
            if place is None:
                raise NotFound(f"shard {self._group} has no learner on that node")
            if gone is not None and gone.replica_id == self._leader().replica_id:
                self._hand_over()
            changes = []
            if place.role != ReplicaRole.VOTER:
                await self._multiraft.until(lambda: self._caught_up(place.replica_id))
                changes.append(ConfChangeSingle(ConfChangeKind.ADD_VOTER, place.replica_id))
            if gone is not None:
                changes.append(ConfChangeSingle(ConfChangeKind.REMOVE, gone.replica_id))
            if changes:
                await self._change(*changes)

    async def remove(self, node: str) -> None:
        """Remove the replica on `node`. If it is the leader, start a leader transfer and raise NotLeader."""
        async with self._bounded():
            place = self._descriptor_place(node)
            if place is None:
                raise NotFound(f"shard {self._group} has no replica on that node")
            if place.replica_id == self._leader().replica_id:
                self._hand_over()
            leader = await self._settled()
            if place.role == ReplicaRole.VOTER and not await self._multiraft.snapshots.verify(leader):
                raise Unavailable(
                    f"shard {self._group} keeps the replica, because the leader could not verify its own copy; "
                    "run `kvctl doctor`"
                )
            await self._change(ConfChangeSingle(ConfChangeKind.REMOVE, place.replica_id))

    def _hand_over(self) -> NoReturn:
        """Invariant: a node with damage never takes over. It would serve errors, and needs this copy for its rebuild.
        Nor does a replica that waits for a snapshot, because each failed attempt blocks writes."""
        replica, peers = self._leader(), self._multiraft.environment.health.peers
        damaged = {node for node, vitals in peers.items() if Ailment.DAMAGE in vitals.ailments}
        unfit = {
            peer
            for peer, progress in replica.raw.status().progress.items()
            if replica.node_of.get(peer) in damaged or progress.state == ProgressState.SNAPSHOT
        }
        if unfit and unfit.issuperset(replica.raw.voter_peers):
            raise Unavailable(
                f"shard {self._group} keeps its leader's replica until another one is intact and up to date; "
                "run `kvctl doctor`"
            )
        replica.transfer_away(but=unfit)
        self._multiraft.mark(replica)
        raise NotLeader("the replica to be removed is the leader and is transferring leadership; try again")

    async def _add_learner(self, node: str) -> int:
        replica = await self._settled()
        place = self._descriptor_place(node)
        if place is not None:  # the previous leader's addition was applied in the meantime
            return place.replica_id
        replica_id = id_of_addition(replica.raw.last_index + 1)
        assert replica.state is not None
        replica.losses.note_empty_learner(replica.state, replica_id)
        context = encode_context(ConfContext(nodes=((replica_id, node),)))
        single = ConfChangeSingle(ConfChangeKind.ADD_LEARNER, replica_id)
        index = await self._change(single, context=context)
        assert replica_id == id_of_addition(index)
        return replica_id

    async def _change(self, *changes: ConfChangeSingle, context: bytes = b"") -> int:
        """Propose once no other change is pending, then wait until the group has left the joint configuration."""
        replica = await self._settled()
        self._check_conf()  # the membership may have changed during the wait
        self._conf = None  # this change itself advances the epoch
        change = ConfChange(changes=changes, transition=ConfTransition.JOINT_IMPLICIT, context=context)
        try:
            _term, index = replica.raw.propose_conf_change(change)
        except RaftError as error:
            raise Unavailable(f"shard {self._group} cannot accept a membership change now: {error}") from None
        self._multiraft.mark(replica)
        summary = ", ".join(f"{one.kind.name} replica {one.replica_id}" for one in changes)
        logger.info("group %d: %s proposed at index %d", self._group, summary, index)
        await self._multiraft.until(lambda: self._leader().raw.applied >= index)
        await self._settled()
        return index

    async def _settled(self) -> Replica:
        """Wait until Raft accepts a change: entries of earlier terms are applied and the configuration is not joint.

        Raises Conflict if the shard is freezing for a merge, since the change would be applied after the freeze.
        """

        def settled() -> bool:
            replica = self._leader()
            if replica.holds_requests:
                raise Conflict(f"shard {self._group} is being merged into its left neighbour")
            return replica.leads is not None and not replica.raw.conf_state.voters_outgoing

        await self._multiraft.until(settled)
        return self._leader()

    def _caught_up(self, replica_id: int) -> bool:
        self._check_conf()
        replica = self._leader()
        progress = replica.raw.status().progress.get(replica_id)
        if progress is None:
            raise Conflict(f"the new replica of shard {self._group} was removed while catching up")
        # A joint change also needs a majority of the new voters, so promoting a dead learner could block it forever.
        answers = progress.is_active and self._multiraft.core.liveness.is_alive(replica.node_of.get(replica_id, ""))
        return answers and progress.match + CATCH_UP_ENTRIES >= replica.raw.commit and progress.match > 0

    def _leader(self) -> Replica:
        return self._multiraft.led(self._group)

    def _descriptor_place(self, node: str) -> ReplicaPlace | None:
        return self._check_conf().replica_on(node)

    def _check_conf(self) -> ShardDescriptor:
        state = self._leader().state
        assert state is not None
        if self._conf is not None and state.descriptor.conf != self._conf:
            raise Conflict(f"the replicas of shard {self._group} have changed since this change was planned")
        return state.descriptor

    def _bounded(self) -> asyncio.Timeout:
        return asyncio.timeout(self._timeout)
