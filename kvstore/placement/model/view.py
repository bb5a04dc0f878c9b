"""The cluster as the placement driver sees it: values for nodes and shards, and indexes over them.

Nodes and shards are immutable values; `put_node` and `put_shard` exchange one and correct the indexes by it, so that a
round costs what has changed and not shards times nodes. Everything that is counted is counted *as if the running
operators were done* (`begin`, `end`): a scheduler never sees a gap that is being filled already.

Invariant: for each node, `replicas`, `leaders`, `data_bytes` and `load` say what the placements of all shards say.
Invariant: a shard has at most one running plan, and is not touched by another until that has ended.
Invariant: a shard that another one is to take in is in a plan, and that other one in `taking_in`: balance leaves both.
Invariant: `unwell` holds exactly the shards that are not as they are wanted, leaving aside balance; `crowded` those
           that could be spread better over zones or hosts if every node had room; `oversize` those to be split; `small`
           those that are worth a look for a merge.
Called by: driver (writes), schedulers and filters (read only).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum

from kvstore.base.ids import META_SHARD
from kvstore.base.shards import ReplicaRole, ShardDescriptor
from kvstore.meta.settings import DEFAULTS, Thresholds, meta_voters
from kvstore.placement.model.operators import Kind, Placement, Plan
from kvstore.placement.model.ranges import Ranges
from kvstore.placement.model.shares import Crowding, least_crowding, node_shares, pairs

SCATTER_SECONDS = 60.0  # a scatter for which nothing could be done for so long is over
KEPT_SECONDS = 300.0  # so long balance moves other shards than those that were scattered
AVOIDED_SECONDS = 600.0  # so long no replica of a shard is put on a node where one could not be brought
UNEVEN_SECONDS = 600.0  # so long a shard whose load no cut would divide is not split for it: loads change their keys


URGENT = (Kind.REPAIR, Kind.DRAIN)


class Health(StrEnum):
    UP = "up"
    DOWN = "down"
    REMOVED = "removed"  # for good


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """One node. `down_since`: seconds on the driver's clock, 0 = it is up."""

    id: str
    name: str
    zone: str = ""  # nodes without the label are in one zone
    host: str = ""  # a node without the label is a host of its own
    health: Health = Health.UP
    down_since: float = 0.0
    draining: bool = False
    capacity_bytes: int = 0  # of the disk; 0 = not known yet
    used_bytes: int = 0
    disk_full: bool = False  # it refuses writes and hands leaderships over by itself
    disk_slow: bool = False  # it hands leaderships over by itself
    silent: bool = False  # it is up and does not report: nobody knows what it leads

    @property
    def in_service(self) -> bool:
        """Whether it may receive anything."""
        return self.health == Health.UP and not self.draining


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardView:
    """One shard as its replicas report it. Loads are operations a second, smoothed."""

    id: int
    keyspace: int
    version: int
    conf: int
    voters: tuple[str, ...]  # node ids
    learners: tuple[str, ...] = ()
    leader: str | None = None  # node id; None = not known
    joint: bool = False  # a membership change is under way
    silent: tuple[str, ...] = ()  # nodes whose replicas do not answer the leader, though the nodes may be up
    behind: tuple[str, ...] = ()  # nodes to whose replicas it sends all of the data
    data_bytes: int = 0
    reads: int = 0
    writes: int = 0
    splittable: bool = True  # False: its leader has found no legal key to split it at
    start: bytes = b""  # full keys; on paper there may be none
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
    """From a descriptor and what else was observed (fields of ShardView)."""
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


