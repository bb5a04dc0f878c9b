"""Counts the leases of a node's replicas in the pool `leases`, from which its leaders admit new ones.

Every replica keeps a timer in memory for each lease. Followers cannot refuse them, so the pool can be overdrawn.
"""

from collections import Counter
from collections.abc import Mapping

from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica

COUNT_MS = 250
TIMER_BYTES = 400  # per lease


class LeaseMemory:
    """One per node. It counts again from time to time, so splits, snapshots and removals need not report to it."""

    def __init__(self, environment: Environment, replicas: Mapping[int, Replica]) -> None:
        self._pool = environment.memory.leases
        self._metrics = environment.metrics
        self._replicas = replicas
        self._counted: Counter[int] = Counter()  # by keyspace
        self._count_at_ms = 0
        self._steady_at: int | None = None  # the number of commits when a count last found no change

    def tick(self, now_ms: int) -> None:
        if now_ms < self._count_at_ms or self._metrics.commits == self._steady_at:
            return
        self._count_at_ms = now_ms + COUNT_MS
        counted: Counter[int] = Counter()
        for replica in self._replicas.values():
            if replica.state is not None and replica.state.leases.timers.elapsed:
                counted[replica.state.descriptor.keyspace] += len(replica.lease_clock.countdown.queue)
        for keyspace in counted.keys() | self._counted.keys():
            self._pool.add(keyspace, TIMER_BYTES * (counted[keyspace] - self._counted[keyspace]))
        if self._pool.used > self._pool.floor:
            self._pool.settle()
        self._steady_at = self._metrics.commits if counted == self._counted else None
        self._counted = counted
