"""A disk that hangs, or is much slower than the others' disks: this node hands its leaderships to nodes that are well.

A leader needs its own disk for nothing that its followers can't do: entries are committed by a majority, which may be
all the others. But what it applies waits in memory for the disk, and once that is full it refuses writes, for as long
as it leads. So it goes while all is well.

Where all disks are slow, nothing would be won: a slow leader is better than none, and than one after the other. So
leaderships are handed over only where a majority without this node has made durable within a second what this disk
has not in two. (A write waits for the commit under way and then for its own: twice as long as one commit, at worst.)

Nothing keeps this node from campaigning: its vote for itself has to be durable before it asks for others, so it comes
too late wherever somebody else can be elected. The placement driver gives it no leaderships until it has been well for
a while.

Only the log is watched. The state's commits take long whenever there is much to write, on all replicas alike; and both
are on one disk.
Called by: host_driver.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

from kvstore.host.core import HostCore
from kvstore.replica.environment import Environment
from kvstore.replica.replica import Replica

logger = logging.getLogger(__name__)

SLOW_MS = 2_000  # that a write has waited for the log's disk
LOOK_MS = SLOW_MS // 2  # between two looks; so long the others have to make a write durable
HAND_OVER_MS = 5_000  # between two attempts to be rid of leaderships: writes wait during one
WELL_MS = 10_000  # without a slow write, until the disk counts as well again


class SlowDisk:
    """Looks at the log's disk of one host, and acts."""

    def __init__(self, core: HostCore, environment: Environment) -> None:
        self._core = core
        self._environment = environment
        self._look_at_ms = 0
        self._hand_over_at_ms = 0  # not before
        self._well_at_ms = 0
        # What was led here at the last look, group -> (term, last index). None: the disk kept up then.
        self._led: dict[int, tuple[int, int]] | None = None

    def tick(self, now_ms: int) -> None:
        if now_ms < self._look_at_ms:
            return
        self._look_at_ms = now_ms + LOOK_MS
        environment = self._environment
        waits_ms = environment.log_store.wait_seconds * 1_000
        led, self._led = self._led, self._look() if waits_ms > LOOK_MS else None
        # Seen at two looks, or it may just be this process that has stood still.
        if led is not None and waits_ms > SLOW_MS:
            self._well_at_ms = now_ms + WELL_MS
            if not environment.disk_slow:
                environment.disk_slow = True
                logger.warning("the disk is slow: a write has waited for %.1f s", waits_ms / 1_000)
            if now_ms >= self._hand_over_at_ms and self._hand_over(led):
                self._hand_over_at_ms = now_ms + HAND_OVER_MS
        elif environment.disk_slow and now_ms >= self._well_at_ms:
            environment.disk_slow = False
            logger.warning("the disk is well again")

    def _look(self) -> dict[int, tuple[int, int]]:
        return {
            replica.group: (replica.raw.term, replica.raw.last_index)
            for replica in self._core.replicas.values()
            if replica.is_leader
        }

    def _hand_over(self, led: dict[int, tuple[int, int]]) -> bool:
        """Whether there was anybody to take something. `led`: as it was LOOK_MS ago."""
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
    """Of the voters that have not made durable all up to `index`."""
    progress = leader.raw.status().progress
    for voter in leader.raw.voter_peers:
        if progress[voter].match < index:
            yield leader.node_of.get(voter, "")
