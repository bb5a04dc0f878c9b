"""Performance targets relative to etcd, and whether a run met them."""

from __future__ import annotations

import operator
import statistics
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from benchmarks.compare.results import BULK, MIXES, OWN, WEB, Run, Turn

PEER = "etcd"
LEASE = "kvstore-lease"


@dataclass(frozen=True, slots=True)
class Goal:
    """A ratio to a peer in the same round: a minimum for the rate, a maximum for any other `figure`."""

    about: str
    phase: str
    workload: str
    callers: int  # 0: of a bulk load
    target: float
    stretch: float | None = None
    figure: str = "rate"
    of: str = OWN
    peer: str = PEER


GOALS = (
    Goal("puts/s, 1 caller", MIXES, "put", 1, 0.6, 1.0),
    Goal("puts/s, 64 callers", MIXES, "put", 64, 2.0, 3.0),
    Goal("puts/s, 256 callers", MIXES, "put", 256, 3.5, 5.0),
    Goal("puts/s, 1,000 callers", MIXES, "put", 1_000, 3.0, 4.0),
    Goal("linearizable gets with ReadIndex, 64 callers", MIXES, "get", 64, 5.0, 8.0),
    Goal("linearizable gets with ReadIndex, 1,000 callers", MIXES, "get", 1_000, 6.0, 10.0),
    Goal("linearizable gets with a leader lease, 64 callers", MIXES, "get", 64, 8.0, None, of=LEASE),
    Goal("linearizable gets with a leader lease, 1,000 callers", MIXES, "get", 1_000, 8.0, None, of=LEASE),
    Goal("puts over HTTP/1.1, wrk with 64 connections", WEB, "put", 64, 1.5),
    Goal("gets over HTTP/1.1, wrk with 64 connections", WEB, "get", 64, 1.5),
    Goal("bulk load, keys/s", BULK, "bulk", 0, 5.0),
    Goal("bulk load relative to a single LMDB", BULK, "bulk", 0, 0.1, peer="lmdb"),
    Goal("CPU of all servers per put, 256 callers (at most)", MIXES, "put", 256, 1.0, figure="server_cpu_each"),
)
FAILOVER_TARGET, FAILOVER_STRETCH = 1 / 2, 1 / 3


@dataclass(frozen=True, slots=True)
class Verdict:
    about: str
    keys: int  # 0: does not matter
    ratio: float
    target: float
    stretch: float | None
    at_most: bool

    @property
    def word(self) -> str:
        good: Callable[[float, float], bool] = operator.le if self.at_most else operator.ge
        if not good(self.ratio, self.target):
            return "missed"
        return "met" if self.stretch is None or not good(self.ratio, self.stretch) else "stretch target met"


def verdicts(run: Run) -> Iterator[Verdict]:
    """Yield a verdict for each target that the run measured."""
    for goal in GOALS:
        for cell in run.cells(goal.phase):
            if (cell.workload, cell.callers) != (goal.workload, goal.callers):
                continue
            ratio = run.ratio(cell, goal.peer, _figure(goal.figure), of=goal.of)
            if ratio is not None:
                at_most = goal.figure != "rate"
                yield Verdict(goal.about, cell.keys, ratio, goal.target, goal.stretch, at_most)
    ours, theirs = run.failover.get(OWN), run.failover.get(PEER)
    if ours and theirs:
        ratio = statistics.median(ours) / statistics.median(theirs)
        about = "failover time (at most)"
        yield Verdict(about, 0, ratio, FAILOVER_TARGET, FAILOVER_STRETCH, at_most=True)


def _figure(name: str) -> Callable[[Turn], float]:
    return operator.attrgetter(name)
