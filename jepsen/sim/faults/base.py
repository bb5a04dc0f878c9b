"""What a fault is, and what all of them share so that the sum of them stays survivable.

Invariant: after `mend` nothing of the fault is left; what to do, to whom and for how long is drawn from its generator.
Invariant: nodes are struck so that a majority is left alone, but by what strikes all of them; so there is work to see.
Invariant: one node at a time has lost something that it had acknowledged, or is removed with what it has, and all are
    whole again before the next one may; once the files of a node are damaged no other one loses anything in that run,
    since damage may be found late. The store promises to survive the loss of a minority, not of one after the other
    faster than it can copy.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

from jepsen.sim.cluster import SimCluster, until
from jepsen.sim.convergence import WHOLE_SECONDS_MAX, Floors, missing
from jepsen.sim.node import SimNode
from kvstore.base.ids import META_SHARD


class Attack:
    """What the faults of a run share. Dicts for their order."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.busy: dict[str, None] = {}  # nodes under some fault
        self.losing: dict[str, None] = {}  # that have lost something, or will have
        self.damaged: str | None = None  # whose files were damaged: that may be found at any time later

    def may_lose(self, name: str | None = None) -> bool:
        """Whether this node, or one that is not there yet, may lose what it has."""
        return not self.losing and self.damaged in (None, name)

    async def regain(self, name: str) -> None:
        """Until it, which has lost something, and all others are whole. Raises SimulationError."""
        floors: Floors = {}

        def lacking() -> str | None:
            self.cluster.check()
            self.cluster.start(name)  # somebody else may have killed it meanwhile, and leaves it to this fault
            why = missing(self.cluster, floors)
            return None if why is None else f"what {name} has lost is not made anew: {why}"

        await until(lacking, seconds=WHOLE_SECONDS_MAX)
        self.losing.pop(name, None)


class Fault:
    """One strike."""

    name = "?"
    seconds = (0.5, 6.0)
    """How long it lasts."""

    def __init__(self, attack: Attack, rng: random.Random) -> None:
        self.attack = attack
        self.cluster = attack.cluster
        self.rng = rng
        self.struck: list[str] = []
        self.took_effect = True  # False: it was refused, or got no answer, or came when there was nothing to break

    async def strike(self) -> object:
        """What was done, as JSON; None if nothing could be."""
        raise NotImplementedError

    async def mend(self) -> None:
        self.release()

    def release(self) -> None:
        """Whoever kills all leaves those that are under another fault to that one: they run when it is over."""
        for name in self.struck:
            self.attack.busy.pop(name, None)
        self.cluster.start(*self.struck)
        self.struck = []

    def pick(self, count: int = 1, among: Iterable[str] | None = None) -> list[str]:
        busy = self.attack.busy
        room = (len(self.cluster.names) - 1) // 2 - len(busy)
        free = [name for name in (self.cluster.running if among is None else among) if name not in busy]
        self.struck = self.rng.sample(free, max(0, min(count, room, len(free))))
        busy.update(dict.fromkeys(self.struck))
        return self.struck

    def lose(self, among: Iterable[str] | None = None) -> str | None:
        """One that may lose what it has, if no other one has and is not whole yet."""
        names = self.cluster.running if among is None else among
        picked = self.pick(1, [name for name in names if self.attack.may_lose(name)])
        self.attack.losing.update(dict.fromkeys(picked))
        return picked[0] if picked else None

    def some_leader(self) -> str | None:
        shard = self.rng.choice([META_SHARD, *self.cluster.shards()])
        return self.cluster.leader(shard)

    def through(self) -> tuple[str, SimNode] | None:
        """Some node that can be asked."""
        serving = self.cluster.serving
        name = self.rng.choice(serving) if serving else ""
        node = self.cluster.machines[name].node if name else None
        return None if node is None else (name, node)
