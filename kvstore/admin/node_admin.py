"""The entry point for administration: wires up the operation modules and routes requests to shard leaders.

An operation that needs a leader runs locally if this node leads the shard, and is otherwise sent to the leader's node,
where `perform` runs it.

Invariant: the receiver does not forward the operation again (except "admit", once); the sender follows leader changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict
from typing import Any

from kvstore import __version__
from kvstore.admin import meta_group
from kvstore.admin.consistency.operations import ConsistencyAdmin
from kvstore.admin.defrag import DefragAdmin
from kvstore.admin.keyspaces import KeyspaceAdmin
from kvstore.admin.merges import MergeAdmin
from kvstore.admin.meta_group import META_TIMEOUT_MS
from kvstore.admin.observation import Observation
from kvstore.admin.peer_api import PeerClient, encode_records
from kvstore.admin.placement import PlacementAdmin
from kvstore.admin.splits import SplitAdmin
from kvstore.base import operations as ops
from kvstore.base.errors import (
    Conflict,
    DamagedRecord,
    DuplicateName,
    Invalid,
    KVError,
    NotFound,
    NotLeader,
    Timeout,
    Unavailable,
)
from kvstore.base.ids import META_SHARD
from kvstore.base.operations import Batch, Cas, Delete, Mutation, Put, Result
from kvstore.base.shards import ReplicaRole, Route, user_bounds
from kvstore.host.backup import ShardBackups
from kvstore.host.driver import HostDriver
from kvstore.meta.bootstrap import Founders
from kvstore.meta.desired_state import draining_key, encode_setting, setting_key
from kvstore.meta.member_status import Gossip, MemberStatus, census, count_states
from kvstore.meta.members import MemberRecord, Records, encode_member, member_key, read_records, removed_key
from kvstore.meta.settings import DEFAULTS
from kvstore.placement.coordinator import Coordinator
from kvstore.placement.execution.replica_change import ReplicaChange
from kvstore.placement.large_groups import LargeGroup
from kvstore.replica.environment import Environment
from kvstore.replica.replica import Replica
from kvstore.router.router import ShardRouter
from kvstore.transport.quiet_log import QuietLog
from raft import RaftError

logger = logging.getLogger(__name__)

CHANGE_SECONDS_MAX = 60.0
META_SECONDS_MAX = META_TIMEOUT_MS / 1_000 + 1.0  # includes the final attempt
NEWS_SECONDS_MAX = 1.0  # time allowed for a change made on another node to propagate
READY_TIMEOUT_MS = 1_000
REMOVAL_ATTEMPTS_MAX = 5


class NodeAdmin:
    """Implements `service.protocol.Admin`."""

    def __init__(
        self,
        host: HostDriver,
        environment: Environment,
        router: ShardRouter,
        peers: PeerClient,
        *,
        cluster: str,
        founders: Founders,
        gossip: Gossip,
        started_ms: int,
    ) -> None:
        self._host = host
        self._environment = environment
        self._router = router
        self._peers = peers
        self._cluster = cluster
        self._founders = founders
        self._gossip = gossip
        self._started_ms = started_ms
        self._quiet = QuietLog(logger)
        self.coordinator: Coordinator | None = None
        self.placement = PlacementAdmin(host, self)
        self.known_keyspaces = router.keyspaces
        self.keyspaces = KeyspaceAdmin(
            host, self, router.keyspaces, peers, placement_service=lambda: self.placement.placement_service
        )
        router.find_keyspace = self.keyspaces.find
        self.backups = ShardBackups(host)
        self.defrag = DefragAdmin(environment.config.name, peers, self.members)
        self._splits = SplitAdmin(host, self)
        self.merges = MergeAdmin(host, self)
        self.consistency = ConsistencyAdmin(host, peers, self.at_leader)
        self.observation = Observation(
            host,
            environment,
            router,
            peers,
            gossip=gossip,
            node=self,
            placement_service=lambda: self.placement.placement_service,
            started_ms=started_ms,
        )
        self._removing = asyncio.Lock()  # two concurrent removals could each rely on the other's node for quorum
        self._told: Records | None = None  # last copy fetched from a node with a meta replica
        self._operations: Mapping[str, Callable[..., Awaitable[dict[str, Any]]]] = {
            "admit": self.join,  # sent by a joining node to any member
            "join": self._join_here,
            "remove_node": self._remove_node_here,
            "add_replica": self._add_replica_here,
            "remove_replica": self._remove_replica_here,
            "transfer": self._transfer_here,
            **self.placement.operations,
            **self.defrag.operations,
            **self._splits.operations,
            **self.merges.operations,
            **self.consistency.operations,
            **self.keyspaces.operations,
            **self.observation.operations,
        }

    # -- what there is ---------------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        environment = self._environment
        return {
            "name": environment.config.name,
            "node_id": environment.node,
            "cluster_id": self._cluster,
            "boot_id": environment.boot,
            "version": __version__,
            "cluster_version": environment.cluster_version.text,
            "address": environment.config.advertise_address,
            "uptime_ms": environment.clock.boot_ms() - self._started_ms,
            "read_mode": environment.config.read_mode.value,
            "disk_full": environment.disk_full,
            "disk_slow": environment.disk_slow,
            "log": dict(environment.log_store.sizes()),
            "state": dict(environment.state_store.sizes()),
            "inconsistent_shards": self.consistency.findings(),
            "shards": [self._replica_status(replica) for replica in self._host.core.replicas.values()],
        }

    def _replica_status(self, replica: Replica) -> dict[str, Any]:
        raw = replica.raw
        leader = self._environment.address_of(replica.leader_node)
        return {
            "id": replica.group,
            "replica_id": replica.replica_id,
            "role": replica.role_name.replace("_", "-"),
            "problem": replica.failed,
            "term": raw.term,
            "leader": leader.name if leader else None,
            "commit": raw.commit,
            "applied": replica.state.applied_index if replica.state else 0,
            "last_index": raw.last_index,
            "first_index": replica.log.first_index(),
            "damaged": replica.healing.damaged,
            "revision": replica.state.revision if replica.state else 0,
        }

    async def members(self) -> list[dict[str, Any]]:
        """List the members. A node without the records fetches them, and falls back to its last copy."""
        records = self._records()
        if records is None:
            records = await self._ask_records()
        return [asdict(row) for row in self._census(records)]

    def member_counts(self) -> dict[str, float]:
        """Count members by state for metrics, using only local information."""
        return count_states(self._census(self._records() or self._told))

    def _census(self, records: Records | None) -> list[MemberStatus]:
        return census(records, self._gossip.members(), self._gossip.now())

    def _records(self) -> Records | None:
        return self.coordinator.records() if self.coordinator is not None else None

    async def _ask_records(self) -> Records | None:
        address = self._leader_of(META_SHARD)
        if address is not None:
            with contextlib.suppress(KVError):
                self._told = await self._peers.records(address)
        return self._told

    def shards(self) -> list[dict[str, Any]]:
        return [
            self._shard(replica) for _, replica in sorted(self._host.core.replicas.items()) if replica.state is not None
        ]

    def _shard(self, replica: Replica) -> dict[str, Any]:
        assert replica.state is not None
        descriptor = replica.state.descriptor
        start, end = user_bounds(descriptor)
        leader = self._environment.address_of(replica.leader_node)
        progress = replica.raw.status().progress if replica.is_leader else {}
        reads, writes = self.placement.placement_service.load(descriptor.id)
        return {
            "id": descriptor.id,
            "keyspace": self.known_keyspaces.name(descriptor.keyspace),
            **_key_json("start", start),
            **_key_json("end", end),
            "epoch": {"version": descriptor.version, "conf": descriptor.conf},
            "leader": leader.name if leader else None,
            "term": replica.raw.term,
            "joint": bool(replica.raw.conf_state.voters_outgoing),  # a membership change is in progress
            "replicas": [
                {
                    "node": place.name if (place := self._environment.address_of(one.node)) else one.node,
                    "replica_id": one.replica_id,
                    "role": ReplicaRole(one.role).name.lower(),
                    "match": progress[one.replica_id].match if one.replica_id in progress else None,
                }
                for one in descriptor.replicas
            ],
            "revision": replica.state.revision,
            "applied": replica.state.applied_index,
            "approximate_bytes": replica.state.data_bytes,
            "large_group": _group_json(self.placement.large_groups.find(replica)),
            "taken_in_by": merging.target if (merging := replica.state.merging) is not None else None,
            "indivisible": replica.splits.is_indivisible,  # no split key exists: one key, or one key group
            "reads_per_second": reads,
            "writes_per_second": writes,
            "log_bytes": replica.log.bytes_behind(replica.raw.last_index),
        }

    async def defragment(self, name: str) -> dict[str, Any]:
        return await self.defrag.defragment(name)

    async def operators(self) -> list[dict[str, Any]]:
        return await self.placement.operators()

    async def ready(self) -> dict[str, Any]:
        """Check that the disk has room, every known shard has a leader and a linearizable read succeeds."""
        if self._environment.disk_full:
            raise Unavailable("the disk is nearly full: this node rejects writes")
        routes = self._router.routes()[2]
        if not routes:
            raise Unavailable("this node does not know any shard yet")
        for route in routes:
            if route.leader is None:
                raise Unavailable(f"shard {route.id} has no leader known to this node")
        await self._router.query("default", [ops.Get(0, routes[0].start or b"\0")], timeout_ms=READY_TIMEOUT_MS)
        return {"ready": True, "shards": len(routes)}

    # -- membership, wherever the leader is ------------------------------------------------------------------------

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> dict[str, Any]:
        arguments = {"name": name, "node_id": node_id, "address": address, "labels": labels}
        return await self.at_leader(META_SHARD, "join", arguments, seconds=META_SECONDS_MAX)

    async def remove_node(self, name: str, node_id: str | None = None) -> dict[str, Any]:
        """Remove a member permanently. `node_id` guards against the name having passed to another node."""
        # An older leader refuses arguments that it does not know.
        arguments = {"name": name} if node_id is None else {"name": name, "node_id": node_id}
        return await self.at_leader(META_SHARD, "remove_node", arguments, seconds=META_SECONDS_MAX)

    async def add_replica(self, shard: int, node: str) -> dict[str, Any]:
        return await self.at_leader(shard, "add_replica", {"shard": shard, "node": node})

    async def remove_replica(self, shard: int, node: str) -> dict[str, Any]:
        """Remove a replica, first building a replacement if a node can take one, so that the replica count never drops.

        A removal without replacement is conditional on the membership epoch, and is planned again if that changes.
        Otherwise two concurrent removals could leave too few replicas.
        """
        attempts = 0
        while True:
            replaced, conf = await self.placement.take_off(shard, node)
            try:
                return await self.at_leader(shard, "remove_replica", {"shard": shard, "node": node, "conf": conf})
            except NotFound:
                if replaced:
                    return {"shard": shard, "removed": node}
                raise
            except Conflict:
                attempts += 1
                if conf is None or attempts == REMOVAL_ATTEMPTS_MAX:
                    raise
            await asyncio.sleep(NEWS_SECONDS_MAX)

    async def transfer(self, shard: int, node: str) -> dict[str, Any]:
        return await self.at_leader(shard, "transfer", {"shard": shard, "node": node}, seconds=META_SECONDS_MAX)

    async def split(
        self, shard: int, key: bytes | None, version: int | None = None, *, by_load: bool = False
    ) -> dict[str, Any]:
        """Split at `key`, or at the midpoint of the shard's data or load.

        The split is conditional on the shard `version`. Without a key, that defaults to the version known here, so a
        retried request splits only once.
        """
        route = await self._route_of(shard)
        if key is None and version is None:
            version = route.version
        done = await self._splits.split(shard, key, version, by_load=by_load)
        at = bytes.fromhex(done["key"])
        return {"shard": shard, "child": done["child"], **_key_json("at", at)}

    async def merge(self, shard: int, absorb: int | None = None, *, apart: bool = True) -> dict[str, Any]:
        """Merge the right neighbour into `shard`. Raises KVError.

        `absorb`: the expected id of the neighbour. `apart`: first move its replicas if they are on different nodes.
        """
        target = await self._route_of(shard)
        if target.end or absorb is not None:
            # A split or merge just made through another node may not have reached this one yet.
            await self._router.known(lambda: self._neighbour_of(shard, absorb), NEWS_SECONDS_MAX)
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
            await self.placement.merge_apart(source.id, target.id)
            return {"shard": target.id, "absorbed": source.id}
        return await self.merges.merge(target, source)

    async def check_consistency(self, shard: int) -> dict[str, Any]:
        if shard != META_SHARD:
            await self._route_of(shard)
        return await self.consistency.check(shard)

    def _neighbour_of(self, shard: int, expected: int | None = None) -> Route | None:
        """Return the shard's right neighbour, or None if it is unknown or is not `expected`."""
        target = self._router.route_of(shard)
        if target is None or not target.end:
            return None
        found = self._environment.find_routes(target.keyspace, [target.end])
        return next((one for one in found if one.start == target.end and expected in (None, one.id)), None)

    async def _route_of(self, shard: int) -> Route:
        """Return the route, waiting briefly in case the shard was just created. Raises NotFound."""
        route = await self._router.known(lambda: self._router.route_of(shard), NEWS_SECONDS_MAX)
        if route is None:
            raise NotFound(f"this node knows no shard {shard}")
        return route

    async def at_leader(
        self, shard: int, operation: str, arguments: dict[str, Any], *, seconds: float = CHANGE_SECONDS_MAX
    ) -> dict[str, Any]:
        """Run the operation on the shard's leader, following leader changes for a bounded time."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        why = ""
        while (left := began + seconds - loop.time()) > 0:
            try:
                if self._host.leads(shard):
                    return await self.perform(operation, arguments)
                leader = self._leader_of(shard)
                if leader is None:
                    raise Unavailable(f"no leader of shard {shard} is known")
                return await self._peers.admin(leader, operation, arguments, seconds=left)
            except (NotLeader, Unavailable) as error:
                why = error.message
                if loop.time() > began + META_TIMEOUT_MS / 1_000:
                    break
            await asyncio.sleep(self._environment.rng.uniform(0.05, 0.15))
        raise Unavailable(why)

    async def perform(self, operation: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Run the operation on this node, or raise NotLeader. Requests from peers enter here."""
        if operation == "records":
            records = self._records()
            if records is None:
                raise NotLeader("this node does not have the members' records")
            return {"records": encode_records(records)}
        action = self._operations.get(operation)
        if action is None:
            raise Invalid(f"there is no operation {operation!r}")
        try:
            return await action(**arguments)
        except TypeError as error:
            raise Invalid(f"wrong arguments for {operation}: {error}") from None
        except TimeoutError:
            raise Timeout(f"{operation} timed out; it may still complete") from None
        except DamagedRecord as error:
            self._host.on_damage(error)
            raise Unavailable("this node's copy of the required data is corrupt; try another node") from None

    def _leader_of(self, shard: int) -> str | None:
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

    # -- at the leader ---------------------------------------------------------------------------------------------

    async def _join_here(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> dict[str, Any]:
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
            if not self.placement.may_give_up(known.record.node):
                raise self._refused_join(
                    f"{node_id} at {address}",
                    f"the name {name} belongs to another node, at {known.record.address}; choose another --name "
                    f"or, if that node is permanently gone, run `kvctl node remove {name}` or wait until it has "
                    "been down for --dead-after",
                )
            logger.warning("node %s takes over the name %s from lost node %s", node_id, name, known.record.node)
            await self._remove_node_here(name=name, node_id=known.record.node)
            known = None
        told = known.record.version if known is not None else ""  # set from its reports: meta/cluster_version
        version = __version__ if node_id == self._environment.node else told
        record = MemberRecord(name=name, node=node_id, address=address, labels=labels, version=version)
        if known is None or known.record != record:
            revision = known.revision if known else 0
            await self.write_meta(Cas(0, member_key(name), encode_member(record), revision))
        return {"cluster": self._cluster, "name": name}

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
        records = self.led_records()
        names = {member.record.name for member in records.members}
        missing = [
            MemberRecord(name=name, node=node, address=address)
            for name, node, address in self._founders
            if name not in names and node not in records.removed
        ]
        if missing:
            writes = [Cas(0, member_key(one.name), encode_member(one), 0) for one in missing]
            await self.write_meta(Batch(0, [*writes, *([] if names else self._first_settings())]))

    def _first_settings(self) -> list[Cas]:
        """Return the writes for initial settings that this node's flags change from the default."""
        value, state = float(self._environment.config.dead_after_seconds), self.led(META_SHARD).state
        key = setting_key("dead_after_seconds")
        assert state is not None
        if value == DEFAULTS.dead_after_seconds or state.get(key) is not None:
            return []
        return [Cas(0, key, encode_setting(value), 0)]

    async def _remove_node_here(self, *, name: str, node_id: str | None = None) -> dict[str, Any]:
        """Idempotent: a retry returns the same result."""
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
            if len(records.members) == 1:
                raise Invalid("the last member cannot be removed")
            node = known.record.node
            if self._gossip.alive(node):
                self.placement.check_removal(known.record, records.removed)
            unbind = Cas(0, member_key(name), None, known.revision)
            forget = Delete(0, draining_key(name))
            await self.write_meta(Batch(0, [unbind, forget, Put(0, removed_key(node), name.encode())]))
            self._gossip.declare_left(node)
            return {"removed": name, "node_id": node}

    async def _add_replica_here(self, *, shard: int, node: str, conf: int | None = None) -> dict[str, Any]:
        node_id = self.node_id(node)
        await ReplicaChange(self._host, shard, timeout_seconds=CHANGE_SECONDS_MAX, conf=conf).add(node_id)
        return {"shard": shard, "added": node}

    async def _remove_replica_here(self, *, shard: int, node: str, conf: int | None = None) -> dict[str, Any]:
        change = ReplicaChange(self._host, shard, timeout_seconds=CHANGE_SECONDS_MAX, conf=conf)
        await change.remove(self.node_id(node))
        return {"shard": shard, "removed": node}

    async def _transfer_here(self, *, shard: int, node: str) -> dict[str, Any]:
        replica = self.led(shard)
        assert replica.state is not None
        place = replica.state.descriptor.replica_on(self.node_id(node))
        if place is None or place.role != ReplicaRole.VOTER:
            raise NotFound(f"shard {shard} has no voter on {node}")
        if place.replica_id == replica.replica_id:
            return {"shard": shard, "leader": node}
        progress = replica.raw.status().progress.get(place.replica_id)
        if progress is None or not progress.is_active:
            # The attempt would block the shard's writes for an election timeout.
            raise Unavailable(f"{node} has not answered the leader of shard {shard} recently; check that it is up")
        try:
            replica.raw.transfer_leader(place.replica_id)
        except RaftError as error:
            raise Unavailable(str(error)) from None
        self._host.mark(replica)
        target = place.replica_id

        def decided() -> bool:
            return replica.raw.leader_id == target or (replica.is_leader and not replica.raw.status().transfer_target)

        async with asyncio.timeout(META_TIMEOUT_MS / 1_000):
            await self._host.until(decided)
        if replica.raw.leader_id != target:
            raise Unavailable(f"{node} did not become the leader; check that it is up and not far behind")
        return {"shard": shard, "leader": node}

    def led(self, shard: int) -> Replica:
        return self._host.led(shard)

    async def _current_records(self) -> Records:
        """Read the records linearizably. A newly elected or deposed leader may have stale records, and a node that
        is refused because of them would exit."""
        await meta_group.catch_up(self._router, self.led(META_SHARD))
        return self.led_records()

    def led_records(self) -> Records:
        """Read the member records from the local state. Raises NotLeader unless this node is the meta leader."""
        state = self.led(META_SHARD).state
        assert state is not None
        return read_records(state)

    def node_id(self, node: str) -> str:
        """Resolve a member's name or id. Also accepts the id of a former member that a shard still lists."""
        rows = [row for row in self._census(self._records()) if node in (row.name, row.node_id)]
        if rows:  # without the records, a removed node of the same name may match too
            return min(rows, key=lambda row: row.state in ("dead", "left")).node_id
        for node_id, place in self._environment.addresses.items():  # founders that gossip has not seen yet
            if node == place.name:
                return node_id
        for replica in self._host.core.replicas.values():
            if replica.state is not None and replica.state.descriptor.replica_on(node) is not None:
                return node
        raise NotFound(f"there is no member {node}")

    async def write_meta(self, operation: Mutation) -> Result:
        """Commit one mutation of the cluster records; this node must be the meta leader. Raises KVError."""
        return await meta_group.write(self._router, self.led(META_SHARD), operation)


def _group_json(group: LargeGroup | None) -> dict[str, Any] | None:
    return None if group is None else {**_key_json("name", group.name), "bytes": group.data_bytes}


def _key_json(name: str, key: bytes) -> dict[str, str]:
    """Encode a key twice: as readable text with invalid UTF-8 escaped, and exactly as base64."""
    return {name: key.decode("utf-8", "backslashreplace"), f"{name}_base64": b64encode(key).decode()}