class View:
    """See the module. The attributes are to be read; only the methods change them."""

    def __init__(self, thresholds: Thresholds = DEFAULTS, factors: dict[int, int] | None = None) -> None:
        """`factors`: replication factors of keyspaces (by number) where they differ from the thresholds'."""
        self.thresholds = thresholds
        self.factors = dict(factors or {})
        self.now = 0.0  # seconds, the driver's clock
        self.nodes: dict[str, NodeView] = {}
        self.shards: dict[int, ShardView] = {}
        self.running: dict[int, Plan] = {}  # by shard
        self.replicas: dict[str, dict[int, None]] = {}  # node -> shards, ordered for the sake of determinism
        self.leaders: dict[str, dict[int, None]] = {}
        self.data_bytes: Counter[str] = Counter()
        self.load: Counter[str] = Counter()
        self.receiving: Counter[str] = Counter()  # replicas on their way to a node
        self.sending: Counter[str] = Counter()
        self.transfers = 0  # running plans that only transfer a leadership
        self.unwell: dict[int, None] = {}
        self.crowded: dict[int, None] = {}
        self.oversize: dict[int, None] = {}
        self.small: dict[int, None] = {}
        self.stopped: dict[str, frozenset[int]] = {}  # node -> shards whose replica was stopped there, alone
        self.ranges = Ranges(self.shards)
        self.taking_in: dict[int, int] = {}  # shard -> its right neighbour, whose plan is to be taken in by it
        self._reshaped: dict[int, float] = {}  # shard -> since when it has been seen with its version
        self.sizes: Counter[int] = Counter()  # number of voters wanted -> shards
        self._placed: dict[int, Placement] = {}  # what is counted of each shard
        self._wanted: dict[int, int] = {}
        self._rest: dict[int, float] = {}  # shard -> until when balance leaves it alone
        self._stuck: dict[int, float] = {}  # shard -> until when repair and drain do, too: their last try failed
        self._silent: dict[int, dict[str, float]] = {}  # shard -> node with a silent replica -> since when
        self._avoided: dict[tuple[int, str], float] = {}  # (shard, node) -> until when no replica is to be put there
        self._uneven: dict[int, float] = {}  # shard -> until when it is not split for its load
        self._learning: dict[int, float] = {}  # shard -> since when it has been seen with a learner
        self.scattering: dict[tuple[int, ...], float] = {}  # groups of shards -> when something was last done for it
        self._kept: dict[int, float] = {}  # shard -> until when balance leaves it where it is
        self._least: dict[int, Crowding] = {}  # by number of replicas, from the nodes
        self._shares: dict[str, float] | None = None  # until nodes or the number of shards change, or
        self._shares_until = 0.0  # a node that is down is taken for lost
        self._homes = 0  # nodes that may keep a replica
        self._meta_wanted = 1

    # -- what is asked ---------------------------------------------------------------------------------------------

    def name(self, node: str) -> str:
        known = self.nodes.get(node)
        return known.name if known else node[:8]

    def is_up(self, node: str) -> bool:
        known = self.nodes.get(node)
        return known is not None and known.health == Health.UP

    def in_service(self, node: str) -> bool:
        known = self.nodes.get(node)
        return known is not None and known.in_service

    def may_lead(self, node: str) -> bool:
        """Whether a leadership may be given to it."""
        known = self.nodes.get(node)
        return known is not None and known.in_service and not (known.disk_full or known.disk_slow or known.silent)

    def is_draining(self, node: str) -> bool:
        known = self.nodes.get(node)
        return known is not None and known.draining

    def is_removed(self, node: str) -> bool:
        known = self.nodes.get(node)
        return known is not None and known.health == Health.REMOVED

    def is_lost(self, node: str) -> bool:
        """Removed for good, or down for longer than dead-after. A node that nobody knows is not lost: its record may
        be under way."""
        known = self.nodes.get(node)
        if known is None or known.health == Health.UP:
            return False
        return known.health == Health.REMOVED or self.now - known.down_since >= self.thresholds.dead_after_seconds

    def serves(self, shard: ShardView, node: str) -> bool:
        """Whether the replica there counts for a majority now."""
        return self.is_up(node) and node not in shard.silent and node not in shard.behind

    def silent_seconds(self, shard: int, node: str) -> float:
        """How long the replica there has been seen not to answer the shard's leader."""
        return self.now - self._silent.get(shard, {}).get(node, self.now)

    def has_lost(self, shard: ShardView, node: str) -> bool:
        """Whether its replica there is lost: with the node, or alone on a node that goes on."""
        return self.is_lost(node) or self.silent_seconds(shard.id, node) >= self.thresholds.dead_after_seconds

    def avoids(self, shard: int, node: str) -> bool:
        """Whether a replica could not be brought there a while ago."""
        return self._avoided.get((shard, node), 0.0) > self.now

    def serving(self) -> list[NodeView]:
        """The nodes that may receive something, by id."""
        return [node for node in self.nodes.values() if node.in_service]

    def leading(self) -> list[str]:
        """The nodes that may be given leaderships, by id."""
        return [node for node in self.nodes if self.may_lead(node)]

    def wanted(self, shard: ShardView) -> int:
        """How many voters it should have."""
        if shard.id == META_SHARD:
            return self._meta_wanted
        factor = self.factors.get(shard.keyspace, self.thresholds.replication_factor)
        return max(1, min(factor, self._homes))

    def crowding(self, nodes: tuple[str, ...]) -> Crowding:
        """Pairs of these nodes in one zone, pairs on one host. Less is better."""
        zones: Counter[str] = Counter()
        hosts: Counter[str] = Counter()
        for node in nodes:
            known = self.nodes.get(node)
            zones[known.zone if known else ""] += 1
            hosts[(known.host if known else "") or node] += 1
        return pairs(zones.values()), pairs(hosts.values())

    def least_crowding(self, count: int) -> Crowding:
        """The least that this many replicas can have on the nodes in service."""
        if count not in self._least:
            self._least[count] = least_crowding([(node.zone, node.host or node.id) for node in self.serving()], count)
        return self._least[count]

    def placed(self, shard: int) -> Placement:
        """Where its replicas and its leader are, or will be once the running plan is done."""
        return self._placed[shard]

    def is_calm(self, shard: int) -> bool:
        """Whether balance may touch it: it is well, no plan runs, it was not moved or refused a moment ago."""
        if (
            shard in self.running
            or shard in self.taking_in
            or shard in self.unwell
            or self._rest.get(shard, 0.0) > self.now
        ):
            return False
        known = self.shards[shard]
        return not known.joint and known.leader is not None and self.in_service(known.leader)

    def may_balance(self, shard: int) -> bool:
        """Whether it may be moved so that the numbers of all shards come out even. What was scattered a while ago stays
        where it is: others are moved for it."""
        return self.is_calm(shard) and self._kept.get(shard, 0.0) <= self.now

    def rests(self, shard: int) -> bool:
        """Whether repair and drain have to wait: they failed a moment ago."""
        return self._stuck.get(shard, 0.0) > self.now

    def is_uneven(self, shard: int) -> bool:
        """Whether its leader found a while ago that no cut would divide its load."""
        return self._uneven.get(shard, 0.0) > self.now

    def learning_seconds(self, shard: int) -> float:
        """How long it has been seen with a learner."""
        return self.now - self._learning.get(shard, self.now)

    def shape_seconds(self, shard: int) -> float:
        """For how long it has been seen as it was last split or merged."""
        return self.now - self._reshaped[shard]

    def has_room(self) -> bool:
        return len(self.running) < self.thresholds.operators_max

    def shares(self) -> dict[str, float]:
        """Of each node: which part of all replicas should be on it, by capacity and zones. One that is down keeps its
        replicas, and so its share, until it is taken for lost: else the others of its zone would seem to lack what is
        on it, and balance would look for it, in vain, all that time."""
        if self._shares is None or self.now >= self._shares_until:
            staying = [node for node in self.nodes.values() if not node.draining and not self.is_lost(node.id)]
            lost_at = [node.down_since for node in staying if node.health == Health.DOWN]
            self._shares_until = min(lost_at, default=float("inf")) + self.thresholds.dead_after_seconds
            capacities = {node.id: node.capacity_bytes for node in staying}
            zones = {node.id: node.zone for node in staying}
            self._shares = node_shares(capacities, zones, self.sizes)
        return self._shares

    # -- what changes it -------------------------------------------------------------------------------------------

    def put_node(self, node: NodeView) -> None:
        self.put_nodes((node,))

    def put_nodes(self, nodes: Iterable[NodeView]) -> None:
        """All that are seen at one time: a zone may go, or come back, at once."""
        stands_anew = False
        for node in nodes:
            before = self.nodes.get(node.id)
            if before == node:
                continue
            self.nodes[node.id] = node
            self.replicas.setdefault(node.id, {})
            self.leaders.setdefault(node.id, {})
            self._shares = None
            stands_anew |= before is None or _standing(before) != _standing(node)
        if stands_anew:
            # Rare (a node comes, goes, drains, is relabelled): what is wanted of any shard may be another thing now.
            self._recheck()

    def set_rules(self, thresholds: Thresholds, factors: dict[int, int]) -> None:
        if (thresholds, factors) != (self.thresholds, self.factors):
            self.thresholds, self.factors = thresholds, dict(factors)
            self._recheck()

    def put_shard(self, shard: ShardView) -> None:
        before = self.shards.get(shard.id)
        if before == shard:
            return
        if before is not None:
            self._count(shard.id, -1)
            self.ranges.drop(before)
        self.shards[shard.id] = shard
        self.ranges.add(shard)
        if before is None or before.version != shard.version:
            self._reshaped[shard.id] = self.now
            self._uneven.pop(shard.id, None)
        if shard.learners:
            self._learning.setdefault(shard.id, self.now)
        else:
            self._learning.pop(shard.id, None)
        since = self._silent.pop(shard.id, {})
        if shard.silent:
            self._silent[shard.id] = {node: since.get(node, self.now) for node in shard.silent}
        plan = self.running.get(shard.id)
        self._placed[shard.id] = plan.placement if plan else Placement(shard.nodes, shard.leader)
        self._count(shard.id, +1)
        self._check(shard)

    def note_uneven(self, shard: int) -> None:
        """No cut would divide its load."""
        self._uneven[shard] = self.now + UNEVEN_SECONDS

    def avoid(self, shard: int, node: str) -> None:
        """A replica could not be brought there: the next one goes to another node."""
        self._avoided = {place: until for place, until in self._avoided.items() if until > self.now}
        self._avoided[shard, node] = self.now + AVOIDED_SECONDS

    def drop_shard(self, shard: int) -> None:
        """It is over: a merge has ended it. No plan for it is running."""
        assert shard not in self.running
        self._count(shard, -1)
        known = self.shards[shard]
        self.ranges.drop(known)
        del self.shards[shard], self._placed[shard], self._reshaped[shard]
        self._uneven.pop(shard, None)
        self.sizes[self._wanted.pop(shard)] -= 1
        self._shares = None
        for index in (self.unwell, self.crowded, self.oversize, self.small):
            index.pop(shard, None)
        for times in (self._rest, self._stuck, self._learning, self._silent, self._kept):
            times.pop(shard, None)

    def begin(self, plan: Plan) -> None:
        """Count the plan as if it were done."""
        assert plan.shard not in self.running, "a shard has at most one running plan"
        self._count(plan.shard, -1)
        self.running[plan.shard] = plan
        self._placed[plan.shard] = plan.placement
        self._count(plan.shard, +1)
        self._weigh(plan, +1)
        if plan.target:
            self.taking_in[plan.target] = plan.shard

    def end(self, shard: int, *, rest_seconds: float = 0.0) -> None:
        """Count the shard as it is observed; `rest_seconds`: balance leaves it alone for so long, and so do repair and
        drain if the plan was theirs."""
        plan = self.running.pop(shard)
        self._weigh(plan, -1)
        self.taking_in.pop(plan.target, None)
        known = self.shards[shard]
        self._count(shard, -1)
        self._placed[shard] = Placement(known.nodes, known.leader)
        self._count(shard, +1)
        for rests, concerned in ((self._rest, True), (self._stuck, plan.kind in URGENT)):
            if rest_seconds > 0 and concerned:
                rests[shard] = self.now + rest_seconds
            else:
                rests.pop(shard, None)

    def scatter(self, group: tuple[int, ...]) -> None:
        """From now on, until nothing was to be done for SCATTER_SECONDS."""
        self.scattering[group] = self.now
        self._kept |= dict.fromkeys(group, self.now + KEPT_SECONDS)

    def end_scatters(self) -> None:
        """Those that are done, or can't go on."""
        self._kept = {shard: until for shard, until in self._kept.items() if until > self.now}
        for group, since in list(self.scattering.items()):
            if any(shard in self.running and self.running[shard].kind == Kind.SCATTER for shard in group):
                self.scatter(group)
            elif self.now - since > SCATTER_SECONDS:
                del self.scattering[group]

    def _weigh(self, plan: Plan, sign: int) -> None:
        for node in plan.receivers:
            self.receiving[node] += sign
        if plan.receivers and plan.sender is not None:
            self.sending[plan.sender] += sign
        self.transfers += sign * plan.only_transfers

    def _count(self, shard: int, sign: int) -> None:
        known = self.shards[shard]
        placement = self._placed[shard]
        for node in placement.nodes:
            index = self.replicas.setdefault(node, {})
            if sign > 0:
                index[shard] = None
            else:
                del index[shard]
            self.data_bytes[node] += sign * known.data_bytes
        if placement.leader is not None:
            index = self.leaders.setdefault(placement.leader, {})
            if sign > 0:
                index[shard] = None
            else:
                del index[shard]
            self.load[placement.leader] += sign * known.load

    def _recheck(self) -> None:
        self._least.clear()
        self._shares = None
        self._homes = homes(self.nodes.values())
        self._meta_wanted = meta_voters_wanted(self.nodes.values())
        for shard in self.shards.values():
            self._check(shard)

    def _check(self, shard: ShardView) -> None:
        wanted = self.wanted(shard)
        before = self._wanted.get(shard.id)
        if before != wanted:
            self._shares = None
            if before is not None:
                self.sizes[before] -= 1
            self.sizes[wanted] += 1
            self._wanted[shard.id] = wanted
        whole = not (shard.learners or shard.silent or shard.behind) and len(shard.voters) == wanted
        well = whole and all(map(self.in_service, shard.voters))
        _keep(self.unwell, shard.id, not well)
        crowded = well and self.crowding(shard.voters) > self.least_crowding(wanted)
        _keep(self.crowded, shard.id, crowded)
        thresholds = self.thresholds
        large = shard.data_bytes >= thresholds.split_bytes or shard.load >= thresholds.split_load
        _keep(self.oversize, shard.id, large and shard.splittable)
        _keep(self.small, shard.id, bool(shard.start) and shard.data_bytes < thresholds.merged_bytes_max)


def homes(nodes: Iterable[NodeView]) -> int:
    """How many nodes may keep a replica. One that is drained does until another can take over. Not so the one of two:
    nobody ever could, and it can't be taken out before, since one of two voters is no majority."""
    draining = [node.draining for node in nodes if node.health != Health.REMOVED]
    return 1 if sorted(draining) == [False, True] else len(draining)


def meta_voters_wanted(nodes: Collection[NodeView]) -> int:
    """Of the meta group. A node that is drained makes no fifth voter, but it counts where there are few."""
    staying = sum(not node.draining for node in nodes if node.health != Health.REMOVED)
    return min(meta_voters(homes(nodes)), max(3, meta_voters(staying)))


def _standing(node: NodeView) -> tuple[object, ...]:
    return node.zone, node.host, node.health, node.draining


def _keep(index: dict[int, None], shard: int, present: bool) -> None:
    if present:
        index[shard] = None
    else:
        index.pop(shard, None)
