"""What a round does: some steps, and then a promotion. No step waits for the pair to settle, unless that is its job.

A follower that is stopped and a disk that is full stay so, also in later rounds, until the operator needs them.
"""

import random
from dataclasses import dataclass
from typing import Literal

Kind = Literal["switch", "undo", "failover", "live-failover", "rollback"]
"""
switch         The active site is demoted, and the other one promoted.
undo           The active site is demoted, and promoted again.
failover       The active site is killed. It returns after the other one's promotion.
live-failover  The active site runs on during the other one's promotion.
rollback       The active site restarts from a copy that lacks a stored cut, and the other one is promoted.
"""
Action = Literal[
    "write",  # until the standby would have entries to delete
    "await-cut",  # of any keyspace, since the active site's promotion
    "await-archive",  # until it has every write that has been acknowledged
    "settle",  # until the standby has them
    "start-follower",
    "slow-follower",  # so that the large keyspace's next base takes many seconds
    "stop-follower",
    "restart",  # all nodes at once, and the follower
    "fill-disk",
    "copy",  # the data directories, as a snapshot of the machines does
    "roll-back",  # to the last copy
    "promote-early",  # without --failover, although nothing is demoted
    "check-promotion",  # the dry run
]
Side = Literal["active", "standby"]  # as the round begins
Step = tuple[Action, Side]


@dataclass(frozen=True, slots=True)
class Round:
    kind: Kind
    before: tuple[Step, ...] = ()
    between: tuple[Step, ...] = ()  # after a demotion, and before the promotion

    def __str__(self) -> str:
        def listed(word: str, steps: tuple[Step, ...]) -> str:
            return f" {word} {', '.join(map(' '.join, steps))}" if steps else ""

        return self.kind + listed("after", self.before) + listed("around", self.between)


_KINDS: dict[Kind, int] = {"switch": 8, "undo": 2, "failover": 5, "live-failover": 3, "rollback": 2}
_WAITS: dict[tuple[Step, ...], int] = {
    (): 4,
    (("await-cut", "active"),): 4,
    (("await-archive", "active"),): 1,
    (("settle", "standby"),): 1,
}
_BEFORE: dict[Step, int] = {
    ("start-follower", "active"): 2,
    ("start-follower", "standby"): 1,
    ("slow-follower", "standby"): 5,
    ("stop-follower", "active"): 3,
    ("stop-follower", "standby"): 3,
    ("restart", "active"): 2,
    ("restart", "standby"): 1,
    ("fill-disk", "active"): 4,
    ("fill-disk", "standby"): 2,
    ("copy", "active"): 3,
    ("copy", "standby"): 3,
    ("roll-back", "standby"): 2,
    ("promote-early", "standby"): 4,
    ("check-promotion", "standby"): 1,
}
_BETWEEN: tuple[Step, ...] = (
    ("restart", "active"),
    ("restart", "standby"),
    ("copy", "active"),
    ("roll-back", "standby"),
)


def _weighted[T](rng: random.Random, weights: dict[T, int], count: int = 1) -> list[T]:
    return rng.choices(list(weights), list(weights.values()), k=count)


def draw(rng: random.Random) -> Round:
    (kind,), (wait,) = _weighted(rng, _KINDS), _weighted(rng, _WAITS)
    before = (*wait, *_weighted(rng, _BEFORE, rng.randint(0, 3)))
    if kind not in ("switch", "undo") or rng.random() < 0.7:
        return Round(kind, before)
    steps: tuple[Step, ...] = (*_BETWEEN, ("roll-back", "active")) if kind == "switch" else _BETWEEN
    return Round(kind, before, (rng.choice(steps),))
