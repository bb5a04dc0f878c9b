"""Crashes voters right after an election, to test that votes are durable."""

import asyncio
import random

from jepsen.faults.network import both_ways
from jepsen.sim.cluster import POLL_SECONDS
from jepsen.sim.faults.base import Attack, Fault
from jepsen.sim.latency_model import Pair
from kvstore.base.ids import META_SHARD

ELECTED_SECONDS_MAX = 5.0
LOOKS_A_POLL = 50


class KillVoter(Fault):
    """Isolates a leader. Once a successor wins, crashes its voters and isolates it, so that the restarted voters hold
    another election with the old leader. This affects all nodes, so it runs alone."""

    name = "kill-voter"
    seconds = (0.5, 3.0)

    def __init__(self, attack: Attack, rng: random.Random) -> None:
        super().__init__(attack, rng)
        self._cut: list[Pair] = []

    async def inject(self) -> object:
        cluster = self.cluster
        shard = self.rng.choice([META_SHARD, *cluster.shards()])
        before = cluster.leader(shard)
        if before is None or self.attack.busy or self.attack.losing or len(cluster.serving) < len(cluster.names):
            return None
        self.attack.busy.update(dict.fromkeys(cluster.names))
        self.targets = list(cluster.names)
        first = self._cut_off(before)
        try:
            after = await self._elected(shard, before)
            voters = [] if after is None else self._voters(shard, after)
            self._cut = [] if after is None else self._cut_off(after)  # includes the nodes about to be killed
            cluster.kill(*voters)
        finally:
            cluster.network.heal(first)
        cluster.start(*voters)
        return [shard, before, after, voters]

    async def heal(self) -> None:
        cut, self._cut = self._cut, []
        self.cluster.network.heal(cut)
        self.release()

    def _cut_off(self, name: str) -> list[Pair]:
        end = self.cluster.end_of(name)
        cut = [] if end is None else both_ways([end], self.cluster.ends())
        self.cluster.network.cut(cut)
        return cut

    async def _elected(self, shard: int, before: str) -> str | None:
        for _ in range(round(ELECTED_SECONDS_MAX / POLL_SECONDS) * LOOKS_A_POLL):
            leader = self.cluster.leader(shard)
            if leader not in (before, None):
                return leader
            await asyncio.sleep(POLL_SECONDS / LOOKS_A_POLL)
        return None

    def _voters(self, shard: int, leader: str) -> list[str]:
        """The other nodes that voted for it."""
        replicas = {name: replica for name, replica in self.cluster.replicas() if replica.group == shard}
        elected = replicas[leader]
        return [
            name
            for name, replica in replicas.items()
            if name != leader
            and replica.raw.term == elected.raw.term
            and replica.raw.status().vote == elected.replica_id
        ]


FAULTS: tuple[type[Fault], ...] = (KillVoter,)
