"""Changes the cluster's role, stores a standby's progress, and passes its applier's writes to the shards.

kvstore/backups/standby decides what to change, and in which order.

Invariant: a StandbyWrite reaches a shard only with the epoch that the policy has.
Invariant: a cluster that is founded as a standby never serves clients before its promotion. They may list both sites,
           and one write would keep it active beside the other.
Invariant: the metrics come from the local policy and meta replica, so they need no leader.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from kvstore import operations as ops
from kvstore.base import documents
from kvstore.base.errors import Conflict, DamagedRecord, Forbidden, Invalid, KVError, Unavailable
from kvstore.base.ids import LOCK_KEYSPACE, META_SHARD
from kvstore.base.limits import ETCD_REQUEST_BYTES_MAX
from kvstore.base.site import CLOSED, CONDITIONS, FOUNDED_AS_STANDBY, Following, Site, SiteChange
from kvstore.base.versions import Feature
from kvstore.operations import Batch, Failure, Restored
from kvstore.operations.standby import StandbyWrite, check_standby_write
from kvstore.server.admin.access import NodeAccess, catch_up_meta
from kvstore.server.admin.peers import calls
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.meta import standby
from kvstore.server.meta.keyspaces import numbers_of, read_keyspaces
from kvstore.server.meta.policy import Policy, Tenant, read_site
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.router.attempts import error_of_failure
from kvstore.server.router.router import ShardRouter
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import Mutate

logger = logging.getLogger(__name__)

RETRY_SECONDS = 0.1


class SiteAdmin:
    """Implements `service.protocol.Sites`."""

    def __init__(self, multiraft: MultiRaft, node: NodeAccess, router: ShardRouter, policy: PolicyAdmin) -> None:
        self._multiraft = multiraft
        self._environment = multiraft.environment
        self._node = node
        self._router = router
        self._policy = policy
        self._changing = asyncio.Lock()
        self._on_inactive: list[Callable[[], None]] = []
        self._has_served = policy.cache.serves
        policy.cache.listeners.append(self._notice)
        policy.after_poll.append(self._notice)
        self.handlers = [calls.site.handled_by(self._describe_here), calls.change_site.handled_by(self._change_here)]
        metrics = self._environment.metrics
        metrics.add_gauge("kvstore_site_role", lambda: {self.site.role: 1})
        metrics.add_gauge("kvstore_site_closed", lambda: {"": self.is_closed})
        metrics.add_gauge("kvstore_standby_lag_seconds", self._lags)
        metrics.add_gauge("kvstore_standby_lag_limit_seconds", lambda: {"": standby.lag_limit_seconds(self._head())})

    # -- on any node -------------------------------------------------------------------------------------------------

    @property
    def site(self) -> Site:
        return self._cached().site

    @property
    def serves(self) -> bool:
        return self._policy.cache.serves

    @property
    def is_closed(self) -> bool:
        return self.site.role == "active" and not self.serves

    def require_serving(self) -> None:
        self._policy.cache.require_serving()

    def require_informed(self) -> None:
        """A rolling restart must not go on before this node has had the chance to open."""
        if self.is_closed and not self._policy.has_answer:
            raise Unavailable("this node has not asked the meta leader yet whether the site is open")

    def on_inactive(self, callback: Callable[[], None]) -> None:
        self._on_inactive.append(callback)

    def _notice(self) -> None:
        had_served, self._has_served = self._has_served, self.serves
        if had_served and self.is_closed:
            logger.warning("this node refuses clients: the cluster %s", CLOSED)
        elif self._has_served and not had_served:
            logger.info("this node serves clients")
        for callback in self._on_inactive if had_served and not self._has_served else ():
            callback()

    async def record_initial_role(self) -> None:
        """Every founder tries until one has succeeded."""
        change = SiteChange(turn=1, id="initial-role", role="standby", following=Following(applier="", location=""))
        while self.site == FOUNDED_AS_STANDBY:
            with suppress(KVError):
                await self.change(change)
            await asyncio.sleep(RETRY_SECONDS)

    async def describe(self) -> documents.Standby:
        if self.site == FOUNDED_AS_STANDBY:
            raise Unavailable("the new cluster has not recorded its role yet")
        return await self._node.at_leader(META_SHARD, calls.site())

    async def change(self, change: SiteChange) -> documents.SiteChanged:
        if change.credentials and not self._environment.config.root_tokens:
            raise Forbidden("the archive has credentials, but authentication is off: give the nodes --root-token-file")
        if any(one.has_flexible_grants for one in change.credentials):
            self._environment.cluster_version.require(Feature.FLEXIBLE_GRANTS)
        return await self._node.at_leader(META_SHARD, calls.change_site(change=change))

    async def open(self, ticket: str) -> None:
        self._environment.cluster_version.require(Feature.PAIRED_SITES)
        await self._node.at_leader(META_SHARD, calls.open_site(ticket=ticket))

    async def write(self, keyspace: str, operation: StandbyWrite, *, timeout_ms: int) -> Restored:
        if keyspace == LOCK_KEYSPACE:
            raise Invalid(f"each site has its own keyspace {LOCK_KEYSPACE}")
        number = await self._router.keyspace_number(keyspace)
        if operation.epoch != self.site.epoch and operation.epoch != (await self._policy.refresh()).site.epoch:
            raise Conflict(f"the cluster has changed its role, and now {CONDITIONS[self.site.role]}")
        limits, is_etcd = self._environment.config.limits, self._cached().tenants.get(number, Tenant()).etcd
        check_standby_write(operation, limits.raised_to(ETCD_REQUEST_BYTES_MAX) if is_etcd else limits)
        frame = Mutate(0, 0, 0, timeout_ms, b"", 0, 0, msgspec.Raw(ops.encode([operation])))
        (result,) = (await self._router.send(number, operation, frame)).results
        if isinstance(result, Failure):
            raise error_of_failure(result)
        assert isinstance(result, Restored)
        return result

    def _cached(self) -> Policy:
        return self._policy.cache.current or Policy()

    def _now_ms(self) -> int:
        return self._environment.cluster_time.clock.wall_ms()

    def _head(self) -> standby.Head:
        meta = self._multiraft.core.replicas.get(META_SHARD)
        if meta is None or meta.state is None:
            return standby.Head()
        try:
            return standby.read_head(meta.state)
        except DamagedRecord as error:
            meta.report_damage(error)
            return standby.Head()

    def _lags(self) -> dict[str, float]:
        return standby.lags_seconds(self._head(), self._router.keyspaces.numbers(), self._now_ms())

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _meta(self) -> ShardState:
        await catch_up_meta(self._router, self._node.led(META_SHARD))
        state = self._node.led(META_SHARD).state
        assert state is not None
        return state

    async def _describe_here(self) -> documents.Standby:
        meta = await self._meta()
        answer = standby.describe(meta, numbers_of(read_keyspaces(meta)), self._now_ms())
        if self._environment.cluster_version.allows(Feature.PAIRED_SITES):
            door = self._policy.cache.door
            answer["ticket"], answer["closed"] = door.ticket(), bool(answer["paired"]) and not door.is_open
        return answer

    async def _change_here(self, *, change: SiteChange) -> documents.SiteChanged:
        if change.needs_pairing:
            self._environment.cluster_version.require(Feature.PAIRED_SITES)
        async with self._changing:
            meta = await self._meta()
            head = standby.read_head(meta)
            if (head.turn, head.change) != (change.turn, change.id):
                standby.check_change(change, head, read_site(meta))
                await self._commit(meta, change)
            for record in read_keyspaces(meta) if change.deleted else ():
                if record.number in change.deleted:
                    await self._node.at_leader(
                        META_SHARD, calls.delete_keyspace(name=record.name, number=record.number)
                    )
            site = read_site(meta)
        return {"role": site.role, "epoch": site.epoch}

    async def _commit(self, meta: ShardState, change: SiteChange) -> None:
        writes, role = standby.record_writes(meta, change, self._now_ms()), read_site(meta).role
        if not standby.changes_policy(change, read_site(meta)):
            await self._node.write_meta(Batch(0, [*writes]))  # every node would sync a new policy to its disk
            return
        numbers, cuts = numbers_of(read_keyspaces(meta)), standby.applied_cuts(meta)
        edit = partial(standby.edited, change=change, numbers=numbers, cuts=cuts)
        if (new := (await self._policy.change(edit, writes)).site.role) != role:
            logger.warning("the cluster's role has changed from %s to %s", role, new)
