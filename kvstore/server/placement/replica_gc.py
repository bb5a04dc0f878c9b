"""Garbage collection of replicas that missed their own removal.

A removed replica normally finds out when it requests votes. That fails if it is a learner, if all the peers it knows
have also left the shard, or if it has stopped (`Replica.failed`). It would then occupy its range on this node forever
and block new replicas of that range.

So a node reports replicas that have had no leader for LEADERLESS_SECONDS, and the driver replies with those that were
removed. Two kinds are reported after only SUSPECT_SECONDS. A replica that lost log records never campaigns, and if it
lost a split, it blocks the other half's replica. A replica that learned that peers are gone may belong to a shard that
has moved or merged.

A replica is declared removed in three cases:

1. A descriptor of its shard with a higher `conf`, and no lower `version`, omits its node. Leaders report only applied
   descriptors, so the removal is committed and follows everything that the replica has applied. Replica ids are never
   reused, so it cannot become a member again. A descriptor from before its addition cannot have a higher `conf`.
2. It has no state, and so no `conf`, and the shard has a leader and no replica on its node. This is certain for a
   founder, whose id is never reassigned. An added replica might be unknown to the driver even after waiting
   LEADERLESS_SECONDS for its snapshot, but it has acknowledged nothing and is simply added again.
3. Its shard was merged away: one with a higher version contains its start key (state/merge.is_over). This does not
   apply if that shard has a replica on the same node, which will absorb or delete it. A majority of the target may
   still need its source replicas to apply the merge, and the replicas that have applied it may be lost.

Deletion then follows the usual path (`Replica.on_removed`): after a delay, tombstone first.

Invariant: a running replica is never reported if it leads, hibernates or had a leader within SUSPECT_SECONDS.
Called by: service (ReplicaCollector), driver (gone).
"""

from collections.abc import Iterable, Mapping

import msgspec

from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.ranges import Ranges
from kvstore.server.replica.replica import Replica

LEADERLESS_SECONDS = 300.0
SUSPECT_SECONDS = 15.0
LOOK_SECONDS = 5.0
AGAIN_SECONDS = 60.0
NAMED_MAX = 1_000  # in one report


class Orphan(msgspec.Struct, array_like=True, frozen=True):
    """A leaderless replica and its applied epoch. Without state, the epoch is (0, 0) and `start` is empty."""

    shard: int
    replica_id: int
    version: int
    conf: int
    start: bytes  # full key


def is_leaderless(replica: Replica) -> bool:
    """Whether the replica has no contact with a leader and is not installing a snapshot."""
    leaderless = bool(replica.failed) or not (replica.raw.asleep or replica.raw.hears_leader)
    return leaderless and not replica.installing


class ReplicaCollector:
    """Tracks how long each local replica has been leaderless."""

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas`: the node's replicas by group id."""
        self._replicas = replicas
        self._silent: dict[int, tuple[int, float]] = {}  # group -> (replica id, since when)
        self._look_at = 0.0
        self._report_at: dict[int, float] = {}  # group -> earliest time to report it again

    def look(self, now: float) -> tuple[Orphan, ...]:
        """Return the replicas to report at `now` (monotonic seconds); usually none."""
        if now < self._look_at:
            return ()
        self._look_at = now + LOOK_SECONDS
        before, self._silent = self._silent, {}
        for group, replica in self._replicas.items():
            if is_leaderless(replica):
                number, since = before.get(group, (0, now))
                self._silent[group] = (replica.replica_id, since if number == replica.replica_id else now)
        self._report_at = {group: at for group, at in self._report_at.items() if group in self._silent}
        return tuple(self._due(now))

    def _due(self, now: float) -> Iterable[Orphan]:
        named = 0
        for group, (replica_id, since) in self._silent.items():
            replica = self._replicas[group]
            suspect = (replica.raw.barred or replica.peers_gone) and replica.state is not None
            delay = SUSPECT_SECONDS if suspect else LEADERLESS_SECONDS
            due = now - since >= delay and self._report_at.get(group, 0.0) <= now
            if due and not replica.removed and named < NAMED_MAX:
                self._report_at[group] = now + AGAIN_SECONDS
                named += 1
                if replica.state is None:
                    yield Orphan(group, replica_id, 0, 0, b"")
                else:
                    descriptor = replica.state.descriptor
                    yield Orphan(group, replica_id, descriptor.version, descriptor.conf, descriptor.start)


def gone(
    node: str, orphans: Iterable[Orphan], shards: Mapping[int, ShardView], ranges: Ranges
) -> list[tuple[int, int]]:
    """Return (shard, replica id) for the node's orphans that leader reports prove to be removed."""
    found = []
    for orphan in orphans:
        holder = ranges.holder(orphan.start)
        if holder is not None and holder.id != orphan.shard and holder.version > orphan.version:
            if node not in holder.nodes:
                found.append((orphan.shard, orphan.replica_id))
            continue
        known = shards.get(orphan.shard)
        if known is None or known.version < orphan.version or known.conf <= orphan.conf:
            continue
        if not orphan.conf and known.leader is None:
            continue
        if node not in known.nodes:
            found.append((orphan.shard, orphan.replica_id))
    return found
