"""A model cluster on which the real schedulers run, and the moves that they need to converge.

"restless" counts moves after convergence and must be 0.
"""

import random
import time
from collections import Counter
from dataclasses import dataclass, replace

from kvstore.base.ids import META_SHARD
from kvstore.base.limits import GIB, MIB
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.execution.controller import NEEDS_TARGET, OperatorController
from kvstore.server.placement.model.observed import Health, NodeView, ShardView
from kvstore.server.placement.model.operators import Kind, Operator, Step, StepKind
from kvstore.server.placement.model.safety import has_quorum
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.leaders import leader_bounds
from kvstore.server.placement.schedulers.replicas import replica_distances

RULES = Thresholds(operators_max=1_000, receiving_max=8, sending_max=8, transfers_max=64)
ROUNDS_MAX = 20_000


SHARD_STEP = 1 << 16


def key_of(number: int) -> bytes:
    """A full key of keyspace 1."""
    return b"\0\0\0\1" + number.to_bytes(8, "big")


def number_of(key: bytes) -> int:
    return int.from_bytes(key[4:], "big")


class PaperCluster:
    """Executes one step of each operator per round, and updates the view as reports would."""

    def __init__(self, rules: Thresholds = RULES) -> None:
        self.view = View(rules)
        self.controller = OperatorController(self.view)
        self.replica_moves = 0  # excludes regroup moves
        self.regroup_moves = 0
        self.leader_moves = 0
        self.merges = 0
        self.failed = 0
        self._leaderless: set[int] = set()

    def add_node(self, number: int, zone: str = "", host: str = "") -> str:
        node = NodeView(id=f"id{number:03}", name=f"n{number}", zone=zone, host=host, capacity_bytes=1_000 * GIB)
        self.view.put_node(node)
        return node.id

    def change_node(self, node: str, **fields: object) -> None:
        self.view.put_node(replace(self.view.nodes[node], **fields))  # type: ignore[arg-type]

    def add_shard(self, shard: int, voters: list[str], data_bytes: int = 0) -> None:
        """Add a shard of SHARD_STEP keys, whose range follows that of the previous shard id."""
        known = ShardView(
            id=shard,
            keyspace=0 if shard == META_SHARD else 1,
            version=1,
            conf=1,
            voters=tuple(voters),
            leader=voters[0],
            data_bytes=data_bytes,
            start=key_of(shard * SHARD_STEP),
            end=key_of((shard + 1) * SHARD_STEP),
        )
        self.view.put_shard(known)

    def round(self) -> int:
        """Advance one second, in which each running operator executes a step. Return how many operators started."""
        view = self.view
        view.now += 1.0
        self._elect()
        for operator in list(self.controller.running.values()):
            if operator.step is not None:
                self._carry_out(operator, operator.step)
        self.controller.observe()
        self.failed += sum(one.state == "failed" and one.ended == view.now for one in self.controller.ended)
        return len(self.controller.decide())

    def rest(self) -> int:
        """Run until the cluster has been idle for longer than `rest_seconds`. Return the last active round."""
        last = 0
        for number in range(ROUNDS_MAX):
            if self.round() or self.controller.running:
                last = number
            elif number - last > self.view.thresholds.rest_seconds:
                return last
        raise AssertionError("placement did not converge")

    def _elect(self) -> None:
        """Replace the leaders on down nodes, for shards that have a quorum."""
        view = self.view
        down = [one.id for one in view.nodes.values() if one.health != Health.UP]
        led = {shard for node in down for shard in view.leaders[node] if view.shards[shard].leader == node}
        for shard in sorted(led | self._leaderless):
            known = view.shards[shard]
            alive = [voter for voter in known.voters if view.is_up(voter)]
            if len(alive) >= known.quorum:
                self._leaderless.discard(shard)
                self.leader_moves += 1
                view.put_shard(replace(known, leader=alive[0]))
            else:
                self._leaderless.add(shard)
                view.put_shard(replace(known, leader=None))

    def _carry_out(self, operator: Operator, step: Step) -> None:
        shard = self.view.shards[operator.plan.shard]
        if shard.leader is None or not has_quorum(self.view, shard):
            return
        if step.kind in NEEDS_TARGET and not self.view.is_up(step.node):
            return  # the leader waits for a learner that cannot catch up
        if step.kind == StepKind.ADD_LEARNER:
            self.regroup_moves += operator.plan.kind == Kind.REGROUP
            self.replica_moves += operator.plan.kind != Kind.REGROUP
            shard = replace(shard, learners=(*shard.learners, step.node))
        elif step.kind == StepKind.TRANSFER:
            self.leader_moves += 1
            shard = replace(shard, leader=step.node)
        elif step.kind == StepKind.SPLIT:
            self._split(shard)
            return
        elif step.kind == StepKind.MERGE:
            self._merge(shard, self.view.shards[step.target])
            return
        else:
            gone = {StepKind.SWAP: step.other, StepKind.REMOVE: step.node}.get(step.kind)
            voters = [one for one in shard.voters if one != gone]
            if step.kind != StepKind.REMOVE:
                voters.append(step.node)
            learners = tuple(one for one in shard.learners if one != step.node)
            shard = replace(shard, voters=tuple(voters), learners=learners)
        self.view.put_shard(replace(shard, conf=shard.conf + 1))

    def _split(self, shard: ShardView) -> None:
        half = shard.data_bytes // 2
        cut = key_of((number_of(shard.start) + number_of(shard.end)) // 2)
        parent = replace(
            shard, version=shard.version + 1, data_bytes=half, reads=shard.reads // 2, writes=shard.writes // 2
        )
        child = replace(parent, id=max(self.view.shards) + 1, data_bytes=shard.data_bytes - half, start=cut)
        self.view.put_shard(replace(parent, end=cut))
        self.view.put_shard(child)

    def _merge(self, source: ShardView, target: ShardView) -> None:
        assert (source.start, set(source.voters)) == (target.end, set(target.voters))
        self.merges += 1
        version = max(source.version, target.version) + 1
        size, reads, writes = (
            source.data_bytes + target.data_bytes,
            source.reads + target.reads,
            source.writes + target.writes,
        )
        self.controller.on_over(source.id, target.id)
        self.view.drop_shard(source.id)
        whole = replace(target, version=version, end=source.end, data_bytes=size, reads=reads, writes=writes)
        self.view.put_shard(whole)


def uniform_cluster(
    nodes: int, shards: int, rng: random.Random, *, zones: int = 5, rules: Thresholds = RULES
) -> PaperCluster:
    """A cluster whose shards each have three replicas, in random zones, on each zone's emptiest nodes."""
    cluster = PaperCluster(rules)
    ids = [cluster.add_node(number, zone=f"z{number % zones}") for number in range(nodes)]
    by_zone: dict[str, list[str]] = {}
    for node in ids:
        by_zone.setdefault(cluster.view.nodes[node].zone, []).append(node)
    for shard in range(2, shards + 2):
        voters = []
        for zone in rng.sample(sorted(by_zone), min(3, len(by_zone))):
            few = min(len(cluster.view.replicas[node]) for node in by_zone[zone])
            voters.append(rng.choice([node for node in by_zone[zone] if len(cluster.view.replicas[node]) == few]))
        cluster.add_shard(shard, voters, rng.randint(8, 60) * MIB)
    return cluster


@dataclass(frozen=True)
class Result:
    name: str
    rounds: int
    replica_moves: int
    regroup_moves: int
    replica_least: int
    leader_moves: int
    leader_least: int
    replicas_off: float  # largest deviation of a node from its share, as a fraction of that share
    leaders_off: float  # largest deviation from the mean, as a fraction of the mean
    load_off: float  # how far the busiest node is above the mean
    restless: int
    seconds: float


def least_moves(view: View) -> tuple[int, int]:
    """Lower bounds on (replica, leader) moves: the largest of the deficit, the surplus and the forced moves."""
    distances = replica_distances(view).values()
    missing = sum(max(0.0, -one.excess - one.tolerance) for one in distances)
    surplus = sum(max(0.0, one.excess - one.tolerance) for one in distances)
    homeless = sum(len(shards) for node, shards in view.replicas.items() if not view.in_service(node))
    low, high = leader_bounds(view)
    counts = Counter({node.id: len(view.leaders[node.id]) for node in view.serving()})
    leaderless = sum(len(view.leaders[node.id]) for node in view.nodes.values() if not node.in_service)
    leaders = max(sum(max(0.0, low - count) for count in counts.values()),
                  sum(max(0.0, count - high) for count in counts.values()), float(leaderless))  # fmt: skip
    return round(max(missing, surplus, homeless)), round(leaders)


def measure(name: str, cluster: PaperCluster) -> Result:
    view = cluster.view
    replicas, leaders = cluster.replica_moves, cluster.leader_moves
    regrouped = cluster.regroup_moves
    replica_least, leader_least = least_moves(view)
    began = time.process_time()
    rounds = cluster.rest()
    seconds = time.process_time() - began
    moved = cluster.replica_moves - replicas, cluster.leader_moves - leaders
    for _ in range(100):  # longer than any shard's cooldown
        cluster.round()
    restless = cluster.replica_moves - replicas - moved[0] + cluster.leader_moves - leaders - moved[1]
    counts = [len(view.leaders[node.id]) for node in view.serving()]
    mean = sum(counts) / len(counts)
    distances = [one for one in replica_distances(view).values()]
    shares = [len(view.replicas[one.node]) - one.excess for one in distances]
    off = max(abs(one.excess) / share for one, share in zip(distances, shares, strict=True) if share)
    leaders_off = max(abs(count - mean) for count in counts) / mean if mean else 0.0
    loads = [view.load[node.id] for node in view.serving()]
    load_off = max(loads) * len(loads) / sum(loads) - 1 if sum(loads) else 0.0
    moves = moved[0], cluster.regroup_moves - regrouped, replica_least, moved[1], leader_least
    return Result(name, rounds, *moves, off, leaders_off, load_off, restless, seconds)


def scenarios(nodes: int, shards: int, seed: int, rules: Thresholds = RULES) -> list[Result]:
    """Run the scenarios in sequence on one cluster."""
    rng = random.Random(seed)
    results = []
    joining = nodes // 10
    cluster = uniform_cluster(nodes - joining, shards, rng, rules=rules)
    cluster.rest()
    for number in range(nodes - joining, nodes):
        cluster.add_node(number, zone=f"z{number % 5}")
    results.append(measure(f"{joining} nodes join {nodes - joining}", cluster))
    dead, drained = sorted(cluster.view.nodes)[:2]
    cluster.change_node(dead, health=Health.DOWN, down_since=cluster.view.now - rules.dead_after_seconds)
    results.append(measure("a node is lost", cluster))
    cluster.change_node(drained, draining=True)
    results.append(measure("a node is drained", cluster))
    busy = sorted(cluster.view.nodes)[2:5]  # these three nodes lead the hottest shards
    hot = sorted(cluster.view.shards, key=lambda one: (cluster.view.shards[one].leader not in busy, rng.random()))
    for rank, shard in enumerate(hot):
        known = cluster.view.shards[shard]
        cluster.view.put_shard(replace(known, reads=int(9_000 / (1 + rank) ** 0.7), writes=0))
    results.append(measure("hot leaders on three nodes", cluster))
    large = rng.sample(hot, shards // 100)
    for shard in large:
        cluster.view.put_shard(replace(cluster.view.shards[shard], data_bytes=256 * MIB))
    results.append(measure(f"{len(large)} shards grow to 256 MiB", cluster))
    return results
