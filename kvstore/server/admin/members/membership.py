"""Lists, admits and removes cluster members.

Invariant: a name is bound by compare-and-set in the meta group, so two nodes never hold it at once.
Invariant: all founders' names are bound before any join is processed, so no other node can take one.
Called by: admin/node_admin.
"""

import asyncio
import contextlib
import logging

from kvstore import __version__
from kvstore.base import documents
from kvstore.base.documents.fields import Warned, warned
from kvstore.base.errors import (
    Conflict,
    DuplicateName,
    Invalid,
    KVError,
    NotFound,
)
from kvstore.base.ids import META_SHARD
from kvstore.operations import Batch, Cas, Delete, Get, Put
from kvstore.server.admin.access import NodeAccess, catch_up_meta
from kvstore.server.admin.members.duplicates import Duplicates
from kvstore.server.admin.members.removal import RemovalCheck
from kvstore.server.admin.members.replacement import ReplacementAdmin
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.placement import PlacementAdmin
from kvstore.server.meta.bootstrap import Founders
from kvstore.server.meta.desired_state import draining_key, encode_setting, setting_key
from kvstore.server.meta.member_status import Gossip, census, count_states
from kvstore.server.meta.members import Member, MemberRecord, Records, encode_member, member_key, removed_key
from kvstore.server.meta.settings import DEFAULTS
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.environment import Environment
from kvstore.server.router.router import ShardRouter
from kvstore.server.transport.quiet_log import QuietLog

logger = logging.getLogger(__name__)


