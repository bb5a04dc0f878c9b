"""Creates the child replica of a split, safely across crashes, and buffers messages that arrive before it exists.

`create_child` runs in the iteration that applied the split. The child's identity and log are written immediately; its
state stays in memory until the next flush writes both halves. The action depends on what the node already has:

    nothing                     write the identity, a log starting at FOUNDING_INDEX, and the first hard state
    a log, no flushed state     the parent is replaying after a crash: keep the stored log, term and vote
    an empty replica            the child's leader arrived first: replace the replica, but keep its vote
    a tombstone, a newer        create nothing, and delete the range after the next flush; a later replica
    replica id, no membership   receives a snapshot

Invariant: a stored hard state is never overwritten by one that forgets a term or a vote.
Invariant: the child sends nothing before its identity is durable (`Replica.starting`).
Invariant: a log without flushed state is discarded only when the split can no longer be replayed, because the parent
           was destroyed or installed a later snapshot. Until then it is kept idle, so its acknowledgements stay valid.
Invariant: the parent's flushed state, which includes the children's ranges, is not removed until they are flushed.
Invariant: live ranges never overlap. This is asserted for every new child and installed snapshot.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from kvstore.server.multiraft import ranges
from kvstore.server.multiraft.core import LEADER_MESSAGES, MultiRaftCore
from kvstore.server.multiraft.replica_factory import make_lost, make_replica
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.membership import FOUNDERS_IDS_MAX
from kvstore.server.replica.replica import Inheritance, Replica
from kvstore.server.replica.splits import PendingChild
from kvstore.server.state.shard_meta import CHILD_FIRST_TERM, FOUNDING_INDEX, FOUNDING_TERM
from kvstore.server.transport.protocol import GroupMessage
from kvstore.storage.keys import NODE
from kvstore.storage.protocol import GroupLog, LogWrite, ReplicaIdentity, nobody_waits
from raft import HardState

logger = logging.getLogger(__name__)

GROUPS_MAX = 512  # groups with buffered messages; covers a burst of splits on a lagging node
MESSAGES_MAX = 8  # newest messages kept per group; covers an election and its retries
MESSAGE_BYTES_MAX = 1024  # larger ones are appends with entries, which Raft sends again


@dataclass(slots=True)
class _Waiting:
    """Buffered messages for a replica that a split may soon create."""

    since_ms: int
    messages: list[tuple[str, GroupMessage]] = field(default_factory=list)


class SplitApply:
    """Tracks split children on this node until their state is flushed."""

    def __init__(self, core: MultiRaftCore, environment: Environment) -> None:
        self.core = core
        self.environment = environment
        self.awaiting_replay: dict[int, ReplicaIdentity] = {}  # children with a log, whose state the parent recreates
        self._last_split_index: dict[int, int] = {}  # by parent: its last split applied before this startup
        self._unwanted: dict[int, tuple[bytes, bytes]] = {}  # ranges of children without a local replica
        self._waiting: dict[int, _Waiting] = {}  # by group, in the order of their first message

    # -- a split was applied ---------------------------------------------------------------------------------------

    def create_child(self, pending: PendingChild, on_durable: Callable[[Replica], None]) -> Replica | None:
        """Create the child replica, or schedule its range for deletion. `on_durable` runs once it may send messages."""
        environment = self.environment
        state, parent = pending.state, pending.parent
        descriptor = state.descriptor
        group = descriptor.id
        old = self.core.replicas.get(group)
        place = descriptor.replica_on(environment.node)
        tombstone = self.core.tombstones.get(group, 0)
        known = environment.log_store.groups().get(group)
        newest = max(tombstone, known.replica_id if known is not None else 0)
        waiting = self._waiting.pop(group, None)
        if place is None or tombstone >= place.replica_id or newest > place.replica_id:
            assert old is None or (old.state is None and not old.installing), f"shard {group} is here already"
            logger.info("group %d: split child has no replica on this node; deleting its range", group)
            self.awaiting_replay.pop(group, None)
            self._unwanted[group] = (descriptor.start, descriptor.end)
            environment.flush_wanted = True
            return None
        overlapping = ranges.overlapping(self.core, group, descriptor.start, descriptor.end)
        assert not overlapping, f"child {group} of {parent.group} overlaps shards {list(overlapping)}"
        log, write = self._log_of(pending, place.replica_id, known, old)
        created: list[Replica] = []

        def durable() -> None:
            (replica,) = created
            replica.on_identity_durable()
            if self.core.replicas.get(group) is replica:
                on_durable(replica)

        if write is not None:
            environment.log_store.submit([write], durable)
        log.conf_state = state.conf_state
        starting = write is not None
        newborn = starting and old is None
        inherited = Inheritance(pending.countdown, pending.lease_clock, parent.stamps.fork())
        replica = make_replica(environment, group, log, state, newborn=newborn, inherited=inherited, starting=starting)
        created.append(replica)
        if old is not None:
            old.end_requests("the replica is being reinitialized by a split")
            replica.learn_nodes(old.node_of.items())
            self.core.remove(group)
        self.core.add(replica)
        if newborn and pending.leads:
            replica.raw.inherit()
        elif parent.is_leader and replica.raw.term == CHILD_FIRST_TERM:
            # The child most likely has no leader that a higher term could disrupt.
            replica.raw.campaign_without_prevote()
        for node, envelope in waiting.messages if waiting is not None else ():
            self.core.on_messages(node, [envelope])
        logger.info("group %d: created replica %d by splitting group %d", group, place.replica_id, parent.group)
        return replica

    def delete_unwanted(self) -> None:
        """Delete the ranges of children without a local replica, once no flushed state needs them for replay. A crash
        right after the flush leaves unreachable data, which the range's next owner clears."""
        for group, (start, end) in tuple(self._unwanted.items()):
            if ranges.flushed_overlapping(self.core, group, start, end):
                self.environment.flush_wanted = True
                continue
            del self._unwanted[group]
            if not ranges.overlapping(self.core, NODE, start, end):  # otherwise a snapshot has claimed the range
                self.environment.state_store.destroy_shard(group, start, end, nobody_waits)

    def _log_of(
        self, pending: PendingChild, replica_id: int, known: ReplicaIdentity | None, old: Replica | None
    ) -> tuple[GroupLog, LogWrite | None]:
        """Return the child's log and its initial write, which is None if it was made before a crash."""
        group = pending.state.group
        store = self.environment.log_store
        log = store.open_group(group, verify_from=FOUNDING_INDEX)
        if self.awaiting_replay.pop(group, None) is not None:
            assert log.first_index() == FOUNDING_INDEX + 1, (group, log.first_index())
            self.recover_commit_index(group, log)
            return log, None
        assert old is None or (old.state is None and not old.installing), f"shard {group} is here already"
        voted, _ = log.initial_state()
        if old is None and pending.leads:
            assert voted == HardState(), f"child {group} has had a replica here: {voted}"
        if voted.term < CHILD_FIRST_TERM:
            # Vote for itself, so that no election can succeed in the term reserved for the first leader.
            voted = HardState(vote=replica_id)
        damaged_at = known.damaged_at if known is not None and not known.tombstone else 0
        if not pending.leads:
            damaged_at = damaged_at or self.core.rollback.mark_for_child(pending.parent, pending.state.conf_state)
        return log, LogWrite(
            group=group,
            identity=ReplicaIdentity(
                replica_id=replica_id, damaged_at=damaged_at, parent=pending.parent.group, born_at=pending.index
            ),
            reset=(FOUNDING_INDEX, FOUNDING_TERM),
            hard_state=HardState(term=max(CHILD_FIRST_TERM, voted.term), vote=voted.vote, commit=FOUNDING_INDEX),
        )

    # -- messages that precede a split ------------------------------------------------------------------------------

    def on_stranger(self, node: str, envelope: GroupMessage) -> bool:
        """Handle a message for an unknown replica. Return True if the caller should create it empty.

        A replica added by a membership change is created only by a leader's message, since a vote request may come from
        a removed member. An initial member may be about to be created by a split, so its messages are buffered. After
        two election timeouts any message creates it, because an election may need its vote. That is safe: a replica
        that had run here before would have left an identity or a tombstone.
        """
        group, message = envelope.group, envelope.message
        if message.to_id > FOUNDERS_IDS_MAX:
            return message.type in LEADER_MESSAGES
        now = self.environment.clock.boot_ms()
        waiting = self._waiting.get(group)
        if waiting is None:
            if len(self._waiting) >= GROUPS_MAX:
                del self._waiting[next(iter(self._waiting))]
            waiting = self._waiting[group] = _Waiting(now)
        if sum(len(entry.data) for entry in message.entries) <= MESSAGE_BYTES_MAX:
            waiting.messages.append((node, envelope))
            del waiting.messages[:-MESSAGES_MAX]
        if group not in self.awaiting_replay and now - waiting.since_ms >= 2 * self.environment.config.election_ms:
            del self._waiting[group]
            return True
        return False

    # -- children without a flushed state --------------------------------------------------------------------------

    def on_start(self, identities: Iterable[ReplicaIdentity]) -> None:
        """Index the stored children by parent. Call before loading any replica."""
        for identity in identities:
            if identity.parent:
                self._last_split_index[identity.parent] = max(
                    identity.born_at, self._last_split_index.get(identity.parent, 0)
                )

    def recover_commit_index(self, group: int, log: GroupLog) -> None:
        """Raise a parent's stored commit index to its last split, which the child's identity proves committed. The
        parent can then replay the split without a leader, which might only offer a later snapshot."""
        born_at = self._last_split_index.get(group, 0)
        state, _ = log.initial_state()
        if state.commit < born_at <= log.last_index():
            known = HardState(term=state.term, vote=state.vote, commit=born_at)
            self.environment.log_store.submit([LogWrite(group=group, hard_state=known)], nobody_waits)

    def load(self, group: int, identity: ReplicaIdentity) -> bool:
        """At startup, register a child that has a log but no flushed state. Return whether its parent will replay
        it."""
        store = self.environment
        parent = store.log_store.groups().get(identity.parent)
        image = store.state_store.shards().get(identity.parent)
        if parent is None or parent.tombstone or (image is not None and image.applied_index >= identity.born_at):
            return False
        # Verify the log now: a corrupt hard state invalidates the data directory, which only startup can handle.
        store.log_store.open_group(group, verify_from=FOUNDING_INDEX)
        self.awaiting_replay[group] = identity
        return True

    def on_parent_gone(self, group: int) -> None:
        """Give up on the children that a destroyed parent would have replayed."""
        self._give_up([child for child, identity in self.awaiting_replay.items() if identity.parent == group])

    def on_installed(self, group: int, index: int) -> None:
        """Give up on the children whose splits the parent skipped by installing a snapshot at `index`."""
        self._give_up(
            [
                child
                for child, identity in self.awaiting_replay.items()
                if identity.parent == group and identity.born_at <= index
            ]
        )

    def _give_up(self, children: list[int]) -> None:
        for child in children:
            del self.awaiting_replay[child]
            logger.warning("group %d: the split that created it cannot be replayed; waiting for a snapshot", child)
            self.core.add(make_lost(self.environment, child))

    def is_unflushed(self, group: int) -> bool:
        """Whether this group is a live child without flushed state. If so, request a flush."""
        replica = self.core.replicas.get(group)
        found = replica is not None and replica.state is not None and group not in self.environment.state_store.shards()
        self.environment.flush_wanted |= found
        return found

    def unflushed_of(self, group: int) -> bool:
        """Whether this group has live children without flushed state. If so, request a flush."""
        images = self.environment.state_store.shards()
        found = any(
            replica.state is not None and replica.log.identity.parent == group and replica.group not in images
            for replica in self.core.replicas.values()
        )
        self.environment.flush_wanted |= found
        return found
