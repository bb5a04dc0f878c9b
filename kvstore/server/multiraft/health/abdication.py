"""Transfers an unhealthy node's leaderships to healthier peers, without the placement driver.

If all nodes are unwell, transfers only cause churn. So a successor must be healthier by its own vitals, and must have
persisted what the leader had a second ago. That also covers a peer that has not yet noticed its own slow disk.
Behind slow links no peer has, so the leader instead holds writes back until the successor has caught up.

Invariant: no leadership goes to a node with damage, which would have to pass it on again.
Invariant: a transfer blocks writes, so the pause between a group's attempts grows.
"""

from collections.abc import Collection, Iterator

from kvstore.base.health import Ailment, Severity, Vitals, severity_of
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.replica.replica import Replica

PAUSE_MS_MIN = 2_000
PAUSE_MS_MAX = 64_000
SLOWER = 4  # under heavy load all flushes and round trips are long, so one counts as slow only beside a quarter of it
SLOW_LINK_TIMEOUTS = 30  # election timeouts that a transfer may take
_HEALTHY = Vitals()  # stands for a release that sends none


class Abdication:
    """Call `mark` at every check of the node's health, after `hand_over`."""

    def __init__(self, core: MultiRaftCore) -> None:
        self._core = core
        self._marks: dict[int, tuple[int, int]] = {}  # by group: (term, last index) at the last check
        self._attempts: dict[int, tuple[int, int, int]] = {}  # by group: (term, pause, time of the next attempt)

    def _leaders(self) -> list[Replica]:
        return [replica for replica in self._core.replicas.values() if replica.is_leader]

    def mark(self, *, unwell: bool) -> None:
        """Note how far the peers must have come by the next check. A healthy node does not visit its groups."""
        self._marks = {one.group: (one.raw.term, one.raw.last_index) for one in self._leaders()} if unwell else {}
        self._attempts = {group: one for group, one in self._attempts.items() if group in self._marks}

    def hand_over(self, now_ms: int, own: Vitals) -> bool:
        """Return whether any transfer has started."""
        leaders, ailments = self._leaders(), own.acute
        behind = {node for leader in leaders for node in self._nodes_behind(leader)}
        peers = {node for leader in leaders for node in leader.node_of.values()}
        unfit = {node for node in peers if not self._may_succeed(node, own)}
        timeouts = SLOW_LINK_TIMEOUTS if Ailment.SLOW_LINK in ailments else 1
        if timeouts == 1:
            unfit |= behind
        handed = False
        for leader in leaders:
            raw = leader.raw
            term, pause_ms, due_ms = self._attempts.get(leader.group, (0, 0, 0))
            if term == raw.term and now_ms < due_ms:
                continue
            if leader.has_damage and severity_of(ailments) < Severity.FAILING:
                continue  # multiraft/damage/repair tries its followers in turn
            if Ailment.SLOW_LOG in ailments and not raw.has_quorum_without(self._unable_to_persist(leader, behind)):
                continue  # nothing can be written whoever leads, and this leader still serves reads
            but = [peer for peer in raw.voter_peers if leader.node_of.get(peer, "") in unfit]
            if leader.transfer_away(but=but, timeouts=timeouts):
                pause_ms = min(2 * pause_ms, PAUSE_MS_MAX) if term == raw.term else PAUSE_MS_MIN
                self._attempts[leader.group] = raw.term, pause_ms, now_ms + pause_ms
                self._core.mark(leader)
                handed = True
        return handed

    def would_hand_over(self, leader: Replica, target: int, own: Vitals) -> bool:
        """What `hand_over` would do on the voter `target` if it led the group, judged by its vitals and this node's."""
        theirs = self._core.environment.health.peers.get(leader.node_of.get(target, ""))
        if theirs is None or not theirs.acute:
            return False
        absent = self._core.hibernation.absent(leader)
        if Ailment.SLOW_LOG in theirs.acute and not leader.raw.has_quorum_without([target, *absent]):
            return False
        others = {leader.node_of.get(peer, "") for peer in leader.raw.voter_peers if peer != target}
        return _is_fitter(own, theirs) or any(self._may_succeed(node, theirs) for node in others - {*theirs.missing})

    def _may_succeed(self, node: str, sick: Vitals) -> bool:
        vitals = self._core.environment.health.peers.get(node, _HEALTHY)
        return self._core.liveness.is_alive(node) and _is_fitter(vitals, sick)

    def _nodes_behind(self, leader: Replica) -> Iterator[str]:
        """Nodes of the voters that have not persisted what the leader had at the last check."""
        term, index = self._marks.get(leader.group, (0, 0))
        if leader.raw.term == term:
            behind = (peer for peer in leader.raw.voter_peers if not leader.raw.has_stored(peer, index))
            yield from (leader.node_of.get(peer, "") for peer in behind)

    def _unable_to_persist(self, leader: Replica, behind: Collection[str]) -> list[int]:
        absent = self._core.hibernation.absent(leader)
        return [leader.replica_id, *absent, *(peer for peer, node in leader.node_of.items() if node in behind)]


def _is_fitter(vitals: Vitals, sick: Vitals) -> bool:
    """Whether a node with the first vitals may take over from one with the second."""
    flushes_alike = Ailment.SLOW_FLUSH in sick.acute and SLOWER * vitals.flush_ms > sick.flush_ms
    links_alike = sick.acute == (Ailment.SLOW_LINK,) and SLOWER * vitals.round_trip_ms > sick.round_trip_ms
    is_better = vitals.severity < severity_of(sick.acute) and not (flushes_alike or links_alike)
    return is_better and Ailment.DAMAGE not in vitals.ailments