class MembershipAdmin:
    """Membership operations and their peer API handlers."""

    def __init__(
        self,
        multiraft: MultiRaft,
        environment: Environment,
        router: ShardRouter,
        peers: PeerClient,
        *,
        node: NodeAccess,
        placement: PlacementAdmin,
        gossip: Gossip,
        duplicates: Duplicates,
        cluster: str,
        founders: Founders,
    ) -> None:
        self._multiraft = multiraft
        self._environment = environment
        self._router = router
        self._peers = peers
        self._node = node
        self._placement = placement
        self._gossip = gossip
        self._cluster = cluster
        self._founders = founders
        self._quiet = QuietLog(logger)
        self._removing = asyncio.Lock()  # two concurrent removals could each rely on the other's node for quorum
        self._fetched: Records | None = None  # last copy fetched from a node with a meta replica
        self.etcd_urls: dict[str, list[str]] = {}  # of this node, for its record
        self.replacement = ReplacementAdmin(
            multiraft,
            router,
            peers,
            node=node,
            placement=placement,
            gossip=gossip,
            duplicates=duplicates,
            cluster=cluster,
            removing=self._removing,
            join=self._join_here,
        )
        self._removal = RemovalCheck(multiraft, router, peers)
        self.handlers = [
            *self.replacement.handlers,
            *self._removal.handlers,
            calls.admit.handled_by(self._admit),
            calls.join.handled_by(self._join_here),
            calls.remove_node.handled_by(self._remove_node_here),
            calls.remove_host.handled_by(self._remove_host_here),
        ]

    # -- on any node -------------------------------------------------------------------------------------------------

    async def members(self, *, seconds: float | None = None) -> list[documents.Member]:
        rows, health = await self._current_rows(seconds), self._environment.health
        ailments = {node: list(one.ailments) for node, one in health.peers.items()}
        ailments[self._environment.node] = list(health.record.ailments)
        return [row | {"ailments": ailments.get(row["node_id"])} for row in rows]

    async def _current_rows(self, seconds: float | None = None) -> list[documents.Member]:
        return self._member_rows(await self.records(seconds))

    async def records(self, seconds: float | None) -> Records | None:
        """A node without the records fetches them, and falls back to its last copy, however old."""
        records = self._node.local_records()
        if records is None:
            try:
                records = await asyncio.wait_for(self._fetch_records(), seconds)
            except TimeoutError:
                records = self._fetched
        return records or self._node.local_records(stale=True)

    def member_counts(self) -> dict[str, float]:
        """Count members by state for metrics, using only local information."""
        return count_states(self._member_rows(self._node.local_records() or self._fetched))

    def node_id(self, node: str) -> str:
        """Resolve a member's name or id. Also accepts the id of a former member that a shard still lists."""
        rows = [row for row in self._member_rows(self._node.local_records()) if node in (row["name"], row["node_id"])]
        if rows:  # without the records, a removed node of the same name may match too
            return min(rows, key=lambda row: row["state"] in ("dead", "left"))["node_id"]
        for node_id, place in self._environment.addresses.items():  # founders that gossip has not seen yet
            if node == place.name:
                return node_id
        for replica in self._multiraft.core.replicas.values():
            if replica.state is not None and replica.state.descriptor.replica_on(node) is not None:
                return node
        raise self._router.keyspaces.absent(f"there is no member {node}")

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> documents.Joined:
        admitted = await self._admit(name=name, node_id=node_id, address=address, labels=labels)
        return {"cluster": admitted.cluster, "name": admitted.name}

    async def _admit(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> calls.Admitted:
        environment = self._environment
        urls = self.etcd_urls if node_id == environment.node else None
        call = calls.join(name=name, node_id=node_id, address=address, labels=labels, etcd_urls=urls or None)
        return await self._node.at_leader(META_SHARD, call)

    async def remove_node(
        self, name: str, node_id: str | None = None, *, force: bool = False
    ) -> documents.MemberRemoved:
        """Remove a member permanently. `node_id` guards against the name having passed to another node."""
        rows = await self._current_rows()
        leaving = [row["name"] for row in rows if row["name"] == name and node_id in (None, row["node_id"])]
        await self._removal.require_other_copies(leaving, rows)
        call = calls.remove_node(name=name, node_id=node_id, force=force)
        return await self._node.at_leader(META_SHARD, call)

    async def remove_host(self, name: str, node_id: str | None = None, *, force: bool = False) -> documents.HostRemoved:
        """Remove all members of a host permanently. `node_id`, of any of them, guards against a replaced host."""
        rows = await self._current_rows()
        leaving = [row["name"] for row in rows if (row["labels"].get("host") or row["name"]) == name]
        await self._removal.require_other_copies(leaving, rows)
        call = calls.remove_host(name=name, node_id=node_id, force=force)
        return await self._node.at_leader(META_SHARD, call)

    def _member_rows(self, records: Records | None) -> list[documents.Member]:
        return census(records, self._gossip.members(), self._gossip.now())

    async def _fetch_records(self) -> Records | None:
        address = self._node.leader_address(META_SHARD)
        if address is not None:
            with contextlib.suppress(KVError):
                self._fetched = await self._peers.records(address)
        return self._fetched

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _join_here(
        self,
        *,
        name: str,
        node_id: str,
        address: str,
        labels: dict[str, str],
        etcd_urls: dict[str, list[str]] | None = None,
    ) -> calls.Admitted:
        await self.bind_founders()
        records = await self._current_records()
        if node_id in records.removed:
            raise self._refused_join(
                f"{node_id} at {address}",
                f"node {name} ({node_id[:8]}) was removed from the cluster permanently: start it with an empty "
                "--data directory to join as a new node",
            )
        known = records.named(name)
        if known is not None and known.record.node != node_id:
            if not self._placement.may_give_up(known.record.node):
                raise self._refused_join(
                    f"{node_id} at {address}",
                    f"the name {name} belongs to another node, at {known.record.address}; mount its data directory, "
                    f"choose another --name or, if that node is permanently gone, run `kvctl node remove {name}` or "
                    "wait until it has been down for --dead-after. Waiting does not help if a shard needs that node's "
                    "disk; the removal then names the keyspace",
                )
            logger.warning("node %s takes over the name %s from lost node %s", node_id, name, known.record.node)
            await self._remove_node_here(name=name, node_id=known.record.node)
            known = None
        reported = known.record.version if known is not None else ""  # set from its reports: meta/cluster_version
        version = __version__ if node_id == self._environment.node else reported
        record = MemberRecord(name, node_id, address, labels, version, etcd_urls or {})
        if known is None or known.record != record:
            revision = known.revision if known else 0
            await self._node.write_meta(Cas(0, member_key(name), encode_member(record), revision))
        return calls.Admitted(self._cluster, name)

    def _refused_join(self, who: str, text: str) -> DuplicateName:
        """Log the refusal here too: the cluster's administrator may not see the joining node's log."""
        now = self._environment.clock.boot_ms() / 1_000
        self._quiet.warn(f"join {who}", f"node {who} is refused: DUPLICATE_NAME: {text}", now=now)
        return DuplicateName(text)

    async def bind_founders(self) -> None:
        """Write the member record of every founder that has none.

        Otherwise a founder that lost its disk before registering could rejoin under its name with a new id, leaving the
        old id's replicas with no name to remove them by. Until the first join, only a founder can be the meta leader.
        """
        records = self._node.led_records()
        names = {member.record.name for member in records.members}
        missing = [
            MemberRecord(name=name, node=node, address=address)
            for name, node, address in self._founders
            if name not in names and node not in records.removed
        ]
        if missing:
            writes = [Cas(0, member_key(one.name), encode_member(one), 0) for one in missing]
            await self._node.write_meta(Batch(0, [*writes, *([] if names else self._first_settings())]))

    def _first_settings(self) -> list[Cas]:
        """Return the writes for initial settings that this node's flags change from the default."""
        value, state = float(self._environment.config.dead_after_seconds), self._node.led(META_SHARD).state
        key = setting_key("dead_after_seconds")
        assert state is not None
        if value == DEFAULTS.dead_after_seconds or state.get(key) is not None:
            return []
        return [Cas(0, key, encode_setting(value), 0)]

    async def _remove_node_here(
        self, *, name: str, node_id: str | None = None, force: bool = False
    ) -> documents.MemberRemoved:
        """Idempotent: a retry returns the same result, without the warnings."""
        await self.bind_founders()
        async with self._removing:
            records = await self._current_records()
            known = records.named(name)
            if known is None or (node_id is not None and known.record.node != node_id):
                gone = [node for node, last in records.removed.items() if last == name and node_id in (None, node)]
                if known is not None and not gone:
                    raise Conflict(f"{name} is node {known.record.node} now, not {node_id}")
                if not gone:
                    raise NotFound(f"there is no member {name}")
                return {"removed": name, "node_id": gone[-1]}
            effects = await self._remove(records, [known], force=force)
            return {"removed": name, "node_id": known.record.node, **effects}

    async def _remove_host_here(
        self, *, name: str, node_id: str | None = None, force: bool = False
    ) -> documents.HostRemoved:
        """With `node_id`, a retry succeeds and removes nothing."""
        await self.bind_founders()
        async with self._removing:
            records = await self._current_records()
            if node_id in records.removed:
                return {"removed": name, "nodes": []}
            members = records.on_host(name)
            if not members:
                raise NotFound(f"there is no host {name!r}")
            if node_id is not None and all(one.record.node != node_id for one in members):
                raise Conflict(f"node {node_id} is not on host {name!r}")
            effects = await self._remove(records, members, host=name, force=force)
            return {"removed": name, "nodes": [one.record.name for one in members], **effects}

    async def _remove(self, records: Records, members: list[Member], host: str = "", *, force: bool) -> Warned:
        """Remove all of these members, or none."""
        if len(members) == len(records.members):
            raise Invalid(f"the last {'host' if host else 'member'} cannot be removed")
        removed = set(records.removed)
        writes: list[Put | Delete | Cas | Get] = []
        for member in members:
            name, node = member.record.name, member.record.node
            if self._gossip.alive(node):
                self._placement.check_removal(member.record, removed, host)
            elif not force:
                self._removal.require_majorities(member.record, removed | {one.record.node for one in members})
            removed.add(node)
            writes.append(Cas(0, member_key(name), None, member.revision))
            writes += [Delete(0, draining_key(name)), Put(0, removed_key(node), name.encode())]
        effects = self._placement.removal_effects([one.record.node for one in members])
        await self._node.write_meta(Batch(0, writes))
        for member in members:
            self._gossip.declare_left(member.record.node)
        return warned(effects)

    async def _current_records(self) -> Records:
        """Read the records linearizably. A newly elected or deposed leader may have stale records, and a node that
        is refused because of them would exit."""
        await catch_up_meta(self._router, self._node.led(META_SHARD))
        return self._node.led_records()
