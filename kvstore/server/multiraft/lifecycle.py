"""Creates, loads, rebuilds and destroys the replicas of a node.

Invariant: a replica's identity is durable before it sends a message.
Invariant: a tombstone is durable before the replica's data is deleted, and its replica id is never admitted again.
Invariant: ranges on a node never overlap, including ranges that are being installed or deleted.
Invariant: the log and state stores do not commit atomically together. If a crash during a snapshot installation leaves
           the flushed state ahead of the log, the log is reset to the state's position.
"""

import logging
from collections.abc import Callable, Collection, Iterable

from msgspec.structs import replace

from kvstore.base.damage import STATE_FILE, Repair
from kvstore.base.errors import DamagedRecord
from kvstore.base.shards import ShardDescriptor
from kvstore.server.multiraft import ranges
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.multiraft.merge_apply import MergeApply
from kvstore.server.multiraft.replica_factory import forget_log, make_lost, make_replica
from kvstore.server.multiraft.split_apply import SplitApply
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.losses import OutcomeUnknown
from kvstore.server.replica.membership import image_conf_state
from kvstore.server.replica.replica import Replica
from kvstore.server.state.history import History, Settings
from kvstore.server.state.merge import is_over, may_have_absorbed
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import FOUNDING_INDEX, FOUNDING_TERM, decode_meta, encode_meta
from kvstore.storage.errors import DirectoryLost, FileDamaged
from kvstore.storage.protocol import GroupLog, LogWrite, ReplicaIdentity, ShardImage, nobody_waits
from raft import ConfState, HardState
from raft.errors import LogCompacted, LogUnavailable

logger = logging.getLogger(__name__)

EVERY_REPLICA = 1 << 62  # the replica id in the tombstone of a deleted keyspace's group


