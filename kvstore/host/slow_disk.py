"""Transfers leaderships away from a node whose disk is stalled or much slower than its peers' disks.

Followers can commit without the leader's disk, but the leader's unflushed state then fills its memory until it refuses
writes. The transfer happens before that point.

If all disks are slow, transfers only cause churn. So a leadership moves only if a quorum without this node persisted
within one second what the local disk has not in two. (A write may wait for two commits: the running one and its own.)

The node may still campaign, but must persist its own vote first, so healthy nodes win. The placement driver gives it no
leaderships until its disk has recovered.

Only log writes are timed. State flushes use the same disk, but are slow on every replica under heavy load.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

from kvstore.host.core import HostCore
from kvstore.replica.environment import Environment
from kvstore.replica.replica import Replica

logger = logging.getLogger(__name__)

SLOW_MS = 2_000  # a log write pending for this long means that the disk is slow
LOOK_MS = SLOW_MS // 2  # interval between checks, and the time that peers get to persist an entry
HAND_OVER_MS = 5_000  # interval between transfer attempts, each of which blocks writes
WELL_MS = 10_000  # time without a slow write after which the disk counts as recovered


class SlowDisk:
    """Monitors the log write latency of one host."""

    def __init__(self, core: HostCore, environment: Environment) -> None:
        self._core = core
        self._environment = environment
        self._look_at_ms = 0
        self._hand_over_at_ms = 0  # earliest time of the next attempt
        self._well_at_ms = 0
        # Groups led at the last check: group -> (term, last index). None if the disk was keeping up.
        self._led: dict[int, tuple[int, int]] | None = None

    def tick(self, now_ms: int) -> None:
        if now_ms < self._look_at_ms:
            return
        self._look_at_ms = now_ms + LOOK_MS
        environment = self._environment
        waits_ms = environment.log_store.wait_seconds * 1_000
        led, self._led = self._led, self._look() if waits_ms > LOOK_MS else None
        # Require two consecutive checks, because one could be caused by a pause of this process.
        if led is not None and waits_ms > SLOW_MS:
            self._well_at_ms = now_ms + WELL_MS
            if not environment.disk_slow:
                environment.disk_slow = True
                logger.warning("the disk is slow: a log write has been pending for %.1f s", waits_ms / 1_000)
            if now_ms >= self._hand_over_at_ms and self._hand_over(led):
                self._hand_over_at_ms = now_ms + HAND_OVER_MS
        elif environment.disk_slow and now_ms >= self._well_at_ms:
            environment.disk_slow = False
            logger.warning("disk latency is back to normal")

    def _look(self) -> dict[int, tuple[int, int]]:
        return {
            replica.group: (replica.raw.term, replica.raw.last_index)
            for replica in self._core.replicas.values()
            if replica.is_leader
        }

    def _hand_over(self, led: dict[int, tuple[int, int]]) -> bool:
        """Start transfers to healthy peers, and return whether any started. `led` is from the previous check."""
        core = self._core
        replicas = [replica for replica in core.replicas.values() if replica.is_leader]
        behind: set[str] = set()
        for replica in replicas:
            term, index = led.get(replica.group, (0, 0))
            if replica.raw.term == term:
                behind.update(_nodes_behind(replica, index))
        handed = False
        for replica in replicas:
            excluded = [replica.replica_id]
            for voter in replica.raw.voter_peers:
                node = replica.node_of.get(voter, "")
                if node in behind or not core.liveness.is_alive(node):
                    excluded.append(voter)
            if replica.raw.has_quorum_without(excluded) and replica.transfer_away(but=excluded):
                core.mark(replica)
                handed = True
        return handed


def _nodes_behind(leader: Replica, index: int) -> Iterator[str]:
    """Nodes of the voters that have not persisted the log up to `index`."""
    progress = leader.raw.status().progress
    for voter in leader.raw.voter_peers:
        if progress[voter].match < index:
            yield leader.node_of.get(voter, "")
