"""Creates and lists keyspaces through any node, and bootstraps a new keyspace's first shard on its founders.

Invariant: once creation is acknowledged, a majority of the founders has durably stored the first shard.
Invariant: creation is idempotent: a retry returns the same keyspace.
Invariant: initial settings are committed with the keyspace, and a founder learns them before it bootstraps.
Called by: admin/node_admin, placement/driver (found), the router (find).
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping

import msgspec
from msgspec.structs import replace

from kvstore.base import documents
from kvstore.base.errors import Conflict, Invalid, KVError, NotFound, NotLeader, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME, LOCK_KEYSPACE, META_SHARD
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.base.site import Site
from kvstore.base.versions import Feature
from kvstore.operations import Batch, Cas
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.keyspace_deletion import KeyspaceDeletion
from kvstore.server.admin.keyspace_lookups import KeyspaceLookups
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.meta.archives import read_open_restores
from kvstore.server.meta.desired_state import checked_setting, encode_setting, setting_key
from kvstore.server.meta.keyspaces import (
    KEYSPACES_MAX,
    KeyspaceRecord,
    LateFounding,
    encode_keyspace,
    keyspace_key,
    numbers_of,
    read_keyspaces,
    take_next_number,
)
from kvstore.server.meta.policy import Policy, Tenant, read_policy, read_site, read_tenants
from kvstore.server.meta.policy_edits import new_tenant, settings_of
from kvstore.server.meta.shard_ids import take_next
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.model.founders import choose_founders
from kvstore.server.placement.service import PlacementService
from kvstore.server.router.router import ShardRouter
from kvstore.server.state.shard import ShardState

logger = logging.getLogger(__name__)

SETTLE_SECONDS = 0.5


class KeyspaceAdmin:
    """Keyspace operations and their peer API handlers."""

    def __init__(
        self,
        multiraft: MultiRaft,
        node: NodeAccess,
        router: ShardRouter,
        peers: PeerClient,
        policy: PolicyAdmin,
        *,
        placement_service: Callable[[], PlacementService],
    ) -> None:
        self._multiraft = multiraft
        self._router = router
        self._node = node
        self._keyspaces = router.keyspaces
        self._peers = peers
        self._policy = policy
        self._placement_service = placement_service
        self._founding = LateFounding(multiraft)
        self._lookups = KeyspaceLookups(router.keyspaces, self.all)
        self._creating = asyncio.Lock()  # concurrent creations would fail on the counters' compare-and-set
        self.deletion = KeyspaceDeletion(multiraft, node, router, peers, policy)
        self.handlers = [
            calls.keyspaces.handled_by(self._list_here),
            calls.create_keyspace.handled_by(self._create_here),
            calls.found_shard.handled_by(self._found_here),
            calls.learn_keyspaces.handled_by(self._learn_here),
            *self.deletion.handlers,
        ]

    # -- on any node -------------------------------------------------------------------------------------------------

    async def all(self) -> list[documents.KeyspaceRecord]:
        rows = (await self._node.at_leader(META_SHARD, calls.keyspaces()))["keyspaces"]
        self._keyspaces.learn({row["name"]: row["number"] for row in rows}, certain=True)
        return rows

    async def create(
        self, name: str, factor: int | None, settings: Mapping[str, int | str] | None = None
    ) -> documents.KeyspaceDone:
        """`settings` may have kind, history_seconds, history_bytes, long_keys and the ETCD_LIMITS.

        With `restoring` among them, a new keyspace is closed from its first moment.
        """
        settings = dict(settings or {})
        if not self._multiraft.environment.cluster_version.allows(Feature.CLOSED_RESTORES):
            settings.pop("restoring", None)
        call = calls.create_keyspace(name=name, factor=factor, settings=settings or None)
        answer = await self._node.at_leader(META_SHARD, call)
        self._keyspaces.learn({name: answer["number"]})
        return answer

    async def ensure_etcd(self, name: str) -> int:
        """Return the number of an etcd keyspace, creating it if it is missing. Nodes may call this concurrently.

        Raises Conflict if the keyspace has another kind, or Invalid. Any other KVError can be retried.
        """
        number = self._keyspaces.numbers().get(name, 0)
        if not self._is_etcd(number):
            number = (await self.create(name, None, {"kind": "etcd"}))["number"]
        if not self._is_etcd(number):
            await self._policy.refresh()
        return number

    def _is_etcd(self, number: int) -> bool:
        policy = self._policy.cache.current
        return policy is not None and policy.tenants.get(number, Tenant()).etcd

    async def delete(self, name: str) -> documents.KeyspaceDeleted:
        return await self.deletion.delete(name)

    async def find(self, name: str) -> int:
        """Resolve a name that is not cached here. Raises NotFound, or Unavailable without the meta leader."""
        is_complete = await self._lookups.refresh()
        number = self._keyspaces.numbers().get(name)
        if number is None and not is_complete:
            raise Unavailable(f"cannot resolve keyspace {name!r}: this node does not know all keyspaces yet; try again")
        if number is None:
            raise NotFound(f"there is no keyspace {name!r}")
        return number

    # -- on the meta leader ------------------------------------------------------------------------------------------

    def _meta(self) -> ShardState:
        """Raises NotLeader until the earlier terms are applied: before that, keyspaces may be missing."""
        replica = self._node.led(META_SHARD)
        if replica.state is None or replica.leads is None:
            raise NotLeader("the meta leader is still applying its log")
        return replica.state

    async def _list_here(self) -> calls.Keyspaces:
        self._node.require_quorum(META_SHARD)
        desired = self._placement_service().desired()
        numbers = numbers_of(read_keyspaces(self._meta()))
        default, restoring = desired.thresholds.replication_factor, read_open_restores(self._meta())
        tenants = read_tenants(self._meta())
        restoring |= {number for number, one in tenants.items() if one.restoring}
        rows: list[documents.KeyspaceRecord] = []
        for name, number in sorted(numbers.items()):
            rows.append({"name": name, "number": number, "replication_factor": desired.factors.get(number, default)})
            if number in restoring:
                rows[-1]["restoring"] = True
            if tenants.get(number, Tenant()).restored_copy:
                rows[-1]["restored_copy"] = True
        return {"keyspaces": rows}

    async def _create_here(
        self, *, name: str, factor: int | None, settings: dict[str, int | str] | None = None
    ) -> documents.KeyspaceDone:
        settings = dict(settings or {})
        restoring = bool(settings.pop("restoring", False))
        tenant = replace(new_tenant(name, settings), restoring=restoring)
        async with self._creating:
            await self._node.bind_founders()
            state = self._meta()
            records = read_keyspaces(state)
            known = next((record for record in records if record.name == name), None)
            created = known is None and name != DEFAULT_KEYSPACE_NAME
            if created:
                if len(records) >= KEYSPACES_MAX:
                    raise Invalid(f"the limit of {KEYSPACES_MAX} keyspaces has been reached")
                known = await self._write(state, name, factor, tenant)
        (row,) = [row for row in (await self._list_here())["keyspaces"] if row["name"] == name]
        if factor not in (None, row["replication_factor"]):
            text = f"to change it, run kvctl settings set {FACTOR_PREFIX}{name}={factor}"
            raise Conflict(f"keyspace {name} already has a replication factor of {row['replication_factor']}; {text}")
        stored = settings_of(read_tenants(self._meta()).get(row["number"], Tenant()))
        if settings.get("kind", stored["kind"]) != stored["kind"]:
            text = "the kind is fixed at creation, so use another name"
            raise Conflict(f"keyspace {name} already exists with kind {stored['kind']}, not {tenant.kind}; {text}")
        for field, value in settings.items():
            if stored.get(field) != value:
                text = "it is fixed at creation" if field == "long_keys" else "to change it, run kvctl keyspaces set"
                raise Conflict(f"keyspace {name} already exists with another value of {field}; {text}")
        if known is not None:
            await self._ensure_bootstrapped(known)
            await self._broadcast_name(known)
        return documents.checked({**row, **settings, "created": created}, documents.KeyspaceDone)

    async def _write(self, state: ShardState, name: str, factor: int | None, tenant: Tenant) -> KeyspaceRecord:
        placement_service = self._placement_service()
        placement_service.driver.require_ready()
        wanted = placement_service.desired().thresholds.replication_factor if factor is None else factor
        in_use = self._router.descriptors()
        number, next_number = take_next_number(state, [one.keyspace for one in in_use])
        shard, next_shard = take_next(state, [one.id for one in in_use])
        founders = tuple(choose_founders(placement_service.driver.view, wanted))
        record = KeyspaceRecord(name, number, shard, founders, tenant.shard_settings(0) if tenant.etcd else None)
        leftover = state.get(keyspace_key(name))  # of a deleted keyspace, after offline recovery
        writes = [
            next_number,
            next_shard,
            Cas(0, keyspace_key(name), encode_keyspace(record), 0 if leftover is None else leftover.mod_revision),
        ]
        if factor is not None:
            setting = f"{FACTOR_PREFIX}{number}"
            writes.append(Cas(0, setting_key(setting), encode_setting(checked_setting(setting, factor)), 0))
        is_exempt = name == LOCK_KEYSPACE and read_site(state) != Site()  # it may come to refuse clients

        def edit(old: Policy) -> Policy:
            site = replace(old.site, locks=number) if is_exempt else old.site
            return replace(old, tenants={**old.tenants, number: tenant}, site=site)

        if tenant == Tenant() and not is_exempt:
            await self._node.write_meta(Batch(0, [*writes]))
        else:
            await self._policy.change(edit, writes)
        logger.info("created keyspace %s (number %d) with shard %d", name, number, shard)
        return record

    async def _ensure_bootstrapped(self, record: KeyspaceRecord) -> None:
        """Bootstrap the first shard unless the driver already knows it.

        Raises Unavailable if no majority of the founders responds; the driver then keeps retrying.
        """
        placement_service = self._placement_service()
        if record.shard in placement_service.driver.view.shards:
            return
        done = await self.found(record)
        if done <= len(record.founders) // 2:
            text = "it is unavailable until a majority of its first shard's nodes is up"
            raise Unavailable(f"keyspace {record.name} was created, but {text}")

    async def found(self, record: KeyspaceRecord) -> int:
        """Bootstrap every founder, and return how many have a replica. The first founder goes last, because it
        campaigns immediately. Other founders that are down are skipped, since they would only delay it."""
        first, *others = record.founders
        down = self._placement_service().down_now()
        others = [node for node in others if node not in down]
        done = sum(await asyncio.gather(*(self._bootstrap_on(node, record) for node in others)))
        return done + await self._bootstrap_on(first, record)

    async def _bootstrap_on(self, node: str, record: KeyspaceRecord) -> bool:
        encoded = encode_keyspace(record).hex()
        try:
            policy = read_policy(self._meta())
            # Always 0 while the cluster has nodes that lack the argument.
            version = policy.version if record.number in policy.tenants else 0
            if node == self._multiraft.environment.node:
                await self._found_here(record=encoded, policy=version)
                return True
            place = self._multiraft.environment.address_of(node)
            if place is None:
                return False
            await self._peers.admin(place.address, calls.found_shard(record=encoded, policy=version))
        except KVError as error:
            logger.info("keyspace %s: cannot bootstrap the replica on %s: %s", record.name, node[:8], error.message)
            return False
        return True

    async def _broadcast_name(self, record: KeyspaceRecord) -> None:
        """Send the name to all nodes so that it is usable at once. A node that misses it learns it from the reply to
        its next report."""
        own = self._multiraft.environment.node
        addresses = [place.address for node, place in self._multiraft.environment.addresses.items() if node != own]
        call = calls.learn_keyspaces(numbers={record.name: record.number})
        requests = [self._peers.admin(address, call) for address in addresses]
        requests.append(self._learn_here(numbers={record.name: record.number}))
        for error in await asyncio.gather(*requests, return_exceptions=True):
            if isinstance(error, Exception) and not isinstance(error, KVError):
                raise error

    async def _learn_here(self, *, numbers: dict[str, int]) -> None:
        """Fetching the policy lets workers' patterns match them now, instead of after the next poll."""
        self._keyspaces.learn(numbers)
        with contextlib.suppress(KVError):
            await self._policy.refresh(SETTLE_SECONDS)

    # -- on a founder ------------------------------------------------------------------------------------------------

    async def _found_here(self, *, record: str, policy: int = 0) -> None:
        try:
            known = msgspec.msgpack.decode(bytes.fromhex(record), type=KeyspaceRecord)
        except (ValueError, msgspec.MsgspecError) as error:
            raise Invalid(f"malformed keyspace record: {error}") from None
        if policy:
            await self._policy.catch_up(policy)
        self._keyspaces.learn({known.name: known.number})
        await self._founding.found(known)
        self._founding.campaign(known)
