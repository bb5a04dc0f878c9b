"""Immutable values that describe one node and one shard, as the placement driver last observed them."""

from dataclasses import dataclass
from enum import StrEnum

from kvstore.base.health import Ailment, Severity, severity_of
from kvstore.base.shards import ReplicaRole, ShardDescriptor


class Health(StrEnum):
    UP = "up"
    DOWN = "down"
    REMOVED = "removed"  # permanently


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """One node. `down_since` is in seconds on the driver's clock, and 0 while the node is up."""

    id: str
    name: str
    zone: str = ""  # unlabelled nodes share one zone
    host: str = ""  # an unlabelled node counts as its own host
    health: Health = Health.UP
    down_since: float = 0.0
    draining: bool = False
    capacity_bytes: int = 0  # of the disk; 0 = not known yet
    reserved_bytes: int = 0  # for another user, beside the capacity
    used_bytes: int = 0
    reusable_bytes: int = 0  # of `used_bytes`; a replica that has left frees pages, but does not shrink the file
    floor_bytes: int = 0  # this and the next: see storage/disk_space
    counted_bytes: int = 0
    ailments: tuple[str, ...] = ()  # from its health record; with any, it transfers its leaders away by itself
    recovering: bool = False  # on probation
    silent: bool = False  # up but not reporting, so its leaders are unknown

    @property
    def disk_bytes(self) -> int:
        """What its share follows."""
        return self.capacity_bytes + self.reserved_bytes

    @property
    def disk_full(self) -> bool:
        return Ailment.DISK_FULL in self.ailments

    @property
    def severity(self) -> Severity:
        return severity_of(self.ailments, recovering=self.recovering)

    @property
    def in_service(self) -> bool:
        """Whether the node may receive replicas or leaders."""
        return self.health == Health.UP and not self.draining


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardView:
    """One shard as reported by its leader. Loads are smoothed operations per second."""

    id: int
    keyspace: int
    version: int
    conf: int
    voters: tuple[str, ...]  # node ids
    learners: tuple[str, ...] = ()
    leader: str | None = None  # node id; None = not known
    joint: bool = False  # a membership change is in progress
    silent: tuple[str, ...] = ()  # nodes whose replicas do not answer the leader, though the nodes may be up
    behind: tuple[str, ...] = ()  # nodes whose replicas need a snapshot
    data_bytes: int = 0
    reads: int = 0
    writes: int = 0
    splittable: bool = True  # False in an etcd keyspace, or if the leader found no legal split key
    start: bytes = b""  # with keyspace prefix; may be empty in simulations
    end: bytes = b""

    @property
    def load(self) -> int:
        return self.reads + self.writes

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.voters + self.learners

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1


def shard_view(descriptor: ShardDescriptor, **observed: object) -> ShardView:
    """Build a ShardView from a descriptor and further field values."""
    return ShardView(
        id=descriptor.id,
        keyspace=descriptor.keyspace,
        version=descriptor.version,
        conf=descriptor.conf,
        start=descriptor.start,
        end=descriptor.end,
        voters=tuple(place.node for place in descriptor.replicas if place.role == ReplicaRole.VOTER),
        learners=tuple(place.node for place in descriptor.replicas if place.role == ReplicaRole.LEARNER),
        **observed,  # type: ignore[arg-type]
    )
