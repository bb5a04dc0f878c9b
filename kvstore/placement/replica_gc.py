"""Replicas that hear no leader for long, or were stopped: whether they were removed meanwhile, is asked of the driver.

Members tell a removed replica so when it asks for votes. That fails where it never asks (a learner), and where all that
were members with it have left the shard, too, and are gone; and where it was stopped (`Replica.failed`), since then it
neither asks nor listens. Such a replica would keep its range on this node for ever, and no other replica of that range
could come here. So a node names those that have heard nobody for LEADERLESS_SECONDS in its report, and the answer names
those of them that are gone. One that has lost log records never asks for votes either, and a split that it has lost may
keep the other half's replica from being made here: it is named after SUSPECT_SECONDS. So is one that has heard of
others of its group that they are gone: they may all have left it, or have been taken in by a neighbour.

Safety: gone is who is not in a descriptor of the same shard with a higher `conf` than the replica has applied itself,
and no lower `version`. Descriptors are reported by leaders from what they have applied, so a majority has that change
in its log, and it lies behind what the replica has applied. Between the two the replica was removed, and a replica id
is used once: it never is a member again, whatever is added to this node later. A descriptor of before its addition has
no higher `conf`.
A replica without a state has no `conf` to compare with. It is gone if a shard that has a leader has none on its node. A
founder's id is never given again, so that is certain. One that was added may only be so new that the driver has not
heard of it, and has waited for its snapshot for LEADERLESS_SECONDS all the same: it has acknowledged nothing, and its
addition is made anew.
Gone are as well the replicas of a shard whose start another one of a higher version holds: a merge has ended it
(state/merge.is_over). But not where that one has a replica beside it, which takes it in, or clears it away, once it is
so far. Until then it may be needed: a majority of those that are to take it in may have it still to do, and who has
done it may be lost.
The replica then goes as one goes whom a member has told (`Replica.on_removed`): after a while, tombstone first.

Invariant: nobody is named who runs and leads, sleeps, or heard a leader within SUSPECT_SECONDS.
Called by: office (ReplicaCollector), driver (gone).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from kvstore.placement.model.ranges import Ranges
from kvstore.placement.model.view import ShardView
from kvstore.replica.replica import Replica

LEADERLESS_SECONDS = 300.0
SUSPECT_SECONDS = 15.0
LOOK_SECONDS = 5.0
AGAIN_SECONDS = 60.0
NAMED_MAX = 1_000  # in one report


class Orphan(msgspec.Struct, array_like=True, frozen=True):
    """A replica that hears nobody, with the epoch that it has applied; 0, 0 and no start where it has no state."""

    shard: int
    replica_id: int
    version: int
    conf: int
    start: bytes  # full key


def is_deaf(replica: Replica) -> bool:
    """Whether it hears no leader, and waits for no snapshot of one."""
    deaf = bool(replica.failed) or not (replica.raw.asleep or replica.raw.hears_leader)
    return deaf and not replica.installing


class ReplicaCollector:
    """Of one node: since when which of its replicas hear no leader."""

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas`: the host's, by group."""
        self._replicas = replicas
        self._silent: dict[int, tuple[int, float]] = {}  # group -> (replica id, since when)
        self._look_at = 0.0
        self._name_at: dict[int, float] = {}  # when it is to be named again

    def look(self, now: float) -> tuple[Orphan, ...]:
        """Those to be asked about at `now` (seconds of a clock that only rises); mostly none."""
        if now < self._look_at:
            return ()
        self._look_at = now + LOOK_SECONDS
        before, self._silent = self._silent, {}
        for group, replica in self._replicas.items():
            if is_deaf(replica):
                number, since = before.get(group, (0, now))
                self._silent[group] = (replica.replica_id, since if number == replica.replica_id else now)
        self._name_at = {group: at for group, at in self._name_at.items() if group in self._silent}
        return tuple(self._due(now))

    def _due(self, now: float) -> Iterable[Orphan]:
        named = 0
        for group, (replica_id, since) in self._silent.items():
            replica = self._replicas[group]
            suspect = (replica.raw.barred or replica.peers_gone) and replica.state is not None
            patience = SUSPECT_SECONDS if suspect else LEADERLESS_SECONDS
            due = now - since >= patience and self._name_at.get(group, 0.0) <= now
            if due and not replica.removed and named < NAMED_MAX:
                self._name_at[group] = now + AGAIN_SECONDS
                named += 1
                if replica.state is None:
                    yield Orphan(group, replica_id, 0, 0, b"")
                else:
                    descriptor = replica.state.descriptor
                    yield Orphan(group, replica_id, descriptor.version, descriptor.conf, descriptor.start)


def gone(
    node: str, orphans: Iterable[Orphan], shards: Mapping[int, ShardView], ranges: Ranges
) -> list[tuple[int, int]]:
    """(shard, replica id) of those on the node that are no members any more, by what leaders have reported."""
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
