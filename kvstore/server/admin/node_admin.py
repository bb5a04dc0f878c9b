"""The entry point for administration: wires up the operation modules and routes requests to shard leaders.

An operation that needs a leader runs locally if this node leads the shard, and is otherwise sent to the leader's node,
where `perform` runs it.

Invariant: the receiver does not forward the operation again (except an admission); the sender follows leader changes.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from prometheus_client import generate_latest

from kvstore.base import documents
from kvstore.base.errors import (
    DamagedRecord,
    KVError,
    NotLeader,
    Timeout,
    Unavailable,
)
from kvstore.base.ids import META_SHARD
from kvstore.operations import Mutation, Result
from kvstore.server.admin.access import commit_meta
from kvstore.server.admin.archives import ArchiveAdmin
from kvstore.server.admin.consistency.operations import ConsistencyAdmin
from kvstore.server.admin.credentials import CredentialAdmin
from kvstore.server.admin.keyspaces import KeyspaceAdmin
from kvstore.server.admin.members.catch_up import CatchUp
from kvstore.server.admin.members.duplicates import Duplicates
from kvstore.server.admin.members.member_requests import DefragAdmin, MemberReports
from kvstore.server.admin.members.membership import MembershipAdmin
from kvstore.server.admin.members.requirements import Remembered, RequirementAdmin
from kvstore.server.admin.merges import MergeAdmin
from kvstore.server.admin.monitoring.observation import Observation
from kvstore.server.admin.monitoring.readiness import Readiness
from kvstore.server.admin.monitoring.status import NodeStatus
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.calls import META_TIMEOUT_MS
from kvstore.server.admin.peers.detours import Detours
from kvstore.server.admin.peers.peer_api import NoAnswer, PeerClient, encode_records
from kvstore.server.admin.peers.rpc import AdminCall, Dispatcher
from kvstore.server.admin.placement import PlacementAdmin
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.admin.renewal_backlog import RenewalBacklog
from kvstore.server.admin.retention import Retention
from kvstore.server.admin.shards import ShardAdmin
from kvstore.server.admin.sites import SiteAdmin
from kvstore.server.admin.store_time import StoreTimeAdmin
from kvstore.server.admin.tenant_reports import TenantReports
from kvstore.server.admin.tenants import TenantAdmin
from kvstore.server.meta.bootstrap import Founders
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.members import Records, read_records
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.multiraft.backup.pieces import ShardBackups
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.coordinator import Coordinator
from kvstore.server.placement.service import PlacementService
from kvstore.server.replica.replica import Replica
from kvstore.server.router.router import ShardRouter

SUCCESSOR_SECONDS = 0.1  # between checks for a new leader, while a call waits for the old one


class NodeAdmin:
    """Implements `service.protocol.Admin`."""

    def __init__(
        self,
        multiraft: MultiRaft,
        router: ShardRouter,
        peers: PeerClient,
        *,
        cluster: str,
        founders: Founders,
        gossip: Gossip,
        started_ms: int,
        remembered: Remembered,
        policy: PolicyCache,
    ) -> None:
        self._multiraft = multiraft
        self._environment = environment = multiraft.environment
        self._router = router
        self._peers = peers
        self._gossip = gossip
        self._coordinator: Coordinator | None = None
        self._detours = Detours(environment, peers, router.forwarder, gossip)
        peers.deliver = self._detours.deliver
        self.policy = PolicyAdmin(environment, self, peers, gossip, policy, router.keyspaces)
        self.retention = Retention(multiraft, peers, self.policy.cache)
        self.store_time = StoreTimeAdmin(multiraft, self, router, peers, gossip, self.policy)
        self.renewal_backlog = RenewalBacklog(router, peers)
        self._catch_up = CatchUp(multiraft, peers, gossip)
        self.placement = PlacementAdmin(multiraft, self, self._catch_up)
        self.known_keyspaces = router.keyspaces
        self.keyspaces = KeyspaceAdmin(
            multiraft, self, router, peers, self.policy, placement_service=lambda: self.placement.placement_service
        )
        router.attach_directory(self.keyspaces)
        self.backups = ShardBackups(multiraft)
        self.archives = ArchiveAdmin(multiraft, self, self.policy, router.keyspaces.numbers)
        self.sites = SiteAdmin(multiraft, self, router, self.policy)
        self.credentials = CredentialAdmin(environment, self, self.policy, self.keyspaces)
        self.requirements = RequirementAdmin(environment, peers, self.members, remembered)
        self.merges = MergeAdmin(multiraft, self)
        self.consistency = ConsistencyAdmin(multiraft, peers, self.at_leader)
        self.observation = Observation(
            multiraft,
            environment,
            router,
            peers,
            gossip=gossip,
            node=self,
            placement_service=lambda: self.placement.placement_service,
            is_defragmenting=lambda: self.defrag.is_busy,
            replacing=lambda: self._membership.replacement.asking(),
            started_ms=started_ms,
        )
        self._status = NodeStatus(
            multiraft,
            environment,
            router,
            gossip=gossip,
            placement=self.placement,
            consistency=self.consistency,
            health=self.observation.health,
            disk=self.observation.disk,
            cluster=cluster,
            started_ms=started_ms,
        )
        self._readiness = Readiness(multiraft, router, self._catch_up)
        self.duplicates = Duplicates(environment, gossip, cluster=cluster, started_ms=started_ms)
        self._membership: MembershipAdmin = MembershipAdmin(
            multiraft, environment, router, peers,
            node=self, placement=self.placement, gossip=gossip, duplicates=self.duplicates,
            cluster=cluster, founders=founders,
        )  # fmt: skip

    def attach(self, coordinator: Coordinator, placement_service: PlacementService) -> None:
        """Add the two components that are built on this one. Call before the node serves."""
        self._coordinator = coordinator
        self.placement.placement_service = placement_service

    @cached_property
    def _shards(self) -> ShardAdmin:
        return ShardAdmin(
            self._multiraft, self._environment, self._router,
            node=self, placement=self.placement, merges=self.merges, consistency=self.consistency,
            catch_up=self._catch_up,
        )  # fmt: skip

    @cached_property
    def defrag(self) -> DefragAdmin:
        return DefragAdmin(self._environment.config.name, self._peers, self.members)

    @cached_property
    def _reports(self) -> MemberReports:
        environment = self._environment
        local: dict[str, Callable[[], Any]] = {
            "/v1/status": self.status,
            "/v1/shards": self.shards,
            "/metrics": lambda: generate_latest(environment.metrics.registry).decode(),
        }
        return MemberReports(environment.config.name, self._peers, self.members, local)

    @cached_property
    def tenants(self) -> TenantAdmin:
        reports = TenantReports(self._multiraft, self._router, self._peers, self._gossip, self.policy.cache)
        return TenantAdmin(self._environment, self, self.policy, reports, self._router.keyspaces.numbers)

    @cached_property
    def dispatcher(self) -> Dispatcher:
        """Higher layers add their own handlers."""
        handlers = [
            calls.records.handled_by(self._records_here),
            *self._detours.handlers,
            *self._catch_up.handlers,
            *self._membership.handlers,
            *self.duplicates.handlers,
            *self._shards.handlers,
            *self.placement.handlers,
            *self.policy.handlers,
            *self.retention.handlers,
            *self.store_time.handlers,
            *self.renewal_backlog.handlers,
            *self.defrag.handlers,
            *self._reports.handlers,
            *self.credentials.handlers,
            *self.requirements.handlers,
            *self.tenants.handlers,
            *self.merges.handlers,
            *self.consistency.handlers,
            *self.keyspaces.handlers,
            *self.observation.handlers,
            *self.archives.handlers,
            *self.sites.handlers,
        ]
        return Dispatcher(handlers)

    # -- routing -----------------------------------------------------------------------------------------------------

    async def at_leader[R](self, shard: int, call: AdminCall[R], *, seconds: float | None = None) -> R:
        """Run the call on the shard's leader, following leader changes. `seconds` overrides its time limit.

        Invariant: once an attempt may have taken effect, no error is definite. The effect itself may cause the error.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        seconds = call.operation.seconds if seconds is None else seconds
        why, unknown = "", False
        while (left := began + seconds - loop.time()) > 0:
            try:
                if self._multiraft.leads(shard):
                    return call.decode_reply(await self.perform(call.operation.name, call.arguments))
                leader = self.leader_address(shard)
                if leader is None:
                    raise Unavailable(f"no leader of shard {shard} is known")
                return await self._ask_leader(shard, leader, call, left)
            except KVError as error:
                if not isinstance(error, NotLeader | Unavailable):
                    if unknown and error.definite:
                        error.definite = False
                        error.message += "; an earlier attempt may have taken effect"
                    raise
                why = error.message
                if isinstance(error, NoAnswer):  # that node is only the last one that was tried
                    why = f"no leader of shard {shard} was reached, so it may lack a quorum; {why}"
                unknown |= not error.definite and call.operation.effect
                if loop.time() > began + META_TIMEOUT_MS / 1_000:
                    break
            await asyncio.sleep(self._environment.rng.uniform(0.05, 0.15))
        raise Unavailable(why, definite=not unknown)

    async def _ask_leader[R](self, shard: int, address: str, call: AdminCall[R], seconds: float) -> R:
        """A call without an effect is abandoned once another node leads, since a frozen leader would never answer."""
        if call.operation.effect:
            return await self._peers.admin(address, call, seconds=seconds)
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if (route := self._router.route_of(shard)) is not None and route.address not in (None, address):
                wait.reschedule(loop.time())
            else:
                timer = loop.call_later(SUCCESSOR_SECONDS, check)

        timer = loop.call_later(SUCCESSOR_SECONDS, check)
        try:
            async with asyncio.timeout(None) as wait:
                return await self._peers.admin(address, call, seconds=seconds)
        except TimeoutError:
            raise NotLeader(f"{address} no longer leads shard {shard}") from None
        finally:
            timer.cancel()

    async def perform(self, operation: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Run the operation on this node, or raise NotLeader. Requests from peers enter here."""
        try:
            return await self.dispatcher.perform(operation, arguments)
        except TimeoutError:
            raise Timeout(f"{operation} timed out; it may still complete") from None
        except DamagedRecord as error:
            # Handlers read the cluster's records directly, and any other shard through `reading`.
            if (meta := self._multiraft.core.replicas.get(META_SHARD)) is not None:
                meta.report_damage(error)
            message = "this node's copy of the cluster's records is damaged; try another node"
            raise Unavailable(message, definite=False) from None  # the handler may have written before it read

    def leader_address(self, shard: int) -> str | None:
        """Return the HOST:PORT of another node to try: the known leader, else a replica's node, else any live
        member."""
        own = self._environment.config.advertise_address
        route = self._router.route_of(shard)
        if route is not None and route.address is not None and route.address != own:
            return route.address
        addresses = [] if route is None else [address for _, address, _ in route.replicas if address != own]
        if not addresses:
            members = [view.member for view in self._gossip.members() if not view.member.is_gone]
            addresses = [member.address for member in members if member.node != self._environment.node]
        return self._environment.rng.choice(addresses) if addresses else None

    # -- local state -------------------------------------------------------------------------------------------------

    def local_records(self, *, stale: bool = False) -> Records | None:
        """The records in the local meta replica, or None if there is no usable one."""
        return self._coordinator.records(stale=stale) if self._coordinator is not None else None

    async def _records_here(self) -> calls.MemberRecords:
        records = self.local_records()
        if records is None:
            raise NotLeader("this node does not have the members' records")
        return calls.MemberRecords(encode_records(records))

    def led(self, shard: int) -> Replica:
        return self._multiraft.led(shard)

    def require_quorum(self, shard: int) -> None:
        """Raise NotLeader unless this node leads and hears a quorum. A partitioned leader steps down only later."""
        if not self._multiraft.core.hibernation.sees_quorum(self.led(shard)):
            raise NotLeader(f"this node has lost contact with the majority of shard {shard}")

    def led_records(self) -> Records:
        """Read the member records from the local state. Raises NotLeader unless this node is the meta leader."""
        state = self.led(META_SHARD).state
        assert state is not None
        return read_records(state)

    async def write_meta(self, operation: Mutation) -> Result:
        """Commit one mutation of the cluster records; this node must be the meta leader. Raises KVError."""
        return await commit_meta(self._router, self.led(META_SHARD), operation)

    # -- see admin/monitoring/status and admin/monitoring/readiness ----------------------------------------------------

    def status(self) -> documents.Status:
        replacing = self._membership.replacement.asking()
        return {**self._status.status(), "replacing": replacing, "duplicates": self.duplicates.describe()}

    def shards(self) -> list[documents.Shard]:
        return self._status.shards()

    async def member_report(self, name: str, path: str, address: str = "") -> Any:
        return await self._reports.fetch(name, path, address)

    async def ready(self, *, partial: bool = False) -> documents.Ready:
        return await (self._readiness.useful() if partial else self._readiness.ready())

    # -- see admin/members/membership ----------------------------------------------------------------------------------

    async def members(self, *, seconds: float | None = None) -> list[documents.Member]:
        return await self._membership.members(seconds=seconds)

    async def member_records(self, *, seconds: float) -> Records | None:
        return await self._membership.records(seconds)

    def advertise_etcd(self, urls: dict[str, list[str]]) -> None:
        """Call before this node registers."""
        self._membership.etcd_urls = urls

    def member_counts(self) -> dict[str, float]:
        return self._membership.member_counts()

    def node_id(self, node: str) -> str:
        return self._membership.node_id(node)

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> documents.Joined:
        return await self._membership.join(name=name, node_id=node_id, address=address, labels=labels)

    async def remove_node(
        self, name: str, node_id: str | None = None, *, force: bool = False
    ) -> documents.MemberRemoved:
        return await self._membership.remove_node(name, node_id, force=force)

    async def remove_host(self, name: str, node_id: str | None = None, *, force: bool = False) -> documents.HostRemoved:
        return await self._membership.remove_host(name, node_id, force=force)

    async def bind_founders(self) -> None:
        await self._membership.bind_founders()

    # -- see admin/shards --------------------------------------------------------------------------------------------

    async def add_replica(self, shard: int, node: str) -> documents.ReplicaAdded:
        return await self._shards.add_replica(shard, node)

    async def remove_replica(self, shard: int, node: str) -> documents.ReplicaRemoved:
        return await self._shards.remove_replica(shard, node)

    async def transfer(self, shard: int, node: str) -> documents.LeaderTransferred:
        return await self._shards.transfer(shard, node)

    async def split(
        self, shard: int, key: bytes | None, version: int | None = None, *, by_load: bool = False
    ) -> documents.Split:
        return await self._shards.split(shard, key, version, by_load=by_load)

    async def merge(self, shard: int, absorb: int | None = None, *, apart: bool = True) -> documents.Merge:
        return await self._shards.merge(shard, absorb, apart=apart)

    async def check_consistency(self, shard: int) -> documents.ConsistencyReport:
        return await self._shards.check_consistency(shard)

    # -- see admin/monitoring/observation, admin/members/member_requests and admin/placement ---------------------------

    async def pulses(self) -> dict[str, documents.Pulse | None]:
        return await self.observation.pulses()

    async def defragment(self, name: str) -> documents.Defrag:
        return await self.defrag.defragment(name)

    async def operators(self) -> list[documents.Operator]:
        return await self.placement.operators()