class Lifecycle:
    """Creates, loads and destroys the replicas of a node."""

    def __init__(self, core: MultiRaftCore, environment: Environment) -> None:
        self.core = core
        self.environment = environment
        self.split_apply = SplitApply(core, environment)
        self.merge_apply = MergeApply(core, environment, self.split_apply.on_parent_gone)
        core.applier.hand_over = self.merge_apply.hand_over
        self._admitting: set[int] = set()

    # -- start -----------------------------------------------------------------------------------------------------

    def load_all(self) -> None:
        """Load all stored replicas in group order, and finish interrupted deletions."""
        self.core.rollback.on_start()
        self.split_apply.on_start(self.environment.log_store.groups().values())
        merged = self.merge_apply.recover()
        for group, identity in sorted(self.environment.log_store.groups().items()):
            if group in merged:
                continue
            if identity.tombstone:
                self.core.tombstones[group] = identity.replica_id
                self._finish_destruction(group)
            elif not self._awaits_replay(group, identity):
                self.core.add(self._load(group))
        for group in tuple(self.environment.state_store.incomplete()):
            if group not in self.environment.log_store.groups():  # a split child with no replica on this node
                self._finish_destruction(group)

    def found(
        self,
        descriptor: ShardDescriptor,
        conf_state: ConfState,
        *,
        etcd: Settings | None = None,
        done: Callable[[], None],
    ) -> None:
        """Write the initial state and log of a bootstrap replica without starting it. Safe to repeat after a crash.

        All founders must write identical state, so the timestamp is 0. With local clock readings, one replica could
        reject an entry as too old while another applies it.

        The shard of an etcd keyspace starts with its settings, so no write or split can precede them.
        """
        environment = self.environment
        place = descriptor.replica_on(environment.node)
        assert place is not None
        state = ShardState.create(
            descriptor.id,
            descriptor,
            conf_state,
            applied_index=FOUNDING_INDEX,
            applied_term=FOUNDING_TERM,
            stamp=0,
            store=environment.state_store,
        )
        write = LogWrite(
            group=descriptor.id,
            identity=ReplicaIdentity(
                replica_id=place.replica_id, damaged_at=self.core.rollback.mark_for_new(conf_state)
            ),
            reset=(FOUNDING_INDEX, FOUNDING_TERM),
            hard_state=HardState(term=FOUNDING_TERM, commit=FOUNDING_INDEX),
        )
        image = state.image()
        if etcd is not None:
            meta = replace(decode_meta(image.meta), revision=1, settings=etcd, history=History.empty(descriptor, 0))
            image = replace(image, meta=encode_meta(meta))
        environment.state_store.create_shard(descriptor.id, image, lambda: environment.log_store.submit([write], done))

    def _awaits_replay(self, group: int, identity: ReplicaIdentity) -> bool:
        """Whether this is an unflushed split child whose state the parent's log replay will recreate."""
        store = self.environment.state_store
        if not identity.parent or group in store.shards() or group in store.incomplete():
            return False
        return self.split_apply.load(group, identity)

    def _load(self, group: int) -> Replica:
        environment = self.environment
        image = environment.state_store.shards().get(group)
        if group in environment.state_store.incomplete():
            logger.warning("group %d: snapshot installation was interrupted; waiting for a new snapshot", group)
            return make_lost(self.environment, group)
        if image is None and environment.log_store.groups()[group].parent:
            logger.warning("group %d: unflushed state cannot be replayed; waiting for a snapshot", group)
            return make_lost(self.environment, group)
        damaged_at = environment.log_store.groups()[group].damaged_at
        log = environment.log_store.open_group(group, verify_from=0 if image is None else image.applied_index)
        if log.first_index() - 1 > (0 if image is None else image.applied_index):
            text = f"the state of group {group} is older than the start of its log: {STATE_FILE} has lost writes"
            raise DirectoryLost(text, file=STATE_FILE)
        if image is None:  # admitted, but has not received a snapshot
            return make_replica(self.environment, group, log, None)
        if log.identity.damaged_at != damaged_at:
            lost = f"the log entries after index {log.last_index()} are lost"
            environment.disk_health.add(environment.log_store.damaged_file, group, lost, Repair.REBUILDING)
        if not _holds(log, image):
            environment.log_store.submit(
                [LogWrite(group=group, reset=(image.applied_index, image.applied_term))], nobody_waits
            )
        self.split_apply.recover_commit_index(group, log)
        log.conf_state = image_conf_state(image)
        if log.identity.damaged_at:
            logger.warning(
                "group %d: log records after index %d are lost; voting is suspended until the replica catches up",
                group,
                log.last_index(),
            )
        damage: DamagedRecord | None = None
        try:
            sessions = environment.state_store.sessions(group)
        except DamagedRecord as error:
            sessions, damage = {}, error
        replica = make_replica(
            self.environment, group, log, ShardState.load(group, image, sessions, environment.state_store)
        )
        if isinstance(damage, FileDamaged):
            raise damage
        if damage is not None:
            assert replica.state is not None
            replica.report_damage(damage)
            try:
                replica.losses.require_only_copy(replica.state, damage)
                replica.losses.load_intact_sessions(replica.state)
            except DamagedRecord:
                replica.stop_for_rebuild("damaged data on disk", witness=True)
            except OutcomeUnknown as error:
                replica.stop_for_rebuild(error.reason, witness=True)
        return replica

    # -- while running ---------------------------------------------------------------------------------------------

    def found_late(
        self,
        descriptor: ShardDescriptor,
        conf_state: ConfState,
        *,
        etcd: Settings | None = None,
        done: Callable[[], None],
    ) -> bool:
        """Bootstrap and start a replica of a new keyspace's first shard. Return False if the group is already known."""
        group, environment = descriptor.id, self.environment
        if descriptor.keyspace in environment.deleted_keyspaces or group in self.core.tombstones:
            return False
        if group in self._admitting or group in self.core.replicas or group in environment.log_store.groups():
            return False
        assert not ranges.overlapping(self.core, group, descriptor.start, descriptor.end), (
            "a new keyspace overlaps a local shard"
        )
        self._admitting.add(group)  # excludes concurrent creation of this group's replica

        def written() -> None:
            self._admitting.discard(group)
            self.core.add(self._load(group))
            done()

        self.found(descriptor, conf_state, etcd=etcd, done=written)
        return True

    def admit(self, group: int, replica_id: int) -> None:
        """Create an empty replica, which the leader's snapshot will fill."""
        if group in self._admitting or self.core.tombstones.get(group, 0) >= replica_id:
            return
        if group in self.split_apply.awaiting_replay:
            return  # the parent's replay will recreate its state
        old = self.core.replicas.get(group)
        if old is not None:
            if old.replica_id >= replica_id or old.installing:
                return  # already admitted, or busy with a snapshot; the leader retries
            if self.must_keep(group):
                return
            self.destroy(old)  # it missed its removal, and the node has been added again
        if group in self.environment.state_store.incomplete():
            return  # the old replica's data is still being deleted; the leader retries
        self._admitting.add(group)
        identity = ReplicaIdentity(replica_id=replica_id, damaged_at=self.core.rollback.mark_for_new(ConfState()))

        def durable() -> None:
            self._admitting.discard(group)
            if group not in self.core.replicas:
                log = self.environment.log_store.open_group(group, verify_from=0)
                self.core.add(make_replica(self.environment, group, log, None))
                logger.info("group %d: created replica %d; waiting for a snapshot", group, replica_id)

        self.environment.log_store.submit([LogWrite(group=group, identity=identity, reset=(0, 0))], durable)

    def reload_without_state(self, replica: Replica) -> Replica:
        """Replace a replica with an empty one after an aborted snapshot installation."""
        group = replica.group
        replica.end_requests("the replica is being restored from the leader")
        if self.core.replicas.get(group) is replica:
            self.core.remove(group)
        log = replica.log
        forget_log(self.environment, group, log)
        log.conf_state = ConfState()
        fresh = make_replica(self.environment, group, log, None)
        fresh.learn_nodes(replica.node_of.items())
        if replica.removed:
            fresh.on_removed()
        self.core.add(fresh)
        return fresh

    def rebuild(self, replica: Replica) -> None:
        """Drop a corrupt replica's data, so that the leader sends a snapshot.

        The log is dropped before the state, because it must never outlive its base state. A crash in between leaves a
        replica that cannot vote and detects the corruption again.
        """
        group, log, state = replica.group, replica.log, replica.state
        if state is None or group in self._admitting or self.must_keep(group):
            return
        store = self.environment.state_store
        descriptor = state.descriptor
        self._admitting.add(group)  # excludes concurrent creation of this group's replica
        self.core.remove(group)
        replica.drop_state()
        logger.warning("group %d: dropping the corrupt replica's data; the leader will send a snapshot", group)

        def forgotten() -> None:
            store.destroy_shard(group, descriptor.start, descriptor.end, dropped)

        def dropped() -> None:
            self._admitting.discard(group)
            log.conf_state = ConfState()
            fresh = make_replica(self.environment, group, log, None)
            fresh.learn_nodes(replica.node_of.items())
            self.core.add(fresh)

        forget_log(self.environment, group, log, forgotten)

    def is_returning(self, group: int) -> bool:
        """Whether a group that has no replica at the moment is about to get one."""
        return group in self._admitting or group in self.split_apply.awaiting_replay

    def is_flushed_first(self, replicas: Iterable[Replica], start: bytes, end: bytes) -> bool:
        """Request a flush and return True if discarding the range's unflushed changes would stall the event loop.
        Return False if no flush would write them or the disk is full."""
        environment = self.environment
        store = environment.state_store
        if environment.disk_full or store.may_forget(start, end):
            return False
        if not store.flushing and not any(one.state is not None and one.state.dirty for one in replicas):
            return False
        environment.flush_wanted = True
        return True

    def purge(self, group: int) -> bool:
        """Destroy whatever this node has of a group, and refuse all its future replicas. Return False if it is busy."""
        if group in self._admitting or group in self.merge_apply.to_drop() or self.must_keep(group):
            return False
        replica = self.core.replicas.get(group)
        if replica is None:
            self.split_apply.awaiting_replay.pop(group, None)
            self._write_tombstone(group, EVERY_REPLICA, None)
            return True
        shard = None if replica.state is None else replica.state.descriptor
        if replica.installing or (shard is not None and self.is_flushed_first([replica], shard.start, shard.end)):
            return False
        self.destroy(replica, up_to_id=EVERY_REPLICA)
        return True

    def destroy(self, replica: Replica, *, up_to_id: int = 0) -> None:
        """Destroy a removed replica: write its tombstone, then delete its data in bounded steps."""
        group = replica.group
        self.core.remove(group)
        replica.end_requests("the replica was removed from this node")
        state = replica.state
        bounds = None if state is None else (state.descriptor.start, state.descriptor.end)
        replica.drop_state()
        self.split_apply.on_parent_gone(group)
        logger.info("group %d: destroying local replica %d", group, replica.replica_id)
        self._write_tombstone(group, max(replica.replica_id, up_to_id), bounds)

    def _write_tombstone(self, group: int, replica_id: int, bounds: tuple[bytes, bytes] | None) -> None:
        self.core.tombstones[group] = replica_id
        identity = ReplicaIdentity(replica_id=replica_id, tombstone=True)

        def tombstone_durable() -> None:
            store = self.environment.state_store
            held = bounds or store.incomplete().get(group)  # left by an aborted snapshot installation
            if held is not None:
                store.destroy_shard(group, *held, nobody_waits)

        self.environment.log_store.submit([LogWrite(group=group, identity=identity, destroy=True)], tombstone_durable)

    def _finish_destruction(self, group: int) -> None:
        """Finish a deletion that a crash interrupted."""
        store = self.environment.state_store
        bounds = store.incomplete().get(group)
        image = store.shards().get(group)
        if bounds is None and image is not None:
            descriptor = ShardState.load(group, image, {}, store).descriptor
            bounds = (descriptor.start, descriptor.end)
        if bounds is not None:
            store.destroy_shard(group, *bounds, nobody_waits)

    def must_keep(self, group: int) -> bool:
        """Whether the group's data may not be dropped yet. A diverged replica's leaves only with the node's files."""
        replica = self.core.replicas.get(group)
        return (replica is not None and replica.raw.diverged) or self.is_needed_by_replay(group)

    def is_needed_by_replay(self, group: int) -> bool:
        """Whether crash recovery still needs the group's stored range to replay an unflushed split or merge, as parent,
        child or merge target. If so, request a flush."""
        return (
            self.split_apply.is_unflushed(group)
            or self.split_apply.unflushed_of(group)
            or self.merge_apply.unflushed_of(group)
        )

    def destroy_empty(self, groups: Collection[int]) -> None:
        """Destroy the empty replicas of shards that a merge target reports as merged. Without a descriptor they could
        never be recognized as obsolete, and would block other replicas forever."""
        for group in groups:
            replica = self.core.replicas.get(group)
            if replica is not None and replica.state is None and not replica.installing:
                self.destroy(replica)

    def superseded_by(self, newer: ShardDescriptor) -> list[Replica]:
        """Local replicas that `newer`'s epoch proves merged away. They remain when the target skips the merge by
        installing a snapshot. Replicas still needed to replay a split or merge are excluded."""
        return [
            replica
            for replica in self.core.replicas.values()
            if replica.state is not None
            and is_over(replica.state.descriptor, newer)
            and not self._has_children_to_come(replica)
        ]

    def is_awaited(self, source: Replica, leaving: Collection[int]) -> bool:
        """Whether the local left neighbour, unless it is in `leaving`, still needs this source to apply their merge."""
        assert source.state is not None
        descriptor = source.state.descriptor
        for other in self.core.replicas.values():
            state = other.state
            if state is None or state.descriptor.end != descriptor.start or other.group in leaving:
                continue
            if not (other.failed or other.removed) and not may_have_absorbed(state.absorbed, descriptor):
                return True
        return False

    def _has_children_to_come(self, replica: Replica) -> bool:
        """A stopped replica replays no split, and once its shard is merged away, no leader is left to rebuild it."""
        parents = [identity.parent for identity in self.split_apply.awaiting_replay.values()]
        return (replica.group in parents and not replica.failed) or self.must_keep(replica.group)


def _holds(log: GroupLog, image: ShardImage) -> bool:
    """Whether the log continues from the flushed state."""
    try:
        return log.term(image.applied_index) == image.applied_term
    except LogCompacted, LogUnavailable:
        return False
