"""Manual shard operations: replica changes, leader transfers, splits, merges and consistency checks.

Invariant: a split allocates its id only after validation, so invalid requests do not use up ids.
Called by: admin/node_admin.
"""

import asyncio

from kvstore.base import documents
from kvstore.base.documents.fields import warned
from kvstore.base.errors import (
    Conflict,
    Invalid,
    NodeUnhealthy,
    NotFound,
    Unavailable,
)
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import ReplicaRole, Route
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.consistency.operations import ConsistencyAdmin
from kvstore.server.admin.members.catch_up import CatchUp
from kvstore.server.admin.merges import MergeAdmin
from kvstore.server.admin.monitoring.status import base64_text, escaped_text
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.calls import CHANGE_SECONDS_MAX, META_TIMEOUT_MS
from kvstore.server.admin.placement import PlacementAdmin
from kvstore.server.meta.shard_ids import take_next
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.placement.execution.shard_split import ShardSplit, check_cut
from kvstore.server.replica.environment import Environment
from kvstore.server.router.router import ShardRouter
from raft import RaftError

PROPAGATION_SECONDS_MAX = 1.0  # time allowed for a change made on another node to propagate
REMOVAL_ATTEMPTS_MAX = 5


class ShardAdmin:
    """Validates shard operations against the local routes and sends them to the shard's leader."""

    def __init__(
        self,
        multiraft: MultiRaft,
        environment: Environment,
        router: ShardRouter,
        *,
        node: NodeAccess,
        placement: PlacementAdmin,
        merges: MergeAdmin,
        consistency: ConsistencyAdmin,
        catch_up: CatchUp,
    ) -> None:
        self._multiraft = multiraft
        self._environment = environment
        self._router = router
        self._node = node
        self._placement = placement
        self._merges = merges
        self._consistency = consistency
        self._catch_up = catch_up
        self.handlers = [
            calls.add_replica.handled_by(self._add_replica_here),
            calls.remove_replica.handled_by(self._remove_replica_here),
            calls.transfer.handled_by(self._transfer_here),
            calls.split.handled_by(self._split_here),
            calls.new_shard_id.handled_by(self._new_shard_id_here),
        ]

    # -- on any node -------------------------------------------------------------------------------------------------

    async def add_replica(self, shard: int, node: str) -> documents.ReplicaAdded:
        return await self._node.at_leader(shard, calls.add_replica(shard=shard, node=node))

    async def remove_replica(self, shard: int, node: str) -> documents.ReplicaRemoved:
        """Remove a replica, first building a replacement if a node can take one, so that the replica count never drops.

        A removal without replacement is conditional on the membership epoch, and is planned again if that changes.
        Otherwise two concurrent removals could leave too few replicas.
        """
        if shard != META_SHARD:
            await self._route_of(shard)
        attempts = 0
        while True:
            replaced, conf, warnings = await self._placement.take_off(shard, node)
            try:
                removed = await self._node.at_leader(shard, calls.remove_replica(shard=shard, node=node, conf=conf))
                return {**removed, **warned(warnings)}
            except NotFound:
                if replaced:
                    return {"shard": shard, "removed": node}
                raise
            except Unavailable as error:
                error.definite &= not replaced
                raise
            except Conflict:
                attempts += 1
                if conf is None or attempts == REMOVAL_ATTEMPTS_MAX:
                    raise
            await asyncio.sleep(PROPAGATION_SECONDS_MAX)

    async def transfer(self, shard: int, node: str) -> documents.LeaderTransferred:
        return await self._node.at_leader(shard, calls.transfer(shard=shard, node=node, lasting=True))

    async def split(
        self, shard: int, key: bytes | None, version: int | None = None, *, by_load: bool = False
    ) -> documents.Split:
        """Split at `key`, or at the midpoint of the shard's data or load.

        The split is conditional on the shard `version`. Without a key, that defaults to the version known here, so a
        retried request splits only once.
        """
        route = await self._route_of(shard)
        if key is None and version is None:
            version = route.version
        if key is not None:
            check_cut(key)
        call = calls.split(shard=shard, key=None if key is None else key.hex(), version=version, by_load=by_load)
        done = await self._node.at_leader(shard, call)
        at = bytes.fromhex(done.key)
        return {"shard": shard, "child": done.child, "at": escaped_text(at), "at_base64": base64_text(at)}

    async def merge(self, shard: int, absorb: int | None = None, *, apart: bool = True) -> documents.Merge:
        """Merge the right neighbour into `shard`. Raises KVError.

        `absorb`: the expected id of the neighbour. `apart`: first move its replicas if they are on different nodes.
        """
        target = await self._route_of(shard)
        if target.end or absorb is not None:
            # A split or merge just made through another node may not have reached this one yet.
            await self._router.known(lambda: self._neighbour_of(shard, absorb), PROPAGATION_SECONDS_MAX)
            target = await self._route_of(shard)
        source = self._neighbour_of(shard)
        if not target.end:
            last = f"shard {shard} is the last of its keyspace"
            if absorb is not None:  # it may already be merged, with the caller's routes out of date
                raise Conflict(f"shard {absorb} is not the right neighbour of shard {shard}: {last}")
            raise Invalid(f"{last}: it has no right neighbour to merge")
        if source is None:
            raise Unavailable(f"the right neighbour of shard {shard} is not known yet")
        if absorb is not None and source.id != absorb:
            raise Conflict(f"the right neighbour of shard {shard} is shard {source.id}, not {absorb}")
        if apart and {node for node, _, _ in target.replicas} != {node for node, _, _ in source.replicas}:
            await self._placement.merge_apart(source.id, target.id)
            return {"shard": target.id, "absorbed": source.id}
        return await self._merges.merge(target, source)

    async def check_consistency(self, shard: int) -> documents.ConsistencyReport:
        if shard != META_SHARD:
            await self._route_of(shard)
        return await self._consistency.check(shard)

    def _neighbour_of(self, shard: int, expected: int | None = None) -> Route | None:
        """Return the shard's right neighbour, or None if it is unknown or is not `expected`."""
        target = self._router.route_of(shard)
        if target is None or not target.end:
            return None
        found = self._environment.find_routes(target.keyspace, [target.end])
        return next((one for one in found if one.start == target.end and expected in (None, one.id)), None)

    async def _route_of(self, shard: int) -> Route:
        """Return the route, waiting briefly in case the shard was just created. Raises NotFound."""
        route = await self._router.known(lambda: self._router.route_of(shard), PROPAGATION_SECONDS_MAX)
        if route is None:
            raise self._router.keyspaces.absent(f"this node knows no shard {shard}")
        return route

    # -- on the shard's leader ---------------------------------------------------------------------------------------

    async def _add_replica_here(self, *, shard: int, node: str, conf: int | None = None) -> documents.ReplicaAdded:
        node_id = self._node.node_id(node)
        await ReplicaChange(self._multiraft, shard, timeout_seconds=CHANGE_SECONDS_MAX, conf=conf).add(node_id)
        return {"shard": shard, "added": node}

    async def _remove_replica_here(self, *, shard: int, node: str, conf: int | None = None) -> documents.ReplicaRemoved:
        change = ReplicaChange(self._multiraft, shard, timeout_seconds=CHANGE_SECONDS_MAX, conf=conf)
        await change.remove(self._node.node_id(node))
        return {"shard": shard, "removed": node}

    async def _transfer_here(self, *, shard: int, node: str, lasting: bool = False) -> documents.LeaderTransferred:
        """`lasting`: refuse if the node would pass the leadership on."""
        replica = self._node.led(shard)
        assert replica.state is not None
        place = replica.state.descriptor.replica_on(self._node.node_id(node))
        if place is None or place.role != ReplicaRole.VOTER:
            raise NotFound(f"shard {shard} has no voter on {node}")
        if place.replica_id == replica.replica_id:
            return {"shard": shard, "leader": node}
        progress = replica.raw.status().progress.get(place.replica_id)
        if progress is None or not progress.is_active or self._multiraft.core.liveness.is_gone(place.node):
            # The attempt would block the shard's writes for an election timeout.
            raise Unavailable(f"{node} has not answered the leader of shard {shard} recently; check that it is up")
        if lasting and self._multiraft.health.would_undo_transfer(replica, place.replica_id):
            ailments = ", ".join(self._environment.health.peers[place.node].acute)
            raise NodeUnhealthy(f"{node} is unhealthy ({ailments}), and would pass on the leadership of shard {shard}")
        # Writes and renewals stop from here until the target leads and has applied the log, so it must be nearly there.
        await self._catch_up.require_applied(place.node, shard, replica.raw.commit)
        replica = self._node.led(shard)
        try:
            replica.raw.transfer_leader(place.replica_id)
        except RaftError as error:
            raise Unavailable(str(error)) from None
        self._multiraft.mark(replica)
        target = place.replica_id

        def decided() -> bool:
            """A competing transfer may have made a third replica the leader."""
            return not replica.raw.status().transfer_target if replica.is_leader else bool(replica.raw.leader_id)

        async with asyncio.timeout(META_TIMEOUT_MS / 1_000):
            await self._multiraft.until(decided)
        if replica.raw.leader_id != target:
            raise Unavailable(f"{node} did not become the leader; check that it is up and not far behind")
        return {"shard": shard, "leader": node}

    async def _split_here(
        self, *, shard: int, key: str | None, version: int | None, by_load: bool = False
    ) -> calls.Split:
        try:
            wanted = None if key is None else bytes.fromhex(key)
        except ValueError:
            raise Invalid("the key is not hexadecimal") from None
        await self._consistency.rebuilds.check_split(shard)
        done = await ShardSplit(self._multiraft, shard, version=version).run(wanted, self._new_id, by_load=by_load)
        return calls.Split(shard, done.child or None, done.key.hex())

    async def _new_id(self) -> int:
        return (await self._node.at_leader(META_SHARD, calls.new_shard_id())).shard

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _new_shard_id_here(self) -> calls.ShardId:
        state = self._node.led(META_SHARD).state
        assert state is not None
        number, mutation = take_next(state, [shard.id for shard in self._router.descriptors()])
        await self._node.write_meta(mutation)
        return calls.ShardId(number)
