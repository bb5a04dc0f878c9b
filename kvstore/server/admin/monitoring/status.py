"""Describes this node and its replicas.

Invariant: nothing here contacts another node, so the status is available without a quorum.
Called by: admin/node_admin.
"""

from base64 import b64encode

from kvstore import __version__
from kvstore.base import documents
from kvstore.base.shards import ReplicaRole, user_bounds
from kvstore.server.admin.consistency.operations import ConsistencyAdmin
from kvstore.server.admin.monitoring.disk_report import DiskReport
from kvstore.server.admin.monitoring.health import Health, state_of
from kvstore.server.admin.placement import PlacementAdmin
from kvstore.server.config.security import security_status
from kvstore.server.meta.member_status import Gossip
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.multiraft.store_time import time_offsets
from kvstore.server.placement.large_groups import LargeGroup
from kvstore.server.recovery.findings import OpenReports
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.router.router import ShardRouter


class NodeStatus:
    """Builds the node's status and shard list."""

    def __init__(
        self,
        multiraft: MultiRaft,
        environment: Environment,
        router: ShardRouter,
        *,
        gossip: Gossip,
        placement: PlacementAdmin,
        consistency: ConsistencyAdmin,
        health: Health,
        disk: DiskReport,
        cluster: str,
        started_ms: int,
    ) -> None:
        self._multiraft = multiraft
        self._environment = environment
        self._router = router
        self._gossip = gossip
        self._placement = placement
        self._consistency = consistency
        self._cluster = cluster
        self._started_ms = started_ms
        self._recovery_reports = OpenReports(environment.config.data)
        self._health = health
        self._disk = disk

    def status(self) -> documents.Status:
        environment, trust = self._environment, self._environment.trust()
        offsets = time_offsets(self._multiraft.core)
        return {
            "name": environment.config.name,
            "node_id": environment.node,
            "cluster_id": self._cluster,
            "boot_id": environment.boot,
            "host": environment.config.labels.get("host"),
            "version": __version__,
            "cluster_version": environment.cluster_version.text,
            "address": environment.config.advertise_address,
            "uptime_ms": environment.clock.boot_ms() - self._started_ms,
            "read_mode": environment.config.read_mode.value,
            "security": security_status(environment.config),
            "trust": {"secrets": list(trust.secrets), "issuers": list(trust.issuers), "cas": list(trust.cas)},
            "disk_full": environment.disk_full,
            "disk_slow": environment.health.record.is_stalled,
            "disk": self._disk.describe(),
            "health": {**state_of(environment.health.record), **self._health.describe()},
            "isolated": 0 < len(self._multiraft.core.peer_set.current) == len(self._multiraft.core.unheard_peers()),
            "store_time": {"ahead_ms": offsets.ahead_ms, "behind_ms": offsets.behind_ms},
            "memory": environment.memory.describe(),
            "log": documents.checked(environment.log_store.sizes(), documents.FileSizes),
            "state": documents.checked(environment.state_store.sizes(), documents.FileSizes),
            "inconsistent_shards": self._consistency.findings(),
            "incomplete_keyspaces": self._incomplete_keyspaces(),
            "recovery_reports": self._recovery_reports.summaries(),
            "shards": [self._replica_status(replica) for replica in self._multiraft.core.replicas.values()],
        }

    def _incomplete_keyspaces(self) -> list[str]:
        """Those with keys for which this node knows no replica on a live node. No node may report that shard at all."""
        # By id, since a removed node's name may have passed to another node.
        alive = {view.member.node for view in self._gossip.members() if not view.member.is_gone}
        held = {shard.id for shard in self._router.descriptors() if any(one.node in alive for one in shard.replicas)}
        return self._router.unrouted_keyspaces(lambda route: route.id in held)

    def _replica_status(self, replica: Replica) -> documents.ReplicaStatus:
        raw = replica.raw
        leader = self._environment.address_of(replica.leader_node)
        not_following = self._multiraft.lag.not_following(replica)
        status: documents.ReplicaStatus = {
            "id": replica.group,
            "replica_id": replica.replica_id,
            "role": replica.role_name.replace("_", "-"),
            "condition": replica.condition.value,
            "problem": replica.failed,
            "witness": replica.witness,
            "term": raw.term,
            "leader": leader.name if leader else None,
            "commit": raw.commit,
            "applied": replica.state.applied_index if replica.state else 0,
            "last_index": raw.last_index,
            "first_index": replica.log.first_index(),
            "damaged": replica.healing.damaged,
            "revision": replica.state.revision if replica.state else 0,
            "following": replica.replica_id not in not_following,
        }
        if replica.is_leader:
            status["peers"] = self._multiraft.lag.peers(replica, not_following)
        elif replica.removed or self._router.route_of(replica.group) is None:
            status["retired"] = True
        return status

    def shards(self) -> list[documents.Shard]:
        return [
            self._shard(replica)
            for _, replica in sorted(self._multiraft.core.replicas.items())
            if replica.state is not None
        ]

    def _shard(self, replica: Replica) -> documents.Shard:
        assert replica.state is not None
        descriptor = replica.state.descriptor
        start, end = user_bounds(descriptor)
        leader = self._environment.address_of(replica.leader_node)
        progress = replica.raw.status().progress if replica.is_leader else {}
        reads, writes = self._placement.placement_service.load(descriptor.id)
        return {
            "id": descriptor.id,
            "keyspace": self._router.keyspaces.name(descriptor.keyspace),
            "start": escaped_text(start),
            "start_base64": base64_text(start),
            "end": escaped_text(end),
            "end_base64": base64_text(end),
            "epoch": {"version": descriptor.version, "conf": descriptor.conf},
            "leader": leader.name if leader else None,
            "term": replica.raw.term,
            "joint": bool(replica.raw.conf_state.voters_outgoing),
            "replicas": [
                {
                    "node": self._environment.name_of(one.node),
                    "replica_id": one.replica_id,
                    "role": ReplicaRole(one.role).name.lower(),
                    "match": progress[one.replica_id].match if one.replica_id in progress else None,
                }
                for one in descriptor.replicas
            ],
            "revision": replica.state.revision,
            "applied": replica.state.applied_index,
            "approximate_bytes": replica.state.data_bytes,
            "large_group": _group_json(self._placement.large_groups.find(replica)),
            "taken_in_by": merging.target if (merging := replica.state.merging) is not None else None,
            "indivisible": replica.is_indivisible,
            "reads_per_second": reads,
            "writes_per_second": writes,
            "log_bytes": replica.log.bytes_behind(replica.raw.last_index),
        }


def _group_json(group: LargeGroup | None) -> documents.KeyGroup | None:
    if group is None:
        return None
    return {"name": escaped_text(group.name), "name_base64": base64_text(group.name), "bytes": group.data_bytes}


def escaped_text(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")


def base64_text(key: bytes) -> str:
    return b64encode(key).decode()
