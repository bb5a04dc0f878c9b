"""Tells an operator what a drain, a removal or a setting will do to the shards.

A forecast runs the schedulers themselves on a copy of the view, so it has no placement rules of its own. It ignores
what passes by itself, such as a busy node or a backoff, and assumes that nodes which are down or full stay so.

Invariant: a change is compared with a forecast without it, not with the present. So the answer is the same before,
           during and after the moves, and names nothing that the change does not cause.
Invariant: the driver's view is only read, and the schedulers run once for each kind of shard, not for each shard.
Called by: admin/placement.
"""

import shlex
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from operator import attrgetter

from msgspec import structs

from kvstore.base.health import Ailment
from kvstore.base.ids import META_SHARD
from kvstore.base.verdict import shards_text
from kvstore.server.meta.desired_state import DesiredState
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.model.filters import blocked_by
from kvstore.server.placement.model.observed import Health, NodeView, ShardView
from kvstore.server.placement.model.safety import has_quorum, relies_on
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.drain import drain
from kvstore.server.placement.schedulers.repair import repair
from kvstore.server.placement.schedulers.spread import spread

PLANS_MAX = 64  # for one shard; it takes fewer than that to replace and then spread seven replicas


@dataclass(frozen=True, slots=True)
class Scenario:
    """A cluster's nodes, by id, and its settings."""

    nodes: Mapping[str, NodeView]
    thresholds: Thresholds
    factors: Mapping[int, int]

    @classmethod
    def of(cls, view: View, desired: DesiredState, removed: Collection[str] = ()) -> Scenario:
        """`desired` and `removed` come from the records, which the view follows only at the driver's next round."""
        draining = set(desired.draining.values())
        nodes = {
            node.id: replace(
                node,
                health=Health.REMOVED if node.id in removed else node.health,
                draining=node.id in draining,
                ailments=(Ailment.DISK_FULL,) if node.disk_full else (),
                silent=False,
            )
            for node in view.nodes.values()
        }
        return cls(nodes, desired.thresholds, desired.factors)

    def where(self, nodes: Collection[str], health: Health) -> Scenario:
        """With these nodes in that state, and not draining."""
        changed = {one: replace(self.nodes[one], health=health, draining=False) for one in nodes if one in self.nodes}
        return replace(self, nodes={**self.nodes, **changed})

    def with_factors_up_to(self, most: int) -> Scenario:
        thresholds = structs.replace(self.thresholds, replication_factor=min(most, self.thresholds.replication_factor))
        return Scenario(self.nodes, thresholds, {key: min(most, factor) for key, factor in self.factors.items()})


Kinds = Sequence[Sequence[ShardView]]
"""Shards that placement treats alike. The first of each kind is its largest, and stands for the others."""


def drain_obstacle(view: View, scenario: Scenario, nodes: Collection[str]) -> str | None:
    """Why the drain of these nodes cannot finish, with each way out that would work. None if it can finish."""
    kinds = _kinds(_staying(view, nodes), scenario, scenario, nodes)
    after = _settled(view, scenario, kinds)
    if not (stuck := _staying(after, nodes)):
        return None
    for shard in stuck:
        if not has_quorum(after, shard):
            return f"shard {shard.id} has no quorum; start its nodes that are down"
    shard = stuck[0]
    away = next(node for node in shard.voters if node in nodes)
    ways = ["add a node on another host (kvstore serve --join)"]
    unmarked = replace(scenario, thresholds=structs.replace(scenario.thresholds, disk_used_max=1.0))
    if not _staying(_settled(view, unmarked, kinds), nodes):
        ways.append("raise disk_used_max (kvctl settings set)")
    for factor in range(max(len(one.voters) for one in stuck) - 1, 0, -1):
        if not _staying(_settled(view, scenario.with_factors_up_to(factor), kinds), nodes):
            ways.append(f"lower every replication factor above {factor} (kvctl settings set)")
            break
    leaving, arguments = _removal_of(scenario, scenario.nodes[away])
    if all(relies_on(after, node, leaving[:place]) is None for place, node in enumerate(leaving)):
        ways.append(f"remove it without a drain (kvctl node remove {arguments})")
    why = blocked_by(after, shard, away=away)
    return f"no node can take its replica of shard {shard.id} ({why}); {', or '.join(ways)}"


def departure_effects(view: View, after: Scenario, nodes: Collection[str]) -> list[str]:
    """What the shards lose because these nodes are drained or removed, as they are in `after`."""
    said = effects(view, after.where(nodes, Health.UP), after, nodes)
    lost = {node for node in nodes if view.is_up(node) and after.nodes[node].health == Health.REMOVED}
    if lost and not said and (short := [one.id for one in view.shards.values() if not lost.isdisjoint(one.voters)]):
        said.append(f"{shards_text(sorted(short))} will lack a replica until it is rebuilt on another node")
    return said


