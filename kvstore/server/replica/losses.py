"""Lets a shard's only copy apply entries that meet damaged records, with the same outcome at every replay.

A replica that meets a damaged record normally stops, and is rebuilt from another. The only copy has no other, so it
goes on without the record (state/lost_records.py). That makes an entry's outcome depend on the disk, and a disk may
fail a read today and pass it tomorrow. After a crash, the replica applies the entries since its last flush again, and
must reach the outcomes that clients were given. So it stores what it could not read: a `Loss` in its identity names
the record, and the entries that are applied without it, whatever the disk says by then.

For example, the state is flushed up to entry 10, and the record of key k is damaged.

1. Entry 11 increments k. The attempt meets the damage and changes nothing. The replica stores Loss(k, since=11), and
   the entry is `Postponed` until that is durable.
2. The second attempt refuses the increment, and the client learns that it has failed.
3. Entry 12 puts k, which needs no old value and so heals the record. The loss gets until=13.
4. The node crashes, and replays from entry 11. This time the disk reads k. The loss covers entry 11, so the increment
   is refused again. Without it, a write that was reported as failed would now succeed.
5. A flush reaches entry 12. No replay can need the loss any more, and the replica forgets it.

Another replica knows nothing of the loss, and would apply entry 11 differently. A new learner is harmless as long as it
has no data, so the identity records which learners those are (`note_empty_learner`). The leader completes a snapshot
only if it includes every entry that depends on a loss (`count_learners_as_copies`). From then on, the leader is not the
only copy.

Invariant: a loss begins or ends durably before any entry depends on that. A replay therefore sees the same losses.
Invariant: an entry that an earlier process may have acknowledged begins a loss only if that cannot change an outcome,
           or if the operator has accepted it (`--accept-loss`). Otherwise the replica stops.
Invariant: no other replica applies an entry that depends on a loss. A learner is a copy from the moment at which its
           snapshot may be complete, and that snapshot includes all such entries.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KIB, MIB
from kvstore.base.shards import ReplicaRole
from kvstore.operations import Result
from kvstore.server.replica.environment import Environment
from kvstore.server.state.command import DecodedWrite, decode_entry
from kvstore.server.state.lost_records import Attempt, notices_healing
from kvstore.server.state.shard import ShardState
from kvstore.storage.errors import FileDamaged
from kvstore.storage.protocol import GroupLog, LogWrite, Loss, ReplicaIdentity
from raft import ConfChangeKind, Entry, EntryKind, RawNode, Role, decode_change

LOST_KEY_BYTES_MAX = 64 * KIB  # beyond this, the earlier losses end; they begin again when an entry meets them


class Postponed(Exception):
    """The entry is unapplied, and waits for the disk."""


class OutcomeUnknown(Exception):
    """A write may have been acknowledged, and damage hides with what result."""

    def __init__(self, group: int, index: int) -> None:
        super().__init__()
        self.reason = (
            "the outcome of a write from before the restart depends on a damaged record; "
            f"to continue without it, start the node with --accept-loss {group}:{index}"
        )


class Losses:
    """One per replica. Only a sole voter ever has any."""

    __slots__ = (
        "_accepted",
        "_after_flush",
        "_environment",
        "_flushed",
        "_group",
        "_healed_at",
        "_log",
        "_raw",
        "_unsaved",
    )

    def __init__(self, group: int, raw: RawNode, log: GroupLog, environment: Environment) -> None:
        self._group = group
        self._raw = raw
        self._log = log
        self._environment = environment
        self._unsaved = 0  # writes of the identity
        self._healed_at = 0  # the last index at which a record was healed
        self._accepted = False  # the operator has accepted other outcomes for the rest of this replay
        self._flushed = 0  # the index of this process's last flush
        self._after_flush: list[Callable[[], None]] | None = None  # None unless a flush that may heal is in progress

    def _save(self, identity: ReplicaIdentity) -> None:
        def saved() -> None:
            self._unsaved -= 1

        if identity != self._log.identity:
            self._unsaved += 1
            self._log.identity = identity
            self._environment.log_store.submit([LogWrite(group=self._group, identity=identity)], saved)

    def _end(self, until: int, has_ended: Callable[[Loss], bool], begun: Sequence[Loss] = ()) -> None:
        identity = self._log.identity
        kept = [replace(one, until=until) if not one.until and has_ended(one) else one for one in identity.losses]
        self._save(replace(identity, losses=(*kept, *begun)))

    # -- other copies

    def _unapplied(self, state: ShardState) -> Iterator[Entry]:
        index, high = state.applied_index + 1, self._log.last_index() + 1
        while index < high:
            entries = self._log.entries(low=index, high=high, bytes_max=MIB)
            yield from entries
            index += len(entries)

    def is_only_copy(self, state: ShardState) -> bool:
        """Whether no other replica can apply the entries that this one has yet to apply, whatever they change."""
        identity = self._log.identity

        def has_no_copy(replica_id: int, is_learner: bool) -> bool:
            return replica_id == identity.replica_id or (is_learner and 0 < identity.empty_from <= replica_id)

        if not all(has_no_copy(one.replica_id, one.role == ReplicaRole.LEARNER) for one in state.descriptor.replicas):
            return False
        try:
            changes = [decode_change(one.data) for one in self._unapplied(state) if one.kind == EntryKind.CONF_CHANGE]
        except DamagedRecord, ValueError:  # applying the entry reports it
            return False
        added = [one for change in changes for one in change.changes if one.kind != ConfChangeKind.REMOVE]
        return all(has_no_copy(one.replica_id, one.kind == ConfChangeKind.ADD_LEARNER) for one in added)

    def require_only_copy(self, state: ShardState, error: DamagedRecord) -> None:
        """Raise the error again unless a write may continue without the record."""
        if isinstance(error, FileDamaged) or not self.is_only_copy(state):
            raise error

    def note_empty_learner(self, state: ShardState, learner: int) -> None:
        """Record that a learner has no data yet, so that it does not count as a copy. Call before proposing it.

        Replica ids rise, so one number covers all such learners.
        """
        if not self._log.identity.empty_from and self.is_only_copy(state):
            self._save(replace(self._log.identity, empty_from=learner))

    def count_learners_as_copies(self, state: ShardState, index: int, done: Callable[[bool], None]) -> None:
        """Call before completing a snapshot taken at `index`. `done` gets True once the learners durably count as
        copies, or False if the snapshot lacks an entry that depends on a loss and so must not be completed."""
        identity = self._log.identity
        if self._after_flush is not None:
            self._after_flush.append(partial(self.count_learners_as_copies, state, index, done))
        elif self._healed_at > index or not all(0 < one.until <= index + 1 for one in identity.losses):
            self.end_all(state)  # so that a later snapshot can be
            self._environment.flush_wanted = True
            done(False)
        elif identity.empty_from or self._unsaved:
            self._save(replace(identity, empty_from=0))
            self._environment.log_store.submit([], partial(done, True))
        else:
            done(True)

    def end_all(self, state: ShardState) -> None:
        """Let later entries read the records again. During a replay it has no effect."""
        if self._raw.role == Role.LEADER and state.applied_term == self._raw.term:
            self._end(state.applied_index + 1, lambda _: True)

    # -- flushes

    def begin_flush(self, state: ShardState) -> bool:
        """Return whether the flush may heal the damaged records that blind puts replace."""
        self._after_flush = [] if self.is_only_copy(state) else None
        return self._after_flush is not None

    def on_healed(self, index: int) -> None:
        self._healed_at = max(self._healed_at, index)

    def on_flushed(self, index: int) -> bool:
        """Forget what no replay needs any more. Return whether a healed record has reached the disk."""
        if losses := self._log.identity.losses:
            kept = tuple([one for one in losses if not 0 < one.until <= index + 1])
            self._save(replace(self._log.identity, losses=kept))
        waiting, self._after_flush = self._after_flush, None
        for resume in waiting or ():
            resume()
        before, self._flushed = self._flushed, index
        return before < self._healed_at <= index

    # -- apply

    def load_intact_sessions(self, state: ShardState) -> None:
        """For a state that was loaded without its sessions, because some are damaged. Raises OutcomeUnknown."""
        if (self._group, state.applied_index) not in self._environment.config.accepted_losses:
            raise OutcomeUnknown(self._group, state.applied_index)  # a retry could be executed twice
        found = self._environment.state_store.every_session(self._group)
        for _ in state.load_sessions({session: record for session, record in found.items() if record is not None}):
            pass
        state.drop_stored_sessions([session for session, record in found.items() if record is None])
        self.on_healed(state.applied_index)
        self._environment.flush_wanted = True

    def affects(self, index: int) -> bool:
        """Whether the entry must go through `apply`. Others are applied exactly as on any replica."""
        return self._unsaved > 0 or bool(self._at(index))

    def _at(self, index: int) -> list[Loss]:
        return [one for one in self._log.identity.losses if one.since <= index < (one.until or index + 1)]

    def apply(
        self,
        state: ShardState,
        entry: Entry,
        stamp: int,
        writes: Sequence[DecodedWrite],
        report: Callable[[DamagedRecord], None],
        *,
        is_new: bool,
    ) -> list[list[Result]]:
        """Like `ShardState.apply_entry`. `is_new`: this process has proposed it. Raises Postponed, OutcomeUnknown."""
        if self._unsaved:
            raise Postponed
        store, index = self._environment.state_store, entry.index
        losses = self._at(index)
        earlier = {one.key for one in losses if one.since < index}
        attempt = Attempt(state, store, {one.key: one.size for one in losses}, retry=earlier if is_new else set())
        answers = attempt.apply(index, entry.term, stamp, writes)
        if answers is not None:
            if attempt.healed:  # a replay would do the same, so nothing waits for this
                self._end(index + 1, lambda one: one.key in attempt.healed)
                self.on_healed(index)
                self._environment.flush_wanted = True
            return answers
        for error in attempt.errors:
            report(error)
        if attempt.found:
            self.require_only_copy(state, attempt.errors[0])
            if not is_new:
                self._check_replay(state, entry, attempt)
        if any(map(store.is_unflushed, attempt.found)):  # a blind put, which the flush resolves
            self._environment.flush_wanted = True
            raise Postponed
        is_full = is_new and sum(map(len, earlier)) > LOST_KEY_BYTES_MAX
        ended = attempt.readable | (earlier - attempt.met if is_full else set())
        self._end(index, lambda one: one.key in ended, [Loss(key, size, index) for key, size in attempt.found.items()])
        raise Postponed

    def _check_replay(self, state: ShardState, entry: Entry, attempt: Attempt) -> None:
        """Raise unless the entry only replaces the records that it has found damaged, and no write can tell."""
        self._accepted |= (self._group, entry.index) in self._environment.config.accepted_losses
        if self._accepted:
            return
        replaced = attempt.healed - attempt.decisive
        tail = (one.data for one in self._unapplied(state) if one.data and one.kind != EntryKind.CONF_CHANGE)
        writes = (write for data in tail for write in decode_entry(data)[2])
        is_unflushed = self._environment.state_store.is_unflushed
        if not all(key in replaced or is_unflushed(key) for key in attempt.found) or notices_healing(
            state, writes, attempt.found
        ):
            raise OutcomeUnknown(self._group, entry.index)
