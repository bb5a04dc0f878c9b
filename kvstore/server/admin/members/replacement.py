"""Lets a node that has lost its data directory replace its former member, if the cluster does not need that member.

The placement driver's view only selects the shards to ask. It lags, and lacks shards that have had no leader since
the driver started, so each shard's leader confirms its majority afresh, and the view must cover every keyspace.

Invariant: a member is replaced only while it is down and every shard that lists it has a working majority without it.
Invariant: only the process that answers at a member's registered address replaces it, until placement has given up on
           the member. A torn copy looks lost too, and would otherwise remove its original during a restart.
Invariant: one write removes the former member, binds its name to the new one and passes on its drain flag, so
           placement never sees a smaller cluster.
Called by: admin/members/membership.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from kvstore.base.errors import KVError, NotLeader, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE, META_SHARD, SYSTEM_KEYSPACE
from kvstore.base.shards import ReplicaRole, user_bounds
from kvstore.operations import Batch, Cas, Delete, Get, Put
from kvstore.server.admin.access import NodeAccess, catch_up_meta, confirm_leadership
from kvstore.server.admin.members.duplicates import Duplicates
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.placement import PlacementAdmin
from kvstore.server.meta.desired_state import draining_key
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.members import Member, MemberRecord, Records, encode_member, member_key, removed_key
from kvstore.server.meta.replacement import ReplacementAnswer
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.driver import WARMING_UP
from kvstore.server.placement.model.safety import has_quorum, is_restored, unreported_keyspace
from kvstore.server.placement.reports import report_shard
from kvstore.server.router.router import ShardRouter

logger = logging.getLogger(__name__)

CONFIRM_MS = 2_000  # for one shard's leader to reach its majority
CONFIRMING_MAX = 256  # shards at once, on one leader's node
ASKING_MS = 15_000  # a node that waits for its replacement asks again sooner
SPARED_MS = 30_000  # by then, a member that was allowed to stop shows as down


class ReplacementAdmin:
    def __init__(
        self,
        multiraft: MultiRaft,
        router: ShardRouter,
        peers: PeerClient,
        *,
        node: NodeAccess,
        placement: PlacementAdmin,
        gossip: Gossip,
        duplicates: Duplicates,
        cluster: str,
        removing: asyncio.Lock,
        join: Callable[..., Awaitable[calls.Admitted]],
    ) -> None:
        """`removing` is held during every removal of a member. `join` admits a node here, on the meta leader."""
        self._multiraft = multiraft
        self._environment = multiraft.environment
        self._router = router
        self._peers = peers
        self._node = node
        self._placement = placement
        self._gossip = gossip
        self._duplicates = duplicates
        self._cluster = cluster
        self._removing = removing
        self._join = join
        self._asked_ms: dict[str, int] = {}  # by former node id, on the boot clock
        self._spared = "", 0  # the last member that was allowed to stop, and until when no other is
        self.handlers = [
            calls.spare_member.handled_by(self._spare_here),
            calls.admit_replacement.handled_by(self._admit),
            calls.replace_member.handled_by(self._replace_here),
            calls.confirm_majorities.handled_by(self._confirm_here),
            calls.replicas_restored.handled_by(self._restored_here),
        ]

    # -- on any node -------------------------------------------------------------------------------------------------

    def asking(self) -> list[str]:
        """The ids of the members that are asking this node to be replaced. Nothing else shows that they run.

        A member that is connected has not lost its directory, whoever asks in its name.
        """
        since_ms = self._environment.clock.boot_ms() - ASKING_MS
        self._asked_ms = {node: at_ms for node, at_ms in self._asked_ms.items() if at_ms > since_ms}
        return sorted(node for node in self._asked_ms if not self._is_connected(node))

    def _is_connected(self, node: str) -> bool:
        return node == self._environment.node or self._multiraft.core.liveness.is_alive(node)

    async def _admit(self, *, cluster: str, former: str, member: MemberRecord, dry_run: bool) -> ReplacementAnswer:
        self._check_cluster(cluster)
        if (place := self._environment.addresses.get(former)) is not None:  # which bounds the dictionary
            if place.address == member.address:
                self._asked_ms[former] = self._environment.clock.boot_ms()
            else:
                self._duplicates.note(former, member.address)
        call = calls.replace_member(cluster=cluster, former=former, member=member, dry_run=dry_run)
        answer = await self._node.at_leader(META_SHARD, call)
        if answer.final:  # it exits
            self._asked_ms.pop(former, None)
        return answer

    def _check_cluster(self, cluster: str) -> None:
        if cluster != self._cluster:
            raise Unavailable(f"{self._environment.config.advertise_address} belongs to another cluster")

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _replace_here(
        self, *, cluster: str, former: str, member: MemberRecord, dry_run: bool
    ) -> ReplacementAnswer:
        """Idempotent: a retry after the replacement is accepted."""
        self._check_cluster(cluster)
        await self._node.bind_founders()
        async with self._removing:
            records = await self._current_records()
            known = records.named(member.name)
            if known is not None and known.record.node == former:
                answer = await self._judge(known.record, member, dry_run)
                if answer.accepted and not dry_run:
                    await self._replace(known, member)
                return answer
        if known is not None and known.record.node != member.node:
            return ReplacementAnswer(obstacle=f"the name {member.name} belongs to another node now", final=True)
        if known is None and (dry_run or former not in records.removed or member.node in records.removed):
            return ReplacementAnswer(obstacle=f"{member.name} was removed from the cluster permanently", final=True)
        if known is None:  # an operator removed the former member after its files were set aside
            await self._join(name=member.name, node_id=member.node, address=member.address, labels=member.labels)
        return ReplacementAnswer(accepted=True)

    async def _judge(self, former: MemberRecord, successor: MemberRecord, dry_run: bool) -> ReplacementAnswer:
        driver, name, node = self._placement.placement_service.driver, former.name, former.node
        if self._gossip.alive(node):
            return ReplacementAnswer(obstacle=f"the cluster still counts {name} at {former.address} as running")
        if not driver.ready:
            return ReplacementAnswer(obstacle=WARMING_UP)
        if not (driver.view.is_lost(node) or await self._is_in_place(former, successor, dry_run=dry_run)):
            return ReplacementAnswer(
                obstacle=f"{name} is registered at {former.address}, where this process does not answer, so this "
                f"directory may be a copy (it can replace {name} once that has been down for dead_after_seconds)"
            )
        return await self._can_do_without(node, name)

    async def _spare_here(self, *, cluster: str, node: str) -> ReplacementAnswer:
        """Whether a running member may stop to replace itself. One at a time, or each could count on the other."""
        self._check_cluster(cluster)
        clock = self._environment.clock
        async with self._removing:
            self._node.led(META_SHARD)
            if not self._placement.placement_service.driver.ready:
                return ReplacementAnswer(obstacle=WARMING_UP)
            other, until_ms = self._spared
            if other != node and clock.boot_ms() < until_ms:
                return ReplacementAnswer(obstacle=f"{self._environment.name_of(other)} goes first")
            answer = await self._can_do_without(node, self._environment.name_of(node))
            if answer.accepted:
                self._spared = node, clock.boot_ms() + SPARED_MS
            return answer

    async def _can_do_without(self, node: str, name: str) -> ReplacementAnswer:
        view = self._placement.placement_service.driver.view
        shards = [shard for _, shard in sorted(view.shards.items()) if node in shard.nodes]
        for shard in shards:
            if node in shard.voters and len(shard.voters) <= 2:
                count = "its only replica" if len(shard.voters) == 1 else "one of its two replicas"
                growing = bool(shard.learners) and shard.leader not in (None, node)
                way_out = self._way_out(shard.keyspace) if len(shard.voters) == 1 and not growing else ""
                return ReplacementAnswer(obstacle=f"shard {shard.id} has {count} on {name}{way_out}", final=not growing)
        if (keyspace := self._unreported_keyspace()) is not None:
            return ReplacementAnswer(obstacle=f"a shard of keyspace {keyspace} has no leader, and may depend on {name}")
        by_leader: dict[str, list[int]] = {}
        for shard in shards:
            if shard.leader is None or shard.leader == node or not has_quorum(view, shard):
                return ReplacementAnswer(obstacle=f"shard {shard.id} has no working majority without {name}")
            by_leader.setdefault(shard.leader, []).append(shard.id)
        answers = await asyncio.gather(*(self._confirm_at(leader, led, node) for leader, led in by_leader.items()))
        if lacking := [shard for answer in answers for shard in answer]:
            return ReplacementAnswer(obstacle=f"shard {min(lacking)} has no working majority without {name}")
        return ReplacementAnswer(accepted=True)

    async def _is_in_place(self, former: MemberRecord, successor: MemberRecord, *, dry_run: bool) -> bool:
        """A cloned machine may advertise an address that it does not have. In a dry run, nothing listens yet."""
        if successor.address != former.address:
            return False
        try:
            return dry_run or (await self._peers.founding(former.address)).node == successor.node
        except KVError:
            return False

    def _way_out(self, keyspace: int) -> str:
        if keyspace in (SYSTEM_KEYSPACE, DEFAULT_KEYSPACE):  # they cannot be deleted
            return ""
        name = self._router.keyspaces.name(keyspace)
        return (
            f" (to give up the whole keyspace, run `kvctl keyspaces delete {name}`, start this node, and run "
            f"`kvctl restore BACKUP --only {name}`)"
        )

    def _unreported_keyspace(self) -> str | None:
        service = self._placement.placement_service
        number = unreported_keyspace(service.driver.view, service.keyspace_numbers())
        return None if number is None else self._router.keyspaces.name(number)

    async def _confirm_at(self, leader: str, shards: list[int], without: str) -> list[int]:
        """Return the shards whose majority the node `leader` does not confirm."""
        if leader == self._environment.node:
            return (await self._confirm_here(node=leader, shards=shards, without=without)).shards
        if (place := self._environment.address_of(leader)) is None:
            return shards
        try:
            call = calls.confirm_majorities(node=leader, shards=shards, without=without)
            return (await self._peers.admin(place.address, call)).shards
        except KVError:
            return shards

    async def _replace(self, former: Member, member: MemberRecord) -> None:
        name, node = member.name, former.record.node
        writes: list[Put | Delete | Cas | Get] = [
            Cas(0, member_key(name), encode_member(member), former.revision),
            Put(0, removed_key(node), name.encode()),
        ]
        if name in self._placement.placement_service.desired().draining:
            writes.append(Put(0, draining_key(name), member.node.encode()))
        await self._node.write_meta(Batch(0, writes))
        self._gossip.declare_left(node)
        logger.warning("%s has lost its data directory: node %s replaces node %s", name, member.node, node)

    async def _restored_here(self, *, cluster: str) -> calls.Restored:
        self._check_cluster(cluster)
        removed = (await self._current_records()).removed
        driver = self._placement.placement_service.driver
        return calls.Restored(driver.ready and is_restored(driver.view, removed) and not self._unreported_keyspace())

    async def _current_records(self) -> Records:
        await catch_up_meta(self._router, self._node.led(META_SHARD))
        return self._node.led_records()

    # -- on a shard's leader -----------------------------------------------------------------------------------------

    async def _confirm_here(self, *, node: str, shards: list[int], without: str) -> calls.Unconfirmed:
        if node != self._environment.node:
            raise Unavailable("the address belongs to another node now")
        for first in range(0, len(shards), CONFIRMING_MAX):
            some = shards[first : first + CONFIRMING_MAX]
            confirmed = await asyncio.gather(*(self._has_majority(shard, without) for shard in some))
            if not all(confirmed):
                lacking = [shard for shard, has_majority in zip(some, confirmed, strict=True) if not has_majority]
                return calls.Unconfirmed(lacking + shards[first + CONFIRMING_MAX :])
        return calls.Unconfirmed([])

    async def _has_majority(self, shard: int, without: str) -> bool:
        """A linearizable read shows that a majority answers. Those that count must also hold the data.

        A new leader has not seen any peer fail yet, so a peer counts only once it has acknowledged part of the log.
        """
        try:
            replica = self._node.led(shard)
            assert replica.state is not None
            key = user_bounds(replica.state.descriptor)[0] or b"\0"
            await confirm_leadership(self._router, replica, key, timeout_ms=CONFIRM_MS)
        except NotLeader:
            return False
        report = report_shard(replica)
        if report is None:
            return False
        voters = [place for place in report.descriptor.replicas if place.role == ReplicaRole.VOTER]
        working = [
            place
            for place in voters
            if place.node not in (without, *report.silent, *report.behind)
            and self._is_connected(place.node)
            and replica.raw.has_stored(place.replica_id, 1)
        ]
        return len(working) > len(voters) // 2
