"""Tracks which groups need a ReadIndex round, and selects the voters to contact.

Each extra voter costs about as much as the rest of the round. So a round goes to a minimal quorum of responsive voters,
and to all voters only if a reply is late. The groups of a node prefer the same peers, so that they share probes.

Invariant: the selection affects only latency. Any quorum confirms a round.
Invariant: a round waits at most ASK_ALL_MS_MAX, plus timer delay, before it is sent to all voters.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from kvstore.server.multiraft.liveness import Liveness
from kvstore.server.replica.replica import Replica
from raft import ConfState

ASK_ALL_MS = 5
"""Several round trips within a data centre."""
ASK_ALL_MS_MAX = 100
"""Bounds the delay that a dead voter causes, even when all nodes are slow."""
CONSOLIDATED_MAX = 64
"""With more groups than this, nearly every peer is needed by one of them."""


class AnswerTime:
    """Estimates when a reply is late: the mean plus eight mean deviations (TCP uses four, RFC 6298). If all nodes are
    busy or distant, contacting more of them sooner would only add load."""

    __slots__ = ("_deviation", "_mean")

    def __init__(self) -> None:
        self._mean = self._deviation = 0.0

    def add(self, took_ms: float) -> None:
        error = took_ms - self._mean
        self._mean += error / 8
        self._deviation += (abs(error) - self._deviation) / 4

    @property
    def bound_ms(self) -> float:
        return self._mean + 8 * self._deviation

    @property
    def late_ms(self) -> float:
        return min(max(ASK_ALL_MS, self.bound_ms), ASK_ALL_MS_MAX)


def wants_round(replica: Replica) -> bool:
    """Whether the replica has waiting reads and may start a round."""
    stands_still = replica.failed or replica.installing or replica.starting or replica.opening
    return replica.reads.can_begin and not stands_still and not replica.holds_requests


class ReadRounds:
    """The due and in-flight rounds of all groups on a node."""

    __slots__ = ("_asked", "_changes", "_in_flight", "_liveness", "_new", "_passed_over", "answer_time", "due")

    def __init__(self, liveness: Liveness) -> None:
        self.due: dict[int, Replica] = {}  # by group: reads wait for a round to begin
        self.answer_time = AnswerTime()
        self._liveness = liveness
        self._in_flight: dict[int, Replica] = {}  # by group: replicas with possibly unanswered rounds
        self._passed_over: dict[str, int] = {}  # by node: the value of `_changes` when its reply was last overdue
        self._changes = 0  # counts overdue rounds and liveness changes; invalidates `_asked`
        self._asked: dict[int, tuple[ConfState, int, dict[int, str]]] = {}  # by group: (conf, `_changes`, voters)
        self._new = False  # `_asked` has gained an entry since `consolidate`

    def want(self, replica: Replica) -> None:
        self.due[replica.group] = replica

    def take_due(self) -> list[Replica]:
        due, self.due = self.due, {}
        return list(due.values())

    def drop(self, group: int) -> None:
        self.due.pop(group, None)
        self._in_flight.pop(group, None)
        self._asked.pop(group, None)

    def whom_to_ask(self, replica: Replica) -> Collection[int]:
        """Return replica ids that form a quorum with the leader, and record the round as in flight."""
        self._in_flight[replica.group] = replica
        return self.quorum(replica)

    def quorum(self, replica: Replica) -> dict[int, str]:
        """The fewest voters that form a quorum with the leader: replica id -> node."""
        conf = replica.raw.conf_state
        known = self._asked.get(replica.group)
        if known is not None and known[0] is conf and known[1] == self._changes:
            return known[2]
        asked = self._fewest(replica)
        self._asked[replica.group] = (conf, self._changes, asked)
        self._new = True
        return asked

    def consolidate(self, replicas: Mapping[int, Replica]) -> None:
        """Stop asking a node if its groups can all use nodes that are asked anyway. Call once per tick.

        No group moves to a node that is down, or whose reply was the last to be overdue.
        """
        if not self._new or len(self._asked) > CONSOLIDATED_MAX:
            return
        self._new = False
        asked = {
            replica: voters
            for group, (conf, changes, voters) in self._asked.items()
            if changes == self._changes and (replica := replicas.get(group)) is not None
            if replica.is_leader and conf is replica.raw.conf_state
        }
        users = Counter([node for voters in asked.values() for node in voters.values()])
        latest = max(self._passed_over.values(), default=-1)
        usable = {node for node in users if self._liveness.is_alive(node) and self._passed_over.get(node) != latest}
        for node in sorted(users, key=users.__getitem__):
            others = usable - {node}
            moved = {one: self._fewest(one, others) for one, voters in asked.items() if node in voters.values()}
            if all([others.issuperset(voters.values()) for voters in moved.values()]):
                usable = others
                asked |= moved
        for replica, voters in asked.items():
            self._asked[replica.group] = (replica.raw.conf_state, self._changes, voters)

    def _fewest(self, replica: Replica, preferred: Collection[str] = ()) -> dict[int, str]:
        raw, own = replica.raw, replica.environment.node
        nodes = {peer: replica.node_of.get(peer, "") for peer in raw.voter_peers}
        spared: set[int] = set()
        costs = {peer: (node not in preferred, self._cost(node, own)) for peer, node in nodes.items()}
        for peer in sorted(nodes, key=costs.__getitem__, reverse=True):
            spared.add(peer)
            if not raw.has_quorum_without(spared):
                spared.discard(peer)
        return {peer: node for peer, node in nodes.items() if peer not in spared}

    def _cost(self, node: str, own: str) -> tuple[bool, int, bool, str]:
        """Sort key, lowest first: live nodes, then responsive ones, then this node's successors in the ring of ids."""
        return not self._liveness.is_alive(node), self._passed_over.get(node, 0), node < own, node

    def pass_over(self, nodes: Collection[str]) -> None:
        """Give the lowest priority to nodes whose replies are overdue."""
        self._changes += 1
        self._passed_over.update(dict.fromkeys(nodes, self._changes))

    def on_liveness(self) -> None:
        """Invalidate the selections after a node's liveness changed."""
        self._changes += 1

    def overdue(self, now_ms: int) -> list[Replica]:
        """Return the replicas with overdue rounds, and give the voters that they contacted the lowest priority."""
        overdue = []
        for group, replica in list(self._in_flight.items()):
            rounds = replica.reads.rounds
            if not rounds:
                del self._in_flight[group]
            elif now_ms - next(iter(rounds.values())).began_ms >= self.answer_time.late_ms:
                del self._in_flight[group]  # periodic heartbeats handle further retries
                overdue.append(replica)
        if overdue:
            asked = [self._asked[replica.group][2] for replica in overdue if replica.group in self._asked]
            self.pass_over([node for voters in asked for node in voters.values()])
        return overdue

    @property
    def any_in_flight(self) -> bool:
        return bool(self._in_flight)
