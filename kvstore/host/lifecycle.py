"""How replicas come to be on this node, are loaded after a restart, and are destroyed.

Invariant: a replica's identity is durable before its first message leaves.
Invariant: a tombstone is durable before any of the replica's data is deleted; its replica id never rises again.
Invariant: ranges of replicas on a node never overlap, also with ranges that are being installed or deleted.
Invariant: two environments are never atomic together. Where the flushed state is ahead of the log (a crash between a
           snapshot's last transaction and the log's reset), the log is reset to the state's position.
Called by: host_driver, snapshots.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable

from kvstore.base.errors import DamagedRecord
from kvstore.base.shards import ShardDescriptor
from kvstore.host import ranges
from kvstore.host.core import HostCore
from kvstore.host.merge_apply import MergeApply
from kvstore.host.replica_factory import forget_log, make_lost, make_replica
from kvstore.host.split_apply import SplitApply
from kvstore.replica.environment import Environment
from kvstore.replica.membership import image_conf_state
from kvstore.replica.replica import Replica
from kvstore.state.merge import is_over, may_have_absorbed
from kvstore.state.shard import ShardState
from kvstore.state.shard_meta import FOUNDING_INDEX, FOUNDING_TERM
from kvstore.storage.protocol import GroupLog, LogWrite, ReplicaIdentity, ShardImage, nobody_waits
from raft import ConfState, HardState
from raft.errors import LogCompacted, LogUnavailable

logger = logging.getLogger(__name__)


class Lifecycle:
    """Creates, loads and destroys the replicas of a host."""

    def __init__(self, core: HostCore, environment: Environment) -> None:
        self.core = core
        self.environment = environment
        self.split_apply = SplitApply(core, environment)
        self.merge_apply = MergeApply(core, environment)
        core.applier.hand_over = self.merge_apply.hand_over
        self._admitting: set[int] = set()

    # -- start -----------------------------------------------------------------------------------------------------

    def load_all(self) -> None:
        """Every replica that the disk knows, in the order of the groups."""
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
            if group not in self.environment.log_store.groups():  # a split's child that was never to be here
                self._finish_destruction(group)

    def found(self, descriptor: ShardDescriptor, conf_state: ConfState, *, done: Callable[[], None]) -> None:
        """Write the first state and log of a founding replica; nothing runs yet. May be done again after a crash.

        Every founder writes the same state. So it has no stamp: that of this node's own clock would be another one than
        the others', and would let the same entry be refused as too old by one replica and be done by another.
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
        environment.state_store.create_shard(descriptor.id, image, lambda: environment.log_store.submit([write], done))

    def _awaits_replay(self, group: int, identity: ReplicaIdentity) -> bool:
        """A child of a split of which nothing was flushed: its parent's replay is to make its state."""
        store = self.environment.state_store
        if not identity.parent or group in store.shards() or group in store.incomplete():
            return False
        return self.split_apply.load(group, identity)

    def _load(self, group: int) -> Replica:
        environment = self.environment
        image = environment.state_store.shards().get(group)
        if group in environment.state_store.incomplete():
            logger.warning(
                "group %d: an installation of a snapshot was cut off; it is to be healed by the leader", group
            )
            return make_lost(self.environment, group)
        if image is None and environment.log_store.groups()[group].parent:
            logger.warning("group %d: the state was never flushed, and can't be made anew", group)
            return make_lost(self.environment, group)
        if image is None:  # admitted, and no snapshot came yet
            log = environment.log_store.open_group(group, verify_from=0)
            return make_replica(self.environment, group, log, None)
        log = environment.log_store.open_group(group, verify_from=image.applied_index)
        if not _holds(log, image):
            environment.log_store.submit(
                [LogWrite(group=group, reset=(image.applied_index, image.applied_term))], nobody_waits
            )
        self.split_apply.recover_commit_index(group, log)
        log.conf_state = image_conf_state(image)
        if log.identity.damaged_at:
            logger.warning(
                "group %d: log records behind index %d are lost; no vote from here until the leader has healed it",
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
        if damage is not None:
            replica.mark_corrupt(damage)
        return replica

    # -- while running ---------------------------------------------------------------------------------------------

    def found_late(self, descriptor: ShardDescriptor, conf_state: ConfState, *, done: Callable[[], None]) -> bool:
        """Found a replica of a new keyspace's first shard, and run it; False: one is here, was here, or comes to be."""
        group, environment = descriptor.id, self.environment
        if group in self._admitting or group in self.core.replicas or group in environment.log_store.groups():
            return False
        assert not ranges.overlapping(self.core, group, descriptor.start, descriptor.end), (
            "the range of a new keyspace is nobody's"
        )
        self._admitting.add(group)  # nobody else may make a replica of the group meanwhile

        def written() -> None:
            self._admitting.discard(group)
            self.core.add(self._load(group))
            done()

        self.found(descriptor, conf_state, done=written)
        return True

    def admit(self, group: int, replica_id: int) -> None:
        """A leader writes to a replica that is to be here: make an empty one, which its snapshot will fill."""
        if group in self._admitting or self.core.tombstones.get(group, 0) >= replica_id:
            return
        if group in self.split_apply.awaiting_replay:
            return  # a log without its state, for which the parent's replay is awaited
        old = self.core.replicas.get(group)
        if old is not None:
            if old.replica_id >= replica_id or old.installing:
                return  # an installation ends, or is given up; the leader asks again
            if self.is_needed_by_replay(group):
                return
            self.destroy(old)  # removed while it was not listening, and added again
        if group in self.environment.state_store.incomplete():
            return  # the old one's data is still being deleted; the leader asks again
        self._admitting.add(group)
        identity = ReplicaIdentity(replica_id=replica_id, damaged_at=self.core.rollback.mark_for_new(ConfState()))

        def durable() -> None:
            self._admitting.discard(group)
            if group not in self.core.replicas:
                log = self.environment.log_store.open_group(group, verify_from=0)
                self.core.add(make_replica(self.environment, group, log, None))
                logger.info("group %d: replica %d is admitted and waits for its snapshot", group, replica_id)

        self.environment.log_store.submit([LogWrite(group=group, identity=identity, reset=(0, 0))], durable)

    def reload_without_state(self, replica: Replica) -> Replica:
        """An installation broke off and left no usable state: begin as a replica that is to be healed."""
        group = replica.group
        replica.end_requests("the replica is being restored from the leader")
        if self.core.replicas.get(group) is replica:
            self.core.remove(group)
        log = replica.log
        forget_log(self.environment, group, log)
        log.conf_state = ConfState()
        fresh = make_replica(self.environment, group, log, None)
        fresh.node_of.update(replica.node_of)
        if replica.removed:
            fresh.on_removed()
        self.core.add(fresh)
        return fresh

    def rebuild(self, replica: Replica) -> None:
        """Its disk gave back damage, and another replica leads: drop all that is here and be healed by a snapshot.

        First the log, as lost, then the state: a crash in between leaves a replica that is barred from voting and finds
        its damage anew. It must never have a log without the state that the log goes on from.
        """
        group, log, state = replica.group, replica.log, replica.state
        if state is None or group in self._admitting or self.is_needed_by_replay(group):
            return
        store = self.environment.state_store
        descriptor = state.descriptor
        self._admitting.add(group)  # nobody else may make a replica of the group meanwhile
        self.core.remove(group)
        self.drop_state(replica)
        logger.warning("group %d: what is damaged here is dropped; the leader will send a snapshot", group)

        def forgotten() -> None:
            store.destroy_shard(group, descriptor.start, descriptor.end, dropped)

        def dropped() -> None:
            self._admitting.discard(group)
            log.conf_state = ConfState()
            fresh = make_replica(self.environment, group, log, None)
            fresh.node_of.update(replica.node_of)
            self.core.add(fresh)

        forget_log(self.environment, group, log, forgotten)

    def is_flushed_first(self, replicas: Iterable[Replica], start: bytes, end: bytes) -> bool:
        """Whether a range that these replicas leave has to wait: so many of its changes are not flushed yet that to
        forget them would hold the loop up. Not where no flush would take them, nor where there is no room for one."""
        environment = self.environment
        store = environment.state_store
        if environment.disk_full or store.may_forget(start, end):
            return False
        if not store.flushing and not any(one.state is not None and one.state.dirty for one in replicas):
            return False
        environment.flush_wanted = True
        return True

    def destroy(self, replica: Replica) -> None:
        """The replica is no member any more: tombstone first, then the data, in bounded steps."""
        group = replica.group
        self.core.remove(group)
        self.core.tombstones[group] = replica.replica_id
        replica.end_requests("the replica was removed from this node")
        state = replica.state
        bounds = None if state is None else (state.descriptor.start, state.descriptor.end)
        self.drop_state(replica)
        identity = ReplicaIdentity(replica_id=replica.replica_id, tombstone=True)

        def tombstone_durable() -> None:
            store = self.environment.state_store
            held = bounds or store.incomplete().get(group)  # of an installation that was given up
            if held is not None:
                store.destroy_shard(group, *held, nobody_waits)

        self.split_apply.on_parent_gone(group)
        logger.info("group %d: replica %d leaves this node", group, replica.replica_id)
        self.environment.log_store.submit([LogWrite(group=group, identity=identity, destroy=True)], tombstone_durable)

    def drop_state(self, replica: Replica) -> None:
        """It may remember 200,000 answers, and to free them at once would hold the loop up."""
        state, replica.state = replica.state, None
        if state is not None:
            self.environment.state_store.free(state.dismantle())

    def _finish_destruction(self, group: int) -> None:
        """A crash came between the tombstone and the end of the deletes."""
        store = self.environment.state_store
        bounds = store.incomplete().get(group)
        image = store.shards().get(group)
        if bounds is None and image is not None:
            descriptor = ShardState.load(group, image, {}, store).descriptor
            bounds = (descriptor.start, descriptor.end)
        if bounds is not None:
            store.destroy_shard(group, *bounds, nobody_waits)

    def is_needed_by_replay(self, group: int) -> bool:
        """Whether a crash now would need what the disk holds of the group's range to make others anew: its children, or
        what it has taken in, or, if it is a child without flushed state, its parent. They are about to be flushed."""
        return (
            self.split_apply.is_unflushed(group)
            or self.split_apply.unflushed_of(group)
            or self.merge_apply.unflushed_of(group)
        )

    def destroy_empty(self, groups: Collection[int]) -> None:
        """Of shards that are over, as the one that has taken them in says: replicas that have no state (they were being
        healed) know nothing by which they could be told to be over, and would stay for ever, in the way of others."""
        for group in groups:
            replica = self.core.replicas.get(group)
            if replica is not None and replica.state is None and not replica.installing:
                self.destroy(replica)

    def superseded_by(self, newer: ShardDescriptor) -> list[Replica]:
        """What stands here in the place of this shard and is over since, as its epoch shows: left behind by merges that
        the target's replica here does not apply any more, since it gets a snapshot from behind them. Those of which
        children are still to be made here are left out."""
        return [
            replica
            for replica in self.core.replicas.values()
            if replica.state is not None
            and is_over(replica.state.descriptor, newer)
            and not self._has_children_to_come(replica.group)
        ]

    def is_awaited(self, source: Replica, leaving: Collection[int]) -> bool:
        """Whether a replica here, of none of the groups that leave, has the merge that ended this shard still to apply,
        and needs it for that: the left neighbour, if it does not remember having taken the shard in."""
        assert source.state is not None
        descriptor = source.state.descriptor
        for other in self.core.replicas.values():
            state = other.state
            if state is None or state.descriptor.end != descriptor.start or other.group in leaving:
                continue
            if not (other.failed or other.removed) and not may_have_absorbed(state.absorbed, descriptor):
                return True
        return False

    def _has_children_to_come(self, group: int) -> bool:
        awaiting_replay = any(identity.parent == group for identity in self.split_apply.awaiting_replay.values())
        return awaiting_replay or self.is_needed_by_replay(group)


def _holds(log: GroupLog, image: ShardImage) -> bool:
    """Whether the log goes on from the flushed state."""
    try:
        return log.term(image.applied_index) == image.applied_term
    except (LogCompacted, LogUnavailable):
        return False
