"""The placement driver's view of the cluster: nodes, shards and indexes over them.

`put_node` and `put_shard` replace an immutable value and update the indexes incrementally, so a round's cost depends on
what changed rather than on shards times nodes. Counts treat running plans as completed (`begin`, `end`), so schedulers
never correct the same imbalance twice.

Invariant: each node's `replicas`, `leaders`, `data_bytes` and `load`, and `sets`, agree with the shards' placements.
Invariant: a shard has at most one running plan.
Invariant: a merge source is in `running` and its target in `merge_targets`; balancing skips both.
Invariant: `unhealthy` holds exactly the shards with missing, surplus or out-of-service replicas; `crowded` those that
           could be spread better if every node had room; `oversize` and `small` the split and merge candidates.
Called by: driver and execution/controller (write); schedulers and filters (read).
"""

from collections import Counter
from collections.abc import Collection, Iterable

from kvstore.base.ids import META_SHARD
from kvstore.base.limits import GIB
from kvstore.server.meta.settings import AUTOMATIC_SPLIT_BYTES_MAX, DEFAULTS, MERGE_DIVISOR, Thresholds, meta_voters
from kvstore.server.placement.model.observed import Health, NodeView, ShardView
from kvstore.server.placement.model.operators import Kind, Placement, Plan
from kvstore.server.placement.model.ranges import Ranges
from kvstore.server.placement.model.replica_sets import Nodes, ReplicaSets, choose_sets
from kvstore.server.placement.model.shares import Crowding, least_crowding, node_parts, node_shares, pairs

SCATTER_SECONDS = 60.0  # a scatter ends after this long without an operator
KEPT_SECONDS = 300.0  # how long balancing leaves scattered or kept shards in place
AVOIDED_SECONDS = 600.0  # how long a shard avoids a node after failing to add a replica there
UNEVEN_SECONDS = 600.0  # delay before retrying a load split that found no key; hot keys change over time


URGENT = (Kind.REPAIR, Kind.DRAIN)


