"""Finishes the attempts whose coordinator has died or given up, in the shards that this node leads.

Invariant: a part is resolved only as its anchor has decided. Time determines when to ask, never the outcome.
"""

import asyncio
import contextlib
from collections.abc import Iterator

from kvstore.base.errors import KVError
from kvstore.base.shards import user_bounds
from kvstore.operations.two_phase import Attempt, CommitRecord, KeyRange
from kvstore.server.replica.replica import Replica
from kvstore.server.service.commit.finisher import Finisher, after
from kvstore.server.service.shards import Shards
from kvstore.server.state.deletion import LOCK_ID

SWEEP_SECONDS = 0.125
ABANDONED_SECONDS = 2.5  # the time that a coordinator has from its first lock until it sends Decide
UNANCHORED_SECONDS = 0.75  # a snapshot holds its lock for about one round trip; it blocks writes until it is gone
WORK_SECONDS = 2.0  # for one try
RUNNING_MAX = 1_024

_Key = tuple[int, bytes]  # shard and attempt


class Resolver:
    def __init__(self, shards: Shards, finisher: Finisher) -> None:
        self._shards = shards
        self._finisher = finisher
        self._due: dict[bytes, float] = {}  # by attempt, so that a split or merge does not restart the wait
        self._running: set[_Key] = set()

    async def run(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            self._sweep()

    def _sweep(self) -> None:
        """Followers keep time too, so that the wait overlaps the election after a leader's death."""
        now = after(0)
        earlier, self._due = self._due, {}
        overdue = []
        for replica, attempt, record in self._unfinished():
            wait = UNANCHORED_SECONDS if attempt.anchor is None else ABANDONED_SECONDS
            due = self._due[attempt.id] = earlier.get(attempt.id, now + wait * self._shards.timeout_scale)
            if due <= now and (shard := replica.leads) is not None and (shard.id, attempt.id) not in self._running:
                overdue.append((due, shard, attempt, record))
        overdue.sort(key=lambda one: one[0])
        for _, shard, attempt, record in overdue[: RUNNING_MAX - len(self._running)]:
            self._due[attempt.id] = now  # if this try fails, others go first
            self._running.add(key := (shard.id, attempt.id))
            self._shards.spawn(self._resolve(key, shard.keyspace, user_bounds(shard), attempt, record))

    def _unfinished(self) -> Iterator[tuple[Replica, Attempt, CommitRecord | None]]:
        groups = self._shards.environment.work.unresolved
        for group in list(groups):
            replica = self._shards.router.replica(group)
            locks = None if replica is None or replica.state is None else replica.state.locks
            if replica is None or locks is None or not (locks.parts or locks.commits):
                del groups[group]
                continue
            for record in locks.commits.values():
                yield replica, record.attempt, record
            for attempt_id, parts in locks.parts.items():
                if attempt_id not in locks.commits and attempt_id != LOCK_ID:
                    yield replica, parts[0].attempt, None

    async def _resolve(
        self, key: _Key, keyspace: int, bounds: KeyRange, attempt: Attempt, record: CommitRecord | None
    ) -> None:
        finisher, seconds = self._finisher, WORK_SECONDS * self._shards.timeout_scale
        with contextlib.suppress(KVError):  # the next sweep tries again
            if record is not None:
                receipts = await finisher.finish(keyspace, record, after(seconds))
            else:
                # An uncertain abort is safe: had the attempt committed, its record would outlive this part.
                decision = await finisher.settle(keyspace, attempt, after(seconds))
                receipts = await finisher.resolve(keyspace, attempt, decision.branch, [bounds], after(seconds))
            self._shards.environment.metrics.txn_resolved += receipts is not None
        self._running.remove(key)
