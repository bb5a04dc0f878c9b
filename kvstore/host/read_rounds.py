"""Which groups want a round for their reads, and which of their voters are asked.

A round needs the answers of a quorum, no more. Every further replica that is asked costs its node, and the leader's,
about as much as all the rest of the round. So only as many are asked as make a quorum, those that have answered
lately, other ones for other groups; and what has no answer for longer than answers take is put to all of them.

Invariant: whom a round is put to is a matter of speed alone. It counts when a quorum has answered, whoever that is.
Invariant: no round waits longer than ASK_ALL_MS_MAX, and a timer's lateness, for a replica while a quorum of others
           would answer.
Called by: host_core; host_driver, which has the timer. Pure.
"""

from __future__ import annotations

from collections.abc import Collection

from kvstore.host.liveness import Liveness
from kvstore.replica.replica import Replica
from raft import ConfState

ASK_ALL_MS = 5
"""Several times what a node of the same data centre takes."""
ASK_ALL_MS_MAX = 100
"""Even if all nodes are as slow as that: one that is gone must not cost more."""


class AnswerTime:
    """How long an answer may take before it is late: the mean, and eight times the mean deviation (TCP takes four,
    RFC 6298). Where all nodes are busy or far away, to ask more of them sooner would only make more work."""

    __slots__ = ("_deviation", "_mean", "late_ms")

    def __init__(self) -> None:
        self._mean = self._deviation = 0.0
        self.late_ms = float(ASK_ALL_MS)

    def add(self, took_ms: float) -> None:
        error = took_ms - self._mean
        self._mean += error / 8
        self._deviation += (abs(error) - self._deviation) / 4
        self.late_ms = min(max(ASK_ALL_MS, self._mean + 8 * self._deviation), ASK_ALL_MS_MAX)


def wants_round(replica: Replica) -> bool:
    """Whether a round is to begin for the reads that wait there."""
    stands_still = replica.failed or replica.installing or replica.starting
    return replica.reads.can_begin and not stands_still and not replica.holds_requests


class ReadRounds:
    """Of all groups of a node."""

    __slots__ = ("_asked", "_changes", "_in_flight", "_liveness", "_passed_over", "answer_time", "due")

    def __init__(self, liveness: Liveness) -> None:
        self.due: dict[int, Replica] = {}  # by group: reads wait for a round to begin
        self.answer_time = AnswerTime()
        self._liveness = liveness
        self._in_flight: dict[int, Replica] = {}  # by group: rounds were begun, and may have no answer yet
        self._passed_over: dict[str, int] = {}  # by node: when it left us without an answer, as a count of such events
        self._changes = 0  # counts those
        self._asked: dict[int, tuple[ConfState, int, frozenset[int]]] = {}  # by group, as of (membership, changes)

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
        """Replica ids that are a quorum together with the leader's. A round to them is taken to begin now."""
        group = replica.group
        self._in_flight[group] = replica
        conf = replica.raw.conf_state
        known = self._asked.get(group)
        if known is not None and known[0] is conf and known[1] == self._changes:
            return known[2]
        asked = self._fewest(replica)
        self._asked[group] = (conf, self._changes, asked)
        return asked

    def _fewest(self, replica: Replica) -> frozenset[int]:
        raw = replica.raw
        peers = raw.voter_peers
        spared: set[int] = set()
        for place in sorted(range(len(peers)), key=lambda place: self._cost(replica, peers, place), reverse=True):
            spared.add(peers[place])
            if not raw.has_quorum_without(spared):
                spared.discard(peers[place])
        return frozenset(peers) - spared

    def _cost(self, replica: Replica, peers: list[int], place: int) -> tuple[bool, int, int]:
        """Lower ones are asked first: who lives, has answered, and is next in turn in this group."""
        node = replica.node_of.get(peers[place], "")
        return not self._liveness.is_alive(node), self._passed_over.get(node, 0), (place + replica.group) % len(peers)

    def on_liveness(self) -> None:
        """Another node is there, or is not any more."""
        self._changes += 1

    def overdue(self, now_ms: int) -> list[Replica]:
        """Those whose rounds have waited too long: to be put to all voters. Who was asked is asked last from now on."""
        overdue = []
        for group, replica in list(self._in_flight.items()):
            rounds = replica.reads.rounds
            if not rounds:
                del self._in_flight[group]
            elif now_ms - next(iter(rounds.values())).began_ms >= self.answer_time.late_ms:
                del self._in_flight[group]  # from here on the heartbeats of the ticks do the same
                overdue.append(replica)
        if overdue:
            self._changes += 1
            for replica in overdue:
                known = self._asked.get(replica.group)
                for peer in known[2] if known is not None else ():
                    self._passed_over[replica.node_of.get(peer, "")] = self._changes
        return overdue

    @property
    def any_in_flight(self) -> bool:
        return bool(self._in_flight)
