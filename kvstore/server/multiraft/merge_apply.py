"""Removes the source replica of a merge from this node, safely across crashes.

The target applies CommitMerge once the local source has applied PrepareMerge. That step removes the source from the
core and marks its stored identity with the target and the entry's index. The next flush writes the merged shard and
drops the source's image and sessions in one transaction. A tombstone then replaces the source's log.

    crash before the flush   both replicas are loaded, and the target replays CommitMerge
    crash after the flush    the mark and the target's flushed index show that the tombstone is missing

A lagging target may receive a snapshot of the merged shard instead. The source is then marked before the installation
starts and dropped afterwards, when the target can no longer reach CommitMerge. After a crash, the mark and the
incomplete target show that the source is obsolete. A snapshot of a shard that has since split off the merged one is
refused while the local target still needs the source (`Lifecycle.is_awaited`).

Invariant: a source is marked only when the merge is known to be committed, whatever happens to the local target.
Invariant: a source is handed over only after it has applied PrepareMerge. It needs no leader for that: every replica
           has the entry (placement/execution/shard_merge), and CommitMerge proves that it is committed.
Invariant: the target's flushed state is not removed until its merges are flushed.
Invariant: live ranges never overlap: the source is removed in the same step that extends the target.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.state.command import CommitMerge
from kvstore.storage.protocol import Done, LogWrite, ReplicaIdentity, nobody_waits

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Leaving:
    replica_id: int
    target: int  # group


class MergeApply:
    """Tracks merge sources until their removal is durable."""

    def __init__(self, core: MultiRaftCore, environment: Environment, on_gone: Callable[[int], None]) -> None:
        """`on_gone` gets each source's group once its tombstone is written."""
        self._on_gone = on_gone
        self.core = core
        self.environment = environment
        self._unflushed: dict[int, Leaving] = {}  # by group: sources whose removal is not flushed yet

    def hand_over(self, target: Replica, commit: CommitMerge, index: int) -> Replica | None:
        """Remove the source from the core and return it with its state. Return None if it is not ready."""
        group = commit.source.id
        source = self.core.replicas.get(group)
        if source is None or source.state is None or source.failed or source.installing or source.starting:
            return None
        if source.diverged:
            return None
        if source.state.applied_index < commit.index:
            # Mark it only if it can progress. If it lost the entry or waits for another merge, marking would make the
            # Ready loop spin.
            if source.raw.learn_commit(index=commit.index, term=commit.term) and source.raw.has_ready():
                self.core.mark(source)
            return None
        assert source.state.merging is not None, f"merge source {group} is not frozen"
        self._take_out(source, target.group, index)
        self._leave(group, source.replica_id, target.group)
        return source

    def mark(self, sources: Sequence[Replica], target: int, index: int, done: Done) -> None:
        """Mark sources that the target's snapshot at `index` replaces. Start installing in `done`, then call
        `leave`."""
        for source in sources:
            self._take_out(source, target, index)
            source.on_superseded()
        self.environment.log_store.submit([], done)

    def leave(self, sources: Sequence[Replica], target: int) -> None:
        """Schedule the sources for removal, once the start of the installation is durable."""
        for source in sources:
            self._leave(source.group, source.replica_id, target)

    def _take_out(self, source: Replica, target: int, index: int) -> None:
        group = source.group
        identity = msgspec.structs.replace(source.log.identity, absorbed_by=target, absorbed_at=index)
        source.log.identity = identity
        self.environment.log_store.submit([LogWrite(group=group, identity=identity)], nobody_waits)
        self.core.remove(group)
        self.core.tombstones[group] = source.replica_id
        logger.info("group %d: merged into group %d", group, target)

    def _leave(self, group: int, replica_id: int, target: int) -> None:
        """The next flush drops its image and sessions."""
        self._unflushed[group] = Leaving(replica_id, target)
        self.environment.flush_wanted = True

    def unflushed_of(self, group: int) -> bool:
        """Whether this group is the target of an unflushed merge. If so, request a flush."""
        found = any(leaving.target == group for leaving in self._unflushed.values())
        self.environment.flush_wanted |= found
        return found

    # -- flush -----------------------------------------------------------------------------------------------------

    def to_drop(self) -> Sequence[int]:
        """Groups whose image and sessions the next flush deletes."""
        return tuple(self._unflushed)

    def on_flushed(self, groups: Sequence[int]) -> None:
        """Write tombstones for the sources that a flush has dropped."""
        for group in groups:
            self._write_tombstone(group, self._unflushed.pop(group).replica_id)

    def _write_tombstone(self, group: int, replica_id: int) -> None:
        self.core.tombstones[group] = replica_id = max(replica_id, self.core.tombstones.get(group, 0))
        identity = ReplicaIdentity(replica_id=replica_id, tombstone=True)
        self.environment.log_store.submit([LogWrite(group=group, identity=identity, destroy=True)], nobody_waits)
        self._on_gone(group)

    # -- start -----------------------------------------------------------------------------------------------------

    def recover(self) -> set[int]:
        """Finish interrupted merges at startup. Return the source groups, which must not be loaded."""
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
        """Whether this source's merge is flushed. The target may itself have been merged or removed since."""
        if not identity.absorbed_by or identity.tombstone:
            return False
        target = identities[identity.absorbed_by]
        image = self.environment.state_store.shards().get(identity.absorbed_by)
        if image is not None:
            return image.applied_index >= identity.absorbed_at
        return target.tombstone or self._is_flushed(target, identities)
