"""Chooses the few sets of nodes on which shards should live.

Raft messages for one peer share a frame and an fsync, so a node works less when it has few peers. Two failures are also
less likely to meet in one shard. Nine equal nodes form three sets; ten form two, and four sets of the other four nodes.

Each node is due a *part*: the fraction of the shards that it should hold. `choose_sets` repeatedly takes a set, and
gives it as many shards as it can without making the remaining parts impossible to place.

Invariant: a set has each zone's and host's part of its replicas, rounded up or down, so it is spread as the parts are.
Invariant: each step permanently uses up the room of a node, host or zone, which bounds the number of sets.
Invariant: sets that already hold their shards are taken first, so a new driver keeps its predecessor's choice.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from heapq import nlargest
from itertools import accumulate, pairwise

Nodes = frozenset[str]
_Domain = tuple[str, ...]  # a zone, a host in a zone, or a node on a host

NOISE = 1e-6
NEGLIGIBLE = 0.025  # of its nodes' parts; a set with less would only make up for slightly different disks
KNOWN_PER_NODE = 4  # of the sets in use, only the fullest are candidates


class ReplicaSets:
    """The preferred sets for one replication factor."""

    def __init__(self, sets: Iterable[Nodes]) -> None:
        self.sets = frozenset(sets)
        self._of_node: dict[str, list[Nodes]] = {}
        for nodes in sorted(self.sets, key=sorted):
            for node in nodes:
                self._of_node.setdefault(node, []).append(nodes)

    def near(self, nodes: Nodes, keeping: str | None = None) -> list[Nodes]:
        """The sets that share a node with these, or that contain `keeping`."""
        return [one for node in ([keeping] if keeping else sorted(nodes)) for one in self._of_node.get(node, ())]

    def distance(self, nodes: Nodes, keeping: str | None = None) -> int:
        """How many replicas on these nodes have to move to reach a set, if the one on `keeping` stays."""
        return min([len(nodes - one) for one in self.near(nodes, keeping)], default=len(nodes))

    def gain(self, nodes: Nodes, away: str, to: str, keeping: str | None = None) -> int:
        """By how much moving one replica lowers the distance."""
        return self.distance(nodes, keeping) - self.distance(nodes - {away} | {to}, keeping)


def choose_sets(
    parts: Mapping[str, float], places: Mapping[str, tuple[str, str]], held: Mapping[Nodes, int]
) -> ReplicaSets:
    """`parts`: by node, each at most 1; they sum to the replication factor. `places`: each node's zone and host.
    `held`: the number of shards on each set now."""
    rest, total = _Rest(parts, places), max(1, sum(held.values()))
    usable = [nodes for nodes in held if nodes <= parts.keys()]
    known = nlargest(KNOWN_PER_NODE * len(parts), usable, key=held.__getitem__)
    chosen: list[Nodes] = []
    while parts and rest.shards > NOISE:
        rooms = rest.rooms([*known, *rest.possible_sets()])
        if not rooms:
            break  # only rounding errors are left
        known = [nodes for nodes in known if nodes in rooms]
        best = max(rooms, key=lambda nodes: (min(1.0, held.get(nodes, 0) / total / rooms[nodes]), rooms[nodes]))
        rest.take(best, rooms[best])
        if rooms[best] >= NEGLIGIBLE * min(parts[node] for node in best):
            chosen.append(best)
    return ReplicaSets(chosen)


class _Rest:
    """The fraction of the shards that has no set yet, and what each zone, host and node is still due."""

    def __init__(self, parts: Mapping[str, float], places: Mapping[str, tuple[str, str]]) -> None:
        self.shards = 1.0
        self._factor = round(sum(parts.values()))
        ordered = sorted(parts, key=lambda node: (places[node], node))
        self._domains = {node: (places[node][:1], places[node], (*places[node], node)) for node in ordered}
        self._due: dict[_Domain, float] = {}
        for node, domains in self._domains.items():
            for domain in domains:
                self._due[domain] = self._due.get(domain, 0.0) + parts[node]
        self._least = {domain: int(due + NOISE) for domain, due in self._due.items()}  # replicas of each shard

    def take(self, nodes: Nodes, shards: float) -> None:
        self.shards -= shards
        for node in nodes:
            for domain in self._domains[node]:
                self._due[domain] -= shards

    def rooms(self, candidates: Iterable[Nodes]) -> dict[Nodes, float]:
        """The largest fraction of all shards that each set can take, for those that can take any."""
        tightest = sorted((self._room(domain, 0), domain) for domain in self._due)
        rooms = {}
        for nodes in candidates:
            inside = Counter([domain for node in nodes for domain in self._domains[node]])
            outside = next((room for room, domain in tightest if domain not in inside), self.shards)
            room = min(self.shards, outside, *[self._room(domain, count) for domain, count in inside.items()])
            if room > NOISE:
                rooms[nodes] = room
        return rooms

    def _room(self, domain: _Domain, replicas: int) -> float:
        """How many more shards may have this many replicas in the domain."""
        least = self._least[domain]
        with_one_more = self._due[domain] - least * self.shards
        return with_one_more if replicas == least + 1 else self.shards - with_one_more if replicas == least else 0.0

    def possible_sets(self) -> Iterator[Nodes]:
        """Sets that have room. Lay the parts end to end, zone by zone, and take the nodes that lie one unit apart."""
        nodes = list(self._domains)
        ends = list(accumulate(max(0.0, self._due[self._domains[node][-1]]) / self.shards for node in nodes))
        for low, high in pairwise(sorted({0.0, 1.0, *(end % 1 for end in ends)})):
            if (high - low) * self.shards > NOISE:
                offset = (low + high) / 2
                yield frozenset(nodes[bisect_right(ends, offset + k, hi=len(ends) - 1)] for k in range(self._factor))
