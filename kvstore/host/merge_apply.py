"""How a shard that a merge has ended leaves this node: the reverse of a birth.

The target's replica applies the CommitMerge once the source's replica beside it has applied the PrepareMerge; in that
step the source is handed over, and is no replica of this node any more. On the disk both still stand as they were.
Durable before the next flush is a mark in the source's identity: by whom, and at which index of that one's log. The
flush writes the whole, and drops the source's image and sessions, in one transaction. Then the source's log is given
up, for a tombstone.

    crash before the flush   both live again; the target's replay comes to the CommitMerge, and it is done anew
    crash behind it          the mark, and the target's flushed index, tell at the start that a tombstone is missing

A target that was too far behind gets a snapshot of the whole instead. Then the source is marked before the installation
begins, and leaves once that has: from there on the target can't come to the CommitMerge any more. A crash in the middle
leaves a target that is incomplete, and the mark tells that the source is over. What was cut off the whole since may get
its snapshot first: as long as the target here has the merge to apply (`Lifecycle.is_awaited`), that is refused.

Invariant: a mark is written only when the merge is known to be committed, so a source that has one is over, whatever
           became of the target here.
Invariant: a source is handed over only when its log here is known to be committed up to the PrepareMerge, and that is
           applied. Its replica holds the entry (placement/execution/shard_merge waits for all of them), so it never has to wait
           for its own leader, who may be over: the CommitMerge itself tells what is committed there.
Invariant: whatever would take away the target's flushed state waits until what it has taken in is flushed.
Invariant: ranges of live replicas never overlap: the source goes in the step in which the target's range grows.
Called by: merges (through the environment), flush, lifecycle, snapshots.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from kvstore.host.core import HostCore
from kvstore.replica.environment import Environment
from kvstore.replica.replica import Replica
from kvstore.state.command import CommitMerge
from kvstore.storage.protocol import Done, LogWrite, ReplicaIdentity, nobody_waits

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Leaving:
    replica_id: int
    target: int  # group


class MergeApply:
    """The shards that others have taken in on this node, until the disk says so, too."""

    def __init__(self, core: HostCore, environment: Environment) -> None:
        self.core = core
        self.environment = environment
        self._unflushed: dict[int, Leaving] = {}  # by group: no flush has written yet that it is over

    def hand_over(self, target: Replica, commit: CommitMerge, index: int) -> Replica | None:
        """The source's replica, with its state, out of the host; None while it has not come so far."""
        group = commit.source.id
        source = self.core.replicas.get(group)
        if source is None or source.state is None or source.failed or source.installing or source.starting:
            return None
        if source.state.applied_index < commit.index:
            # Marked only if it can go on: it may have lost that entry, or be held itself, and a turn that brings
            # nothing would bring on the next one at once.
            if source.raw.learn_commit(index=commit.index, term=commit.term) and source.raw.has_ready():
                self.core.mark(source)
            return None
        assert source.state.merging is not None, f"shard {group} was thawed, and is to be taken in"
        self._take_out(source, target.group, index)
        self._leave(group, source.replica_id, target.group)
        return source

    def mark(self, sources: Sequence[Replica], target: int, index: int, done: Done) -> None:
        """A snapshot of the whole, at this index, is to be installed here, once this is durable. Then they `leave`."""
        for source in sources:
            self._take_out(source, target, index)
            source.end_requests("its shard has been merged into another one")
            source.state = None
        self.environment.log_store.submit([], done)

    def leave(self, sources: Sequence[Replica], target: int) -> None:
        """The installation has begun, durably."""
        for source in sources:
            self._leave(source.group, source.replica_id, target)

    def _take_out(self, source: Replica, target: int, index: int) -> None:
        group = source.group
        identity = msgspec.structs.replace(source.log.identity, absorbed_by=target, absorbed_at=index)
        source.log.identity = identity
        self.environment.log_store.submit([LogWrite(group=group, identity=identity)], nobody_waits)
        self.core.remove(group)
        self.core.tombstones[group] = source.replica_id
        logger.info("group %d: taken in by group %d", group, target)

    def _leave(self, group: int, replica_id: int, target: int) -> None:
        """The next flush drops its image and sessions."""
        self._unflushed[group] = Leaving(replica_id, target)
        self.environment.flush_wanted = True

    def unflushed_of(self, group: int) -> bool:
        """Whether this group has taken in another one here, or that one a third, and no flush has written it yet."""
        found = any(leaving.target == group for leaving in self._unflushed.values())
        self.environment.flush_wanted |= found
        return found

    # -- flush -----------------------------------------------------------------------------------------------------

    def to_drop(self) -> Sequence[int]:
        """Groups whose image and sessions go in the flush that is being made."""
        return tuple(self._unflushed)

    def on_flushed(self, groups: Sequence[int]) -> None:
        """The whole is on the disk: what is left of these groups is a tombstone."""
        for group in groups:
            self._write_tombstone(group, self._unflushed.pop(group).replica_id)

    def _write_tombstone(self, group: int, replica_id: int) -> None:
        self.core.tombstones[group] = replica_id
        identity = ReplicaIdentity(replica_id=replica_id, tombstone=True)
        self.environment.log_store.submit([LogWrite(group=group, identity=identity, destroy=True)], nobody_waits)

    # -- start -----------------------------------------------------------------------------------------------------

    def recover(self) -> set[int]:
        """At the start, before anything is loaded: the groups that are over, and not to be loaded."""
        identities = self.environment.log_store.groups()
        incomplete = self.environment.state_store.incomplete()
        merged = {
            group
            for group, identity in identities.items()
            if identity.absorbed_by in incomplete or self._is_flushed(identity, identities)
        }
        for group in merged:
            replica_id = identities[group].replica_id
            if group in self.environment.state_store.shards():
                self.core.tombstones[group] = replica_id
                self._leave(group, replica_id, identities[group].absorbed_by)
            else:
                self._write_tombstone(group, replica_id)
        return merged

    def _is_flushed(self, identity: ReplicaIdentity, identities: Mapping[int, ReplicaIdentity]) -> bool:
        """Whether the disk holds what came of it. The target may be over as well since."""
        if not identity.absorbed_by or identity.tombstone:
            return False
        target = identities[identity.absorbed_by]
        image = self.environment.state_store.shards().get(identity.absorbed_by)
        if image is not None:
            return image.applied_index >= identity.absorbed_at
        return target.tombstone or self._is_flushed(target, identities)