def effects(view: View, before: Scenario, after: Scenario, nodes: Collection[str] = ()) -> list[str]:
    """One sentence for each way in which shards end up weaker in `after`. `nodes` are those that differ."""
    kinds = _kinds(view.shards.values(), before, after, nodes)
    old, new = _settled(view, before, kinds), _settled(view, after, kinds)
    concerned: dict[str, list[int]] = {}
    for kind in kinds:
        if (effect := _weakening(old, new, kind[0].id)) is not None:
            concerned.setdefault(effect, []).extend(shard.id for shard in kind)
    return [f"{shards_text(sorted(shards))} will {effect}" for effect, shards in concerned.items()]


def _kinds(shards: Iterable[ShardView], before: Scenario, after: Scenario, nodes: Collection[str]) -> Kinds:
    """This is the only work for each shard, and every look at a drain's progress repeats it on the event loop."""
    states = {key: f"{one.health} {one.draining} {key in nodes}" for key, one in after.nodes.items()}
    zones = {key: one.zone for key, one in after.nodes.items()}
    hosts = {key: one.host or key for key, one in after.nodes.items()}

    @cache  # few sets hold many shards
    def outline(voters: tuple[str, ...]) -> tuple[object, ...]:
        in_zones, on_hosts = [*map(zones.get, voters)], [*map(hosts.get, voters)]
        shared = sum(map(in_zones.count, in_zones)), sum(map(on_hosts.count, on_hosts))
        return shared, *sorted([states.get(one, "") for one in voters])

    kinds: dict[tuple[object, ...], list[ShardView]] = {}
    for shard in sorted(shards, key=attrgetter("data_bytes"), reverse=True):
        factors = before.factors.get(shard.keyspace), after.factors.get(shard.keyspace)
        kinds.setdefault((shard.id == META_SHARD, outline(shard.voters), factors), []).append(shard)
    return list(kinds.values())


def _settled(view: View, scenario: Scenario, kinds: Kinds) -> View:
    """A view with the first shard of each kind, where the schedulers leave it."""
    copy = View(scenario.thresholds, dict(scenario.factors))
    copy.now = view.now
    copy.put_nodes(scenario.nodes.values())
    settled = [_settle(copy, kind[0]) for kind in kinds]
    for shard in settled:
        copy.put_shard(shard)
    return copy


def _settle(view: View, shard: ShardView) -> ShardView:
    leader = next(filter(view.is_up, shard.voters), None)
    shard = ShardView(
        id=shard.id,
        keyspace=shard.keyspace,
        version=shard.version,
        conf=shard.conf,
        voters=shard.voters,
        leader=leader,
        data_bytes=shard.data_bytes,
    )
    for _ in range(PLANS_MAX):
        view.put_shard(shard)
        if (plan := next(chain(repair(view), drain(view), spread(view)), None)) is None:
            break
        shard = replace(shard, voters=plan.placement.nodes, leader=plan.placement.leader)
    view.drop_shard(shard.id)
    return shard


def _staying(view: View, nodes: Collection[str]) -> list[ShardView]:
    leaving = set(nodes)
    return sorted((one for one in view.shards.values() if not leaving.isdisjoint(one.voters)), key=attrgetter("id"))


def _removal_of(scenario: Scenario, node: NodeView) -> tuple[list[str], str]:
    """The ids and kvctl's arguments: of the node's whole host, if that is being drained."""
    members = (one for one in scenario.nodes.values() if one.health != Health.REMOVED)
    together = [one for one in members if node.host and one.host == node.host]
    if together and all(one.draining for one in together):
        return [one.id for one in together], f"--host {shlex.quote(node.host)}"
    return [node.id], node.name


def _weakening(old: View, new: View, shard: int) -> str | None:
    """The worst change to the shard, as the end of a sentence."""
    had, has = _voters(old, shard), _voters(new, shard)
    if len(has) < new.shards[shard].quorum and len(had) >= old.shards[shard].quorum:
        return "never have a majority again, and must be restored or recovered"
    fewer = f"have {len(has)} replicas instead of {len(had)}" if len(has) < len(had) else ""
    if fewer and len(has) == 1:
        return f"have 1 replica instead of {len(had)}, and be lost with its disk"
    places = zip(("node", "host", "zone"), _dependencies(had), _dependencies(has), strict=True)
    for place, depended, depends in places:
        if depends and not depended:
            return f"{fewer or f'depend on one {place}'}, and stop if {'one' if fewer else 'that'} {place} fails"
    return fewer or None


def _voters(view: View, shard: int) -> list[NodeView]:
    voters = [node for node in view.shards[shard].voters if not view.is_removed(node)]
    return [view.nodes.get(node) or NodeView(id=node, name="") for node in voters]


def _dependencies(voters: Sequence[NodeView]) -> Iterator[bool]:
    """Whether the failure of one node, of one host and of one zone can take the majority."""
    yield _holds_half(one.id for one in voters)
    yield _holds_half(one.host or one.id for one in voters)
    yield _holds_half(one.zone for one in voters)


def _holds_half(places: Iterable[str]) -> bool:
    counts = Counter(places)
    return 2 * max(counts.values(), default=0) >= counts.total()
