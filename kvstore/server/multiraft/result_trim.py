"""Keeps the results that a node's shards store for retries within the pool `stored_results`.

Each shard's own limit is about 90 MB. The results are replicated state, so only a log entry can drop them: every
leader trims those of its shards that hold more than an equal part, oldest results first. Executed keys count
towards a shard's part, but cannot be trimmed; replica/key_memory.py bounds them.

Invariant: a result is evicted only after KEPT_MS, so a client's own retries and a running commit still find theirs.
"""

import math
from collections.abc import Callable, Collection, Mapping

from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.resources.pool import Hold
from kvstore.server.state.maintenance import RULES_0_5, TrimResults
from kvstore.server.state.shard import ShardState

CHECK_MS = 500
KEPT_MS = 30_000
LARGE_KEPT_MS = 2_000  # long enough for a failover; a later retry still learns that it was executed
TRIMMED_FRACTION = 16  # of a shard's sessions in one step
STEPS_MAX = 16  # per check


class ResultTrim:
    """One per node. `replicas` is the node's table, and `mark` schedules a replica for the next iteration."""

    def __init__(
        self, environment: Environment, replicas: Mapping[int, Replica], mark: Callable[[Replica], None]
    ) -> None:
        self._environment = environment
        self._replicas = replicas
        self._mark = mark
        self._counted = Hold(environment.memory.stored_results, "")  # followers cannot refuse them
        self._check_at_ms = 0
        self._fitted_at: int | None = None  # the number of operations applied when they last fitted the floor

    def tick(self, now_ms: int) -> None:
        environment = self._environment
        if now_ms < self._check_at_ms or environment.metrics.applies == self._fitted_at:
            return
        self._check_at_ms = now_ms + CHECK_MS
        held = [(one.state.sessions.memory_bytes, one, one.state) for one in self._replicas.values() if one.state]
        sizes, pool = [size for size, _, _ in held], self._counted.pool
        self._counted.resize(sum(sizes))
        environment.executed_bytes = sum([state.sessions.executed.size for _, _, state in held])
        if pool.used <= min(pool.floor, pool.total):  # more could lose their room, or expire, without a write
            self._fitted_at = environment.metrics.applies
            return
        pool.settle()
        part = _equal_part(sizes, environment.memory.results_room)
        steps = 0
        for size, replica, state in sorted(held, key=lambda one: -one[0]):
            if size and steps < STEPS_MAX and (step := _step(replica, state, too_large=size > part)) is not None:
                replica.maintainer.stage(state, step)
                self._mark(replica)
                steps += 1
                environment.metrics.result_trims += size > part


def _equal_part(sizes: Collection[int], total: int) -> float:
    """The size to which the largest must shrink for all to fit, which is infinite if they do."""
    for smaller, size in enumerate(sorted(sizes)):
        if size > (part := total // (len(sizes) - smaller)):
            return part
        total -= size
    return math.inf


def _step(replica: Replica, state: ShardState, *, too_large: bool) -> TrimResults | None:
    """An idle shard keeps even its expired results until the next entry, so those go whatever its size."""
    if not replica.may_propose or state.rules < RULES_0_5:
        return None
    if replica.maintainer.pending(TrimResults):
        return None
    sessions, now = state.sessions, replica.stamp_now()
    expired = now - sessions.limits.window_ms
    if expired >= sessions.ages_from and sessions.executed.expired_slots(expired):
        return TrimResults(0, 0)
    if not sessions.table:
        return None
    oldest = sessions.oldest_end(1)
    if not too_large:
        return TrimResults(0, 0) if oldest <= min(sessions.horizon(now), expired) else None
    if sessions.has_large_before(now - LARGE_KEPT_MS):
        return TrimResults(0, now - LARGE_KEPT_MS)
    if oldest > now - KEPT_MS:
        return None
    step_ms = sessions.limits.window_ms // 100  # at least, since one session may hold most of the results
    some = max(sessions.oldest_end(len(sessions.table) // TRIMMED_FRACTION), oldest + step_ms)
    return TrimResults(min(some, now - KEPT_MS), 0)