class View:
    """The indexed cluster state. Read the attributes directly, but change them through the methods."""

    def __init__(self, thresholds: Thresholds = DEFAULTS, factors: dict[int, int] | None = None) -> None:
        """`factors`: replication factor overrides by keyspace number."""
        self.thresholds = thresholds
        self.factors = dict(factors or {})
        self.automatic: tuple[str, ...] = ()  # see DesiredState
        self.now = 0.0  # seconds, the driver's clock
        self.nodes: dict[str, NodeView] = {}
        self.shards: dict[int, ShardView] = {}
        self.running: dict[int, Plan] = {}  # by shard
        self.replicas: dict[str, dict[int, None]] = {}  # node -> shards; a dict keeps the order deterministic
        self.leaders: dict[str, dict[int, None]] = {}
        self.sets: dict[Nodes, dict[int, None]] = {}  # the data shards on each set of nodes that has any
        self.data_bytes: Counter[str] = Counter()
        self.load: Counter[str] = Counter()
        self.keyspace_shards: Counter[int] = Counter()
        self.keyspace_bytes: Counter[int] = Counter()
        self.receiving: Counter[str] = Counter()  # incoming replicas, by node
        self.sending: Counter[str] = Counter()
        self.transfers = 0  # running plans that only transfer a leadership
        self.unhealthy: dict[int, None] = {}
        self.crowded: dict[int, None] = {}
        self.oversize: dict[int, None] = {}
        self.small: dict[int, None] = {}
        self.stopped: dict[str, frozenset[int]] = {}  # node -> shards whose replica there has failed
        self.ranges = Ranges(self.shards)
        self.merge_targets: dict[int, int] = {}  # target -> source of each running merge plan
        self._version_since: dict[int, float] = {}  # shard -> when its current version was first seen
        self.sizes: Counter[int] = Counter()  # target voter count -> number of shards
        self._placed: dict[int, Placement] = {}  # shard -> the placement included in the counts
        self._wanted: dict[int, int] = {}
        self._cooldown_until: dict[int, float] = {}  # shard -> end of its balancing cooldown
        self._backoff_until: dict[int, float] = {}  # shard -> end of its repair and drain backoff
        self._silent: dict[int, dict[str, float]] = {}  # shard -> node -> when its replica stopped responding
        self._avoided: dict[tuple[int, str], float] = {}  # (shard, node) -> when the node is eligible again
        self._uneven: dict[int, float] = {}  # shard -> when a load split may be retried
        self._learning: dict[int, float] = {}  # shard -> when a learner was first seen
        self.scattering: dict[tuple[int, ...], float] = {}  # set of shards -> time of its last activity
        self._pinned_until: dict[int, float] = {}  # shard -> when balancing may move it again
        self._least: dict[int, Crowding] = {}  # cache of least_crowding, by replica count
        self._host_limits: dict[int, int] = {}  # cache of host_limit, by replica count
        self._shares: dict[str, float] | None = None  # cache; reset when the nodes or the shard count change
        self._shares_until = 0.0  # the cache also expires when a down node becomes lost
        self._preferred: dict[int, ReplicaSets] = {}  # by replica count; kept while `_staying` is unchanged
        self._staying: dict[str, tuple[str, str, int]] = {}  # the zone, host and GiB of each node with a share
        self.homes = 0  # nodes that may keep a replica
        self._meta_wanted = 1

    # -- queries -----------------------------------------------------------------------------------------------------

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
        """Whether the node may receive leaders. The controller gives up a balancing transfer to any other."""
        return self.is_fit(node)

    def is_fit(self, node: str) -> bool:
        """Whether it is healthy enough for optional work."""
        known = self.nodes.get(node)
        if known is None or not known.in_service:
            return False
        return not (known.ailments or known.recovering or known.silent)

    def is_draining(self, node: str) -> bool:
        known = self.nodes.get(node)
        return known is not None and known.draining

    def is_removed(self, node: str) -> bool:
        known = self.nodes.get(node)
        return known is not None and known.health == Health.REMOVED

    def is_lost(self, node: str) -> bool:
        """Whether the node was removed or has been down for dead_after_seconds. An unknown node is not lost: its
        record may not have arrived yet."""
        known = self.nodes.get(node)
        if known is None or known.health == Health.UP:
            return False
        return known.health == Health.REMOVED or self.now - known.down_since >= self.thresholds.dead_after_seconds

    def responds(self, shard: ShardView, node: str) -> bool:
        """Whether the replica on the node currently counts toward a majority."""
        return self.is_up(node) and node not in shard.silent and node not in shard.behind

    def serves(self, shard: ShardView, node: str) -> bool:
        """Whether it also has usable data. A witness only responds."""
        return self.responds(shard, node) and shard.id not in self.stopped.get(node, ())

    def silent_seconds(self, shard: int, node: str) -> float:
        """How long the replica on the node has not responded to the shard's leader."""
        return self.now - self._silent.get(shard, {}).get(node, self.now)

    def has_lost(self, shard: ShardView, node: str) -> bool:
        """Whether the replica is lost, either with its node or by being unresponsive for dead_after_seconds."""
        return self.is_lost(node) or self.silent_seconds(shard.id, node) >= self.thresholds.dead_after_seconds

    def avoids(self, shard: int, node: str) -> bool:
        """Whether adding a replica of the shard on the node failed recently."""
        return self._avoided.get((shard, node), 0.0) > self.now

    def serving(self) -> list[NodeView]:
        """The nodes that are up and not being drained."""
        return [node for node in self.nodes.values() if node.in_service]

    def leading(self) -> list[str]:
        """The ids of the nodes that may receive leaders."""
        return [node for node in self.nodes if self.may_lead(node)]

    def wanted(self, shard: ShardView) -> int:
        """The shard's target number of voters."""
        if shard.id == META_SHARD:
            return self._meta_wanted
        factor = self.factors.get(shard.keyspace, self.thresholds.replication_factor)
        return max(1, min(factor, self.homes))

    def crowding(self, nodes: tuple[str, ...]) -> Crowding:
        """Count the pairs of these nodes that share a zone, and those that share a host. Lower is better."""
        zones: Counter[str] = Counter()
        hosts: Counter[str] = Counter()
        for node in nodes:
            known = self.nodes.get(node)
            zones[known.zone if known else ""] += 1
            hosts[(known.host if known else "") or node] += 1
        return pairs(zones.values()), pairs(hosts.values())

    def least_crowding(self, count: int) -> Crowding:
        """The minimum crowding of `count` replicas on the nodes in service."""
        if count not in self._least:
            self._least[count] = least_crowding([(node.zone, node.host or node.id) for node in self.serving()], count)
        return self._least[count]

    def by_host(self, nodes: Iterable[str]) -> Counter[str]:
        """Count these nodes by host, leaving out removed ones."""
        known = (self.nodes.get(node) or NodeView(id=node, name="") for node in nodes)
        return Counter(one.host or one.id for one in known if one.health != Health.REMOVED)

    def host_limit(self, count: int) -> int:
        """The most voters, of `count`, that one host may hold so that a majority survives its loss. No limit applies if
        the cluster has too few hosts for that. Down and draining hosts count, because they may return."""
        if count not in self._host_limits:
            limit = (count - 1) // 2
            room = sum(min(nodes, limit) for nodes in self.by_host(self.nodes).values())
            self._host_limits[count] = limit if room >= count else count
        return self._host_limits[count]

    def concentrates(self, shard: ShardView, *, away: str | None, to: str | None = None) -> bool:
        """Whether moving or dropping the voter on `away` leaves fewer of the wanted voters within `host_limit`."""
        wanted = self.wanted(shard)
        limit = self.host_limit(wanted)

        def within_limit(voters: Iterable[str]) -> int:
            return min(wanted, sum(min(count, limit) for count in self.by_host(voters).values()))

        after = [node for node in (*shard.voters, to) if node is not None and node != away]
        return limit < wanted and within_limit(after) < within_limit(shard.voters)

    def placed(self, shard: int) -> Placement:
        """The shard's placement once its running plan, if any, has completed."""
        return self._placed[shard]

    def is_stable(self, shard: int) -> bool:
        """Whether the shard is healthy, is not part of a running plan and is not in a cooldown."""
        if (
            shard in self.running
            or shard in self.merge_targets
            or shard in self.unhealthy
            or self._has_stopped_replica(shard)
            or self._cooldown_until.get(shard, 0.0) > self.now
        ):
            return False
        known = self.shards[shard]
        return not known.joint and known.leader is not None and self.in_service(known.leader)

    def _has_stopped_replica(self, shard: int) -> bool:
        return any(shard in shards and shard in self.replicas.get(node, ()) for node, shards in self.stopped.items())

    def may_balance(self, shard: int) -> bool:
        """Whether balancing by count or size may move the shard. Recently scattered shards stay in place."""
        return self.is_stable(shard) and self._pinned_until.get(shard, 0.0) <= self.now

    def is_followed_by(self, leader: str, other: str) -> bool:
        """Whether `other` holds a shard that `leader` leads. With few replica sets, most nodes do not."""
        return not self.leaders[leader].keys().isdisjoint(self.replicas[other].keys())

    def is_loaded(self) -> bool:
        """Whether any node has enough load for it to be balanced."""
        return max(self.load.values(), default=0) >= self.thresholds.load_ignored

    def rests(self, shard: int) -> bool:
        """Whether repair and drain are backing off after a failure."""
        return self._backoff_until.get(shard, 0.0) > self.now

    def is_uneven(self, shard: int) -> bool:
        """Whether the leader recently found no key that divides the shard's load."""
        return self._uneven.get(shard, 0.0) > self.now

    def learning_seconds(self, shard: int) -> float:
        """How long the shard has had a learner."""
        return self.now - self._learning.get(shard, self.now)

    def shape_seconds(self, shard: int) -> float:
        """How long this driver has observed the shard without a split or merge."""
        return self.now - self._version_since[shard]

    def has_room(self) -> bool:
        return len(self.running) < self.thresholds.operators_max

    def has_room_for_two_transfers(self) -> bool:
        limits = self.thresholds
        return self.transfers + 2 <= limits.transfers_max and len(self.running) + 2 <= limits.operators_max

    def shares(self) -> dict[str, float]:
        """Return each node's target fraction of all replicas, by capacity, zone and host.

        A down node keeps its replicas, and therefore its share, until it is lost. Otherwise the other nodes in its zone
        would appear underfilled, and balancing would keep searching for moves that do not exist.
        """
        if self._shares is None or self.now >= self._shares_until:
            staying = [node for node in self.nodes.values() if not node.draining and not self.is_lost(node.id)]
            lost_at = [node.down_since for node in staying if node.health == Health.DOWN]
            self._shares_until = min(lost_at, default=float("inf")) + self.thresholds.dead_after_seconds
            capacities = {node.id: node.disk_bytes for node in staying}
            zones = {node.id: node.zone for node in staying}
            hosts = {node.id: node.host or node.id for node in staying}
            self._shares = node_shares(capacities, zones, self.sizes, hosts)
            outline = {node: (zones[node], hosts[node], size // GIB) for node, size in capacities.items()}
            if outline != self._staying:
                self._staying, self._preferred = outline, {}
        return self._shares

    def preferred(self, count: int) -> ReplicaSets:
        """The sets of nodes on which shards with `count` replicas should live. They change only with the nodes.

        Without the `regroup` setting there are none, so all sets are equally distant.
        """
        if not self.thresholds.regroup:
            return ReplicaSets(())
        staying = self.shares()
        if count not in self._preferred:
            zones = {node: self._staying[node][0] for node in staying}
            hosts = {node: self._staying[node][1] for node in staying}
            parts = node_parts({node: self.nodes[node].disk_bytes for node in staying}, zones, hosts, count)
            held = {nodes: len(shards) for nodes, shards in self.sets.items() if len(nodes) == count}
            self._preferred[count] = choose_sets(parts, {node: (zones[node], hosts[node]) for node in staying}, held)
        return self._preferred[count]

    # -- updates -----------------------------------------------------------------------------------------------------

    def put_node(self, node: NodeView) -> None:
        self.put_nodes((node,))

    def put_nodes(self, nodes: Iterable[NodeView]) -> None:
        """Update several nodes with a single recheck of the shards, since a whole zone can fail or return at once."""
        topology_changed = False
        for node in nodes:
            before = self.nodes.get(node.id)
            if before == node:
                continue
            self.nodes[node.id] = node
            self.replicas.setdefault(node.id, {})
            self.leaders.setdefault(node.id, {})
            self._shares = None
            topology_changed |= before is None or _topology(before) != _topology(node)
        if topology_changed:
            # A node joined, left, started draining or was relabelled. This is rare, and can affect any shard.
            self._recheck()

    def set_rules(self, thresholds: Thresholds, factors: dict[int, int], automatic: tuple[str, ...] = ()) -> None:
        if (thresholds, factors, automatic) != (self.thresholds, self.factors, self.automatic):
            self.thresholds, self.factors, self.automatic = thresholds, dict(factors), automatic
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
            self._version_since[shard.id] = self.now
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
        """Record that no key divides the shard's load."""
        self._uneven[shard] = self.now + UNEVEN_SECONDS

    def avoid(self, shard: int, node: str) -> None:
        """Record that adding a replica on the node failed, so that the next attempt uses another node."""
        self._avoided = {place: until for place, until in self._avoided.items() if until > self.now}
        self._avoided[shard, node] = self.now + AVOIDED_SECONDS

    def drop_shard(self, shard: int) -> None:
        """Forget a shard that was merged away or deleted. It must have no running plan."""
        assert shard not in self.running
        self._count(shard, -1)
        known = self.shards[shard]
        self.ranges.drop(known)
        del self.shards[shard], self._placed[shard], self._version_since[shard]
        self._uneven.pop(shard, None)
        self.sizes[self._wanted.pop(shard)] -= 1
        self._shares = None
        for index in (self.unhealthy, self.crowded, self.oversize, self.small):
            index.pop(shard, None)
        for times in (self._cooldown_until, self._backoff_until, self._learning, self._silent, self._pinned_until):
            times.pop(shard, None)

    def begin(self, plan: Plan) -> None:
        """Count the plan as if it were done."""
        assert plan.shard not in self.running, "a shard has at most one running plan"
        self._count(plan.shard, -1)
        self.running[plan.shard] = plan
        self._placed[plan.shard] = plan.placement
        self._count(plan.shard, +1)
        self._count_in_flight(plan, +1)
        if plan.target:
            self.merge_targets[plan.target] = plan.shard

    def end(self, shard: int, *, rest_seconds: float = 0.0) -> None:
        """Count the shard as observed again. `rest_seconds` is a cooldown for balancing, and also for repair and
        drain if the plan was theirs."""
        plan = self.running.pop(shard)
        self._count_in_flight(plan, -1)
        self.merge_targets.pop(plan.target, None)
        known = self.shards[shard]
        self._count(shard, -1)
        self._placed[shard] = Placement(known.nodes, known.leader)
        self._count(shard, +1)
        for rests, concerned in ((self._cooldown_until, True), (self._backoff_until, plan.kind in URGENT)):
            if rest_seconds > 0 and concerned:
                rests[shard] = self.now + rest_seconds
            else:
                rests.pop(shard, None)

    def scatter(self, group: tuple[int, ...]) -> None:
        """Scatter these shards until no operator has run for SCATTER_SECONDS."""
        self.scattering[group] = self.now
        self._pinned_until |= dict.fromkeys(group, self.now + KEPT_SECONDS)

    def keep(self, shard: int) -> None:
        """Stop balancing by count or size from undoing a move that a user asked for."""
        if shard in self.shards:
            self._pinned_until[shard] = self.now + KEPT_SECONDS

    def end_scatters(self) -> None:
        """Expire the scatters that are complete or blocked."""
        self._pinned_until = {shard: until for shard, until in self._pinned_until.items() if until > self.now}
        for group, since in list(self.scattering.items()):
            if any(shard in self.running and self.running[shard].kind == Kind.SCATTER for shard in group):
                self.scatter(group)
            elif self.now - since > SCATTER_SECONDS:
                del self.scattering[group]

    def _count_in_flight(self, plan: Plan, sign: int) -> None:
        for node in plan.receivers:
            self.receiving[node] += sign
        if plan.receivers and plan.sender is not None:
            self.sending[plan.sender] += sign
        self.transfers += sign * plan.only_transfers

    def _count(self, shard: int, sign: int) -> None:
        known = self.shards[shard]
        self.keyspace_shards[known.keyspace] += sign
        self.keyspace_bytes[known.keyspace] += sign * known.data_bytes
        placement = self._placed[shard]
        for node in placement.nodes:
            index = self.replicas.setdefault(node, {})
            if sign > 0:
                index[shard] = None
            else:
                del index[shard]
            self.data_bytes[node] += sign * known.data_bytes
        if placement.nodes and shard != META_SHARD:
            nodes = frozenset(placement.nodes)
            if sign > 0:
                self.sets.setdefault(nodes, {})[shard] = None
            elif len(self.sets[nodes]) > 1:
                del self.sets[nodes][shard]
            else:
                del self.sets[nodes]
        if placement.leader is not None:
            index = self.leaders.setdefault(placement.leader, {})
            if sign > 0:
                index[shard] = None
            else:
                del index[shard]
            self.load[placement.leader] += sign * known.load

    def _recheck(self) -> None:
        self._least.clear()
        self._host_limits.clear()
        self._shares = None
        self.homes = homes(self.nodes.values())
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
        healthy = whole and all(map(self.in_service, shard.voters))
        _keep(self.unhealthy, shard.id, not healthy)
        crowded = healthy and self.crowding(shard.voters) > self.least_crowding(wanted)
        _keep(self.crowded, shard.id, crowded)
        thresholds = self.thresholds
        large = shard.data_bytes >= thresholds.split_bytes or shard.load >= thresholds.split_load
        _keep(self.oversize, shard.id, large and shard.splittable)
        grows = "merge_bytes" in self.automatic
        merged_bytes_max = AUTOMATIC_SPLIT_BYTES_MAX // MERGE_DIVISOR if grows else thresholds.merged_bytes_max
        _keep(self.small, shard.id, bool(shard.start) and shard.data_bytes < merged_bytes_max)


def homes(nodes: Iterable[NodeView]) -> int:
    """Count the nodes that may keep a replica, including draining ones, which keep theirs until they are replaced.

    The exception is draining one of two nodes: no replacement exists, and removing the node while it is one of two
    voters would break the quorum.
    """
    draining = [node.draining for node in nodes if node.health != Health.REMOVED]
    return 1 if sorted(draining) == [False, True] else len(draining)


def meta_voters_wanted(nodes: Collection[NodeView]) -> int:
    """The meta group's target voter count. Draining nodes count toward three voters, but not toward five.

    Five voters need five hosts. On fewer, one host could hold three of them, or two of the four that the group has
    while it grows or shrinks. Three voters in three zones survive the loss of a zone, so five must too: with that many
    zones, only two hosts of each count.
    """
    staying = {node.host or node.id: node.zone for node in nodes if not node.draining and node.health != Health.REMOVED}
    zones = Counter(staying.values())
    places = sum(min(2, hosts) for hosts in zones.values()) if len(zones) >= 3 else len(staying)
    return min(meta_voters(homes(nodes)), max(3, meta_voters(places)))


def _topology(node: NodeView) -> tuple[object, ...]:
    return node.zone, node.host, node.health, node.draining


def _keep(index: dict[int, None], shard: int, present: bool) -> None:
    if present:
        index[shard] = None
    else:
        index.pop(shard, None)
