"""The replicated state of one shard, used by its replica on the event loop.

See command.py for how an entry becomes the arguments of `apply_entry`.

Invariant: entries are applied once, in index order; applied_index is the last one applied.
Invariant: the timestamp never decreases.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec

from kvstore.base.errors import Code
from kvstore.base.limits import PREPARED_BYTES_MAX
from kvstore.base.shards import ShardDescriptor, user_bounds
from kvstore.operations import (
    Delta,
    Failure,
    Found,
    Mutation,
    Page,
    ReadOperation,
    Result,
    Scan,
)
from kvstore.operations.snapshots import ChangePin, PinCut, PinHistory
from kvstore.server.state import large_delete
from kvstore.server.state.apply import STALE_ROUTE, Executor
from kvstore.server.state.command import (
    BarMerge,
    CommitMerge,
    DecodedWrite,
    Maintain,
    PrepareMerge,
    RollbackMerge,
    Split,
    Write,
)
from kvstore.server.state.data import ShardData
from kvstore.server.state.deletion import Deletion
from kvstore.server.state.dispatch import dispatch
from kvstore.server.state.exactly_once import ExactlyOnce
from kvstore.server.state.history import History, Settings
from kvstore.server.state.locks import LastPart
from kvstore.server.state.maintenance import (
    RULES_0_4,
    RULES_0_7,
    Compact,
    Configure,
    CorrectTime,
    DeleteMore,
    DeleteMoreWatched,
    Expire,
    ExpireLeases,
    TrimResults,
)
from kvstore.server.state.merge import BUSY, FROZEN, MOVED, NOT_FROZEN, joined, merged, refuses_freeze
from kvstore.server.state.reader import read, scan_page
from kvstore.server.state.recorder import Recorder
from kvstore.server.state.sessions import Sessions
from kvstore.server.state.shard_meta import (
    FOUNDING_INDEX,
    FOUNDING_TERM,
    Absorbed,
    Merging,
    ShardMeta,
    StateLimits,
    conf_from_tuple,
    conf_to_tuple,
    decode_meta,
    encode_meta,
)
from kvstore.server.state.split import ONE_SHARD, divide, first_members
from kvstore.storage.planes import TIMERS
from kvstore.storage.protocol import ShardChange, ShardImage
from raft.types import ConfState

ENDED_TERMS_MAX = 16  # a snapshot's receiver compares its log with them, since the leader's log no longer has them


class ShardState:
    """See the module. Everything but `group` changes only by the apply methods."""

    __slots__ = (
        "_cut_off",
        "_ended_terms",
        "_executor",
        "_flushed_bytes",
        "_frozen_bytes",
        "_limits",
        "_once",
        "_pins_paused",
        "_recorder",
        "_sessions",
        "_store",
        "_taken_in_by",
        "absorbed",
        "applied_index",
        "applied_term",
        "conf_state",
        "descriptor",
        "dirty",
        "group",
        "leases",
        "locks",
        "merging",
        "pauses",
        "stamp",
        "timers",
    )

    def __init__(self, group: int, image: ShardImage, meta: ShardMeta, store: ShardData) -> None:
        """Use `create` or `load`."""
        assert meta.descriptor.id == group
        self.group: Final = group
        self.descriptor = meta.descriptor
        self.stamp = meta.stamp
        self.merging = meta.merging  # the shard is frozen
        self.absorbed = meta.absorbed
        self.applied_index = image.applied_index
        self.applied_term = image.applied_term
        self._ended_terms = image.ended_terms  # not replicated: a replica knows none from before its upgrade
        self.conf_state = conf_from_tuple(image.conf_state)
        self.dirty = False  # anything applied since the last `change`
        self._limits = meta.limits
        self._pins_paused = meta.pins_paused
        self._store = store
        self._flushed_bytes = meta.data_bytes if image.data_bytes is None else image.data_bytes
        self._frozen_bytes = 0  # the executor's `fresh_bytes` now being flushed
        self._cut_off: list[tuple[ShardState, float]] = []  # children since the freeze, with their data share
        self._taken_in_by: ShardState | None = None
        self._executor = Executor(store, meta)
        self.timers, self.leases, self.locks = self._executor.timers, self._executor.leases, self._executor.locks
        self.pauses = self._executor.pauses
        self._recorder = Recorder(self._executor, meta.history)
        self._sessions = Sessions(
            meta.limits, meta.floor, answers_over=meta.answers_over, answer_bytes_over=meta.answer_bytes_over
        )
        self._sessions.ages_from = self.corrected.stamp
        self._once = ExactlyOnce(self._executor, self._sessions, self._recorder)

    @classmethod
    def create(
        cls,
        group: int,
        descriptor: ShardDescriptor,
        conf_state: ConfState,
        *,
        applied_index: int,
        applied_term: int,
        stamp: int,
        store: ShardData,
        limits: StateLimits | None = None,
    ) -> ShardState:
        """A new shard without data. Its first image is to be written with `store.create_shard(group, image())`."""
        meta = ShardMeta(descriptor, revision=0, stamp=stamp, floor=0, limits=limits or StateLimits())
        image = ShardImage(applied_index, applied_term, conf_to_tuple(conf_state), encode_meta(meta))
        return cls(group, image, meta, store)

    @classmethod
    def load(cls, group: int, image: ShardImage, sessions: Mapping[bytes, bytes], store: ShardData) -> ShardState:
        """Load the shard from a flushed image or a snapshot. Raises DamagedRecord."""
        state = cls(group, image, decode_meta(image.meta), store)
        for _ in state.load_sessions(sessions):
            pass
        return state

    def load_sessions(self, sessions: Mapping[bytes, bytes]) -> Iterator[None]:
        """Load the sessions not passed to `load`, in steps, before any other use. Raises DamagedRecord."""
        return self._sessions.load(sessions)

    def drop_stored_sessions(self, sessions: Iterable[bytes]) -> None:
        """Have the next flush delete sessions that could not be loaded."""
        self._sessions.drop_stored(sessions)
        self.dirty = True

    def dismantle(self) -> Iterator[None]:
        """Free memory in steps (`StateStore.free`) after the replica is removed."""
        return self._sessions.dismantle()

    @property
    def revision(self) -> int:
        return self._executor.revision

    @property
    def corrected(self) -> CorrectTime:
        return self._executor.corrected

    @property
    def _stored_correction(self) -> CorrectTime | None:
        return self.corrected if self.corrected.stamp else None

    @property
    def settings(self) -> Settings | None:
        """None until the shard is activated."""
        return self._executor.settings

    @property
    def read_bytes(self) -> int:
        """What the last entry's operations read, which bounds their results. Valid until the next read."""
        return self._executor.limits.result_bytes_max - self._executor.budget

    @property
    def rules(self) -> int:
        """Compare with `maintenance.RULES_0_4`. Any value above 0 implies `settings`."""
        return self._executor.rules

    @property
    def deletion(self) -> Deletion | None:
        """The large delete in progress. Until it ends, the stored records belong to no revision."""
        return self._executor.deletion

    @property
    def site_epoch(self) -> int:
        return self._executor.site_epoch

    @property
    def is_passive(self) -> bool:
        """Whether it refuses writes and holds its timers; see standby.py."""
        return self._executor.is_passive

    @property
    def timers_stamp(self) -> int:
        """`Timers.stamp` as it is stored. Under earlier rules, each replica has its own."""
        return self.timers.stamp if self.rules >= RULES_0_7 else 0

    @property
    def holds_expiry(self) -> bool:
        """Whether leases and TTLs wait for the large delete before they end, since they would take a revision."""
        return self.deletion is not None and self.deletion.concurrent is None

    @property
    def history(self) -> History | None:
        return self._recorder.history

    @property
    def observer(self) -> Callable[[Delta | None], None] | None:
        return self._recorder.observer

    @observer.setter
    def observer(self, observer: Callable[[Delta | None], None] | None) -> None:
        self._recorder.observer = observer

    @property
    def writes(self) -> int:
        """Writes applied since this state was loaded. Unlike the revision, it does not jump at a restore or merge."""
        return self._executor.writes

    @property
    def data_bytes(self) -> int:
        """Approximate size of all full keys and values; disk usage is somewhat higher.

        Flushes count it exactly until the first split, which estimates each half's share. Unflushed writes count as new
        data only if they exceed the flushed size.
        """
        return max(0, self._flushed_bytes, self._frozen_bytes + self._executor.fresh_bytes)

    @property
    def flushed_bytes(self) -> int:
        """The size at the last flush. After a split it is an estimate, which may be negative."""
        return self._flushed_bytes

    @property
    def unflushed_bytes(self) -> int:
        """The approximate size of the keys written since the last flush, including overwritten ones."""
        return self._frozen_bytes + self._executor.fresh_bytes

    @property
    def changes(self) -> int:
        """Number of keys changed by the last write entry, including range deletions."""
        return self._executor.changes

    @property
    def expired(self) -> int:
        """Number of keys that expired in the last write entry."""
        return self._executor.expired

    @property
    def floor(self) -> int:
        """Results of mutations issued at or before this time (ms) may have been evicted."""
        return self._sessions.floor

    @property
    def sessions(self) -> Sessions:
        """Callers only read it."""
        return self._sessions

    @property
    def session_count(self) -> int:
        return len(self._sessions.table)

    def sessions_after(self, stamp: int) -> int:
        return self._sessions.count_after(stamp)

    @property
    def answer_count(self) -> int:
        return self._sessions.answers

    @property
    def answer_bytes(self) -> int:
        return self._sessions.answer_bytes

    # -- apply

    def apply_entry(self, index: int, term: int, stamp: int, writes: Iterable[DecodedWrite]) -> list[list[Result]]:
        """Apply the writes; return a list per write with one result per operation, in order.

        On DamagedRecord or a failed assertion, none of the entry is applied, and the shard can still be flushed at the
        previous one.
        """
        self._check_next(index, term)
        if self.merging is not None:  # frozen: not even sessions may change
            self._advance(index, term)
            return [[STALE_ROUTE] * len(decoded.operations) for decoded in writes]
        executor, recorder, once = self._executor, self._recorder, self._once
        corrected = executor.corrected
        if stamp < self.stamp:
            stamp = self.stamp
        executor.begin_entry(stamp)
        recorder.begin_entry()
        results = []
        try:
            if self._pins_paused:
                recorder.postpone_pins(self.stamp, stamp - self.stamp)
            for decoded in writes:
                answers = once.apply(decoded) if decoded.write.session else self._apply_plainly(decoded)
                results.append(answers)
            recorder.end_changes()
        except BaseException:
            executor.roll_back()
            self._sessions.roll_back()
            recorder.roll_back()
            raise
        executor.end_entry()
        self.stamp, self._pins_paused = stamp, False
        self._advance(index, term)  # before the irreversible step, so that data and index always agree
        self._sessions.end_entry(stamp, executor.rules)
        if executor.corrected is not corrected:
            self._skip_to(executor.corrected.stamp)
        if recorder.observer is not None:
            recorder.publish()
        return results

    @contextmanager
    def reading(self, view: ShardData) -> Iterator[None]:
        """Access the store through this view of it (lost_records.py)."""
        self._executor.use(view)
        try:
            yield
        finally:
            self._executor.use(self._store)

    def end_history(self) -> None:
        """Keep no history up to and including the current entry's changes. Call during `apply_entry`."""
        self._executor.end_history()

    def _skip_to(self, stamp: int) -> None:
        self._sessions.restart_ages(stamp, horizon=self._sessions.horizon(self.stamp))
        if stamp > self.stamp and self.history is not None:
            self._recorder.postpone_pins(self.stamp, stamp - self.stamp)
        self._count_passive_time(self.stamp)
        self.stamp = self.timers.stamp = max(self.stamp, stamp)

    def _count_passive_time(self, stamp: int) -> None:
        """Call before `Timers.stamp` moves without a checkpoint. An active shard's next one makes up for that."""
        if self.is_passive and self.rules >= RULES_0_7:
            self.timers.age_until(stamp)

    def _maintain(self, command: Maintain) -> None:
        for step in command.steps():
            if isinstance(step, Configure | Compact):
                rules = self.rules
                self._recorder.retain(step)
                if rules < RULES_0_7 <= self.rules:  # any earlier entry may have applied one
                    self.locks.last_part = LastPart(self._executor.stamp, self.revision)
                    self.timers.stamp = self.stamp
                if self.deletion is not None and isinstance(step, Compact) and 0 < step.keep_bytes < self.deletion.size:
                    self._executor.update_deletion(large_delete.without_history(self.deletion))  # a disk is full
            elif isinstance(step, DeleteMore):
                self._delete_more(is_watched=isinstance(step, DeleteMoreWatched))
            elif isinstance(step, TrimResults):
                self._sessions.trim(step)
            elif isinstance(step, CorrectTime):
                self._executor.correct_time(step)
            elif self.is_passive:
                pass  # it was staged before the timers were held
            elif self.holds_expiry and isinstance(step, Expire | ExpireLeases):
                pass  # the leader repeats it afterwards
            elif isinstance(step, ExpireLeases):
                self.leases.expire(step.timers, step.grace_ms)
            elif isinstance(step, Expire):
                assert step.plane == TIMERS
                self._executor.expire(step.timers)
            else:
                timers = self.timers if step.plane == TIMERS else self.leases.timers
                assert step.plane == timers.plane
                timers.checkpoint(step.upto, step.elapsed)
                timers.stamp = self._executor.stamp

    def _delete_more(self, *, is_watched: bool) -> None:
        executor, recorder = self._executor, self._recorder
        if executor.deletion is None:
            return
        recorder.end_changes()
        deletion = large_delete.advance(executor, executor.deletion)
        executor.update_deletion(deletion)
        if not deletion.sweeps and not deletion.intents:
            recorder.add_divided(*large_delete.finish(executor, self._sessions, deletion), is_watched=is_watched)
            executor.raise_revision(deletion.raise_to)
        recorder.begin_changes()

    def apply_empty(self, index: int, term: int) -> None:
        """Apply a new leader's no-op entry."""
        self._check_next(index, term)
        if self.rules >= RULES_0_4 and self.merging is None and self.history is not None and self.history.pins:
            self._pins_paused = True
        self._advance(index, term)

    def apply_split(self, index: int, term: int, stamp: int, split: Split) -> ShardState | Failure:
        """Keep the left half and return the child's initial state, or the reason the split is rejected.

        The child inherits the revision, timestamp, floor and all stored results. Results do not record their keys, and
        are valid in both halves. No record moves, since keys contain no shard id. The child is `dirty`: the next flush
        must write both halves atomically, or replaying the parent would overwrite the child's later writes.
        """
        if not self._begin_admin_command(index, term, stamp):
            return FROZEN
        if self.settings is not None and self.settings.etcd:
            return ONE_SHARD
        halves = divide(self.descriptor, self.conf_state, split)
        if isinstance(halves, Failure):
            return halves
        left, right = halves
        executor = self._executor
        total = max(1, self.data_bytes)
        right_part = 1 - max(0, min(split.left_bytes, total)) / total
        right_bytes = int(self._flushed_bytes * right_part)
        meta = ShardMeta(
            right,
            executor.revision,
            self.stamp,
            self.floor,
            self._limits,
            right_bytes,
            absorbed=self.absorbed,
            settings=self.settings,
            history=self.history and self.history.narrowed(right),
            timers=self.timers.meta,
            leases=self.leases.split(),
            locks=self.locks.split(user_bounds(right)[0]),
            rules=self.rules,
            corrected=self._stored_correction,
            site_epoch=self.site_epoch,
            last_part=self.locks.last_part,
            timers_stamp=self.timers_stamp,
        )
        members = conf_to_tuple(first_members(right))
        image = ShardImage(FOUNDING_INDEX, FOUNDING_TERM, members, encode_meta(meta))
        child = ShardState(right.id, image, meta, self._store)
        child.timers.stamp = self.timers.stamp
        child._sessions = self._sessions.fork()
        child._once = ExactlyOnce(child._executor, child._sessions, child._recorder)
        child.observer = self.observer
        child.dirty = True
        self._flushed_bytes -= right_bytes
        child._frozen_bytes = int(self._frozen_bytes * right_part)
        self._frozen_bytes -= child._frozen_bytes
        executor.share_fresh_bytes(child._executor, right_part)
        self._cut_off.append((child, right_part))
        self._recorder.history = self.history and self.history.narrowed(left)
        self._follow(left)
        return child

    def apply_prepare_merge(self, index: int, term: int, stamp: int, prepare: PrepareMerge) -> Failure | None:
        """Freeze, or return why not. Until a rollback, only the applied index and term change."""
        if not self._begin_admin_command(index, term, stamp):
            return FROZEN
        if self.locks.size > PREPARED_BYTES_MAX:
            return BUSY
        refused = refuses_freeze(self.descriptor, self.conf_state, prepare)
        if refused is None:
            self.merging = Merging(
                index, term, prepare.target, prepare.target_start, prepare.target_version, prepare.target_conf
            )
        return refused

    def apply_rollback_merge(self, index: int, term: int, stamp: int, rollback: RollbackMerge) -> Failure | None:
        """Unfreeze, or return why not."""
        merging = self.merging
        if merging is not None and merging.index == rollback.index:
            self.merging = None
        began = self._begin_admin_command(index, term, stamp)
        return None if began and merging is not None else NOT_FROZEN

    def apply_bar_merge(self, index: int, term: int, stamp: int, bar: BarMerge) -> Failure | None:
        """Advance the shard epoch if it still matches, or return why not."""
        if not self._begin_admin_command(index, term, stamp):
            return FROZEN
        descriptor = self.descriptor
        if (bar.version, bar.conf) != (descriptor.version, descriptor.conf):
            return MOVED
        self._follow(msgspec.structs.replace(descriptor, version=descriptor.version + 1))
        return None

    def refuses_merge(self, commit: CommitMerge) -> Failure | None:
        """The reason this shard would currently reject the merge, if any."""
        if self.merging is not None:
            return FROZEN
        whole = self._merged(commit)
        return whole if isinstance(whole, Failure) else None

    def _merged(self, commit: CommitMerge) -> ShardDescriptor | Failure:
        return BUSY if self.locks.size > PREPARED_BYTES_MAX else merged(self.descriptor, self.conf_state, commit)

    def apply_commit_merge(
        self, index: int, term: int, stamp: int, commit: CommitMerge, source: ShardState | None
    ) -> Failure | None:
        """Absorb the frozen source, which must no longer be in use.

        The source may be None if the merge will be rejected. The merged shard takes the higher revision, timestamp and
        floor, and the union of the stored results.
        """
        if not self._begin_admin_command(index, term, stamp):
            return FROZEN
        whole = self._merged(commit)
        if isinstance(whole, Failure):
            return whole
        assert source is not None, f"group {self.group}: merge source {commit.source.id} is missing"
        merging = source.merging
        assert merging is not None, f"shard {source.group} is not frozen"
        assert (merging.index, merging.target) == (commit.index, self.group)
        assert source.descriptor == commit.source
        for half in (self, source):
            has_same_time = half.corrected.corrections == self.corrected.corrections  # a skip is no age
            half._count_passive_time(max(self.stamp, half.stamp) if has_same_time else half.stamp)
        ours, theirs = self._recorder.history_or_empty(), source._recorder.history_or_empty()
        lower, higher = sorted((self, source), key=lambda half: half.revision)
        skipped = Delta(*user_bounds(lower.descriptor), lower.revision, higher.revision, [])
        executor = self._executor
        executor.absorb(source._executor)
        if ages_from := self.corrected.stamp:
            horizon = max(half._sessions.horizon(half.stamp) for half in (self, source))
            self._sessions.restart_ages(ages_from, horizon=horizon)
        if executor.settings is not None:
            history = ours.joined(theirs)
            grace = executor.rules >= RULES_0_4
            stamp = max(self.stamp, source.stamp)
            history = history.timed(stamp) if grace else history
            self._recorder.history = history.compacted(executor.settings, stamp, grace=grace, ages_from=ages_from)
        if self.rules >= RULES_0_7:
            lasts = [half.locks.last_part or LastPart(half.stamp, 0) for half in (self, source)]
            merged_stamp = max(last.merged_stamp for last in lasts)
            self.locks.last_part = LastPart(max(last.stamp for last in lasts), self.revision, merged_stamp)
        self._flushed_bytes += source._flushed_bytes
        self._frozen_bytes += source._frozen_bytes
        source._taken_in_by = self
        self.stamp = self.timers.stamp = max(self.stamp, source.stamp)
        self._sessions.absorb(source._sessions)
        self._sessions.end_entry(self.stamp, self.rules)
        self.absorbed = joined(self.absorbed, source.absorbed, Absorbed(whole.version, source.group))
        self._follow(whole)
        self.observer = self.observer or source.observer
        if self.observer is not None and skipped.after < skipped.upto:
            self.observer(skipped)
        return None

    def _begin_admin_command(self, index: int, term: int, stamp: int) -> bool:
        """Run the steps common to all admin commands, even rejected ones. Returns False if frozen."""
        self._check_next(index, term)
        self._advance(index, term)
        if self.merging is not None:
            return False
        if self._pins_paused:
            self._recorder.postpone_pins(self.stamp, max(0, stamp - self.stamp))
        self.stamp, self._pins_paused = max(self.stamp, stamp), False
        self._sessions.end_entry(self.stamp, self.rules)
        return True

    def _follow(self, descriptor: ShardDescriptor) -> None:
        self._executor.follow(descriptor)
        self.descriptor = descriptor

    def apply_conf_change(self, index: int, term: int, conf_state: ConfState, descriptor: ShardDescriptor) -> None:
        """Update the descriptor's replicas. The range and shard version never change here."""
        old = self.descriptor
        assert (descriptor.id, descriptor.keyspace) == (old.id, old.keyspace)
        assert (descriptor.start, descriptor.end, descriptor.version) == (old.start, old.end, old.version)
        assert descriptor.conf >= old.conf
        assert self.merging is None, "membership change on a frozen shard"
        self._check_next(index, term)
        self._advance(index, term)
        self.conf_state = conf_state
        self._follow(descriptor)

    def _check_next(self, index: int, term: int) -> None:
        assert index == self.applied_index + 1, f"group {self.group}: entry {index} after {self.applied_index}"
        assert term >= self.applied_term

    def _advance(self, index: int, term: int) -> None:
        if term != self.applied_term:
            self._ended_terms = (*self._ended_terms, (self.applied_index, self.applied_term))[-ENDED_TERMS_MAX:]
            self.applied_term = term
        self.applied_index = index
        self.dirty = True

    def _apply_plainly(self, decoded: DecodedWrite) -> list[Result]:
        """Apply a write without a session, and so without deduplication."""
        if decoded.write.version != self.descriptor.version:
            return [STALE_ROUTE] * len(decoded.operations)
        if type(decoded.write) is Maintain:
            self._maintain(decoded.write)
        results: list[Result] = []
        for one in decoded.operations:
            if type(one) is ChangePin or type(one) is PinCut or type(one) is PinHistory:
                results.append(self._recorder.change_pin(one))
            else:
                result = dispatch(self._executor, self._sessions, self._recorder, one)
                results.append(
                    self._once.after_failure(decoded.write, one, result) if type(result) is Failure else result
                )
        return results

    # -- read

    def are_simple(self, version: int, operations: Sequence[Mutation | ReadOperation]) -> bool:
        """Whether the shard epoch matches and the operations need no other check; see `Executor.are_simple`."""
        executor = self._executor
        return version == executor.version and executor.are_simple(operations)

    def check_keys(self, version: int, operations: Sequence[Mutation | ReadOperation]) -> Code | None:
        """Return STALE_ROUTE if the epoch differs or a key or range is outside the shard, otherwise None.

        Requests to a frozen shard must wait regardless of this result.
        """
        if version != self.descriptor.version or not self._executor.covers_all(operations):
            return Code.STALE_ROUTE
        return None

    def known_answers(self, write: Write, seqs: Sequence[int]) -> list[Result] | None:
        return self._once.known_answers(write, seqs)

    def knows_any(self, write: Write, seqs: Sequence[int]) -> bool:
        return self._once.knows_any(write, seqs)

    def knows_request(self, write: Write) -> bool:
        return self._once.knows_request(write)

    def get(self, key: bytes) -> Found | None:
        """Read a user key. The caller must call `check_keys` in the same synchronous step."""
        full_key = self._executor.prefix + key
        assert self._executor.start <= full_key < self._executor.end
        return self._store.get(full_key)

    def read(
        self, version: int, operations: Sequence[ReadOperation], now_ms: Callable[[], int] | None = None
    ) -> list[Result] | None:
        """Execute the reads, or return None if the epoch differs or a key or range is outside the shard.

        The caller must not read from a frozen shard. `now_ms` gives the timestamp that a new entry would get.
        Raises DamagedRecord or TooLarge.
        """
        if version != self.descriptor.version:
            return None
        return read(self._executor, self.history, self, operations, now_ms or (lambda: self.stamp))

    def scan(self, operation: Scan) -> Page:
        """The caller has checked range and epoch in the same step (check_keys)."""
        return scan_page(self._executor, operation)

    # -- flush

    def image(self) -> ShardImage:
        executor = self._executor
        meta = ShardMeta(
            self.descriptor,
            executor.revision,
            self.stamp,
            self.floor,
            self._limits,
            self._flushed_bytes,
            self.merging,
            self.absorbed,
            self._sessions.answers_over,
            self._sessions.answer_bytes_over,
            self.settings,
            self.history,
            self.timers.meta,
            leases=self.leases.meta,
            locks=self.locks.meta,
            rules=self.rules,
            pins_paused=self._pins_paused,
            deletion=self.deletion,
            corrected=self._stored_correction,
            site_epoch=self.site_epoch,
            last_part=self.locks.last_part,
            timers_stamp=self.timers_stamp,
        )
        conf_state = conf_to_tuple(self.conf_state)
        blocks = () if self.history is None else self.history.blocks()
        if self.deletion is not None and self.deletion.recorded:
            blocks += (self.deletion.blocks(self.group),)
        position = self.applied_index, self.applied_term
        return ShardImage(*position, conf_state, encode_meta(meta), self._flushed_bytes, blocks, self._ended_terms)

    def change(self, *, is_only_copy: bool = False) -> ShardChange:
        """Return the changes to flush since the last call. Call in the same step as `store.freeze()`."""
        self.dirty = False
        self._frozen_bytes = self._executor.take_fresh_bytes()
        self._cut_off.clear()
        shard = self.descriptor
        return ShardChange(self.image(), self._sessions.take_changes(), shard.start, shard.end, is_only_copy)

    def grow(self, data_bytes: int) -> None:
        """Record the data growth measured while flushing the last `change`."""
        state = self
        while state._taken_in_by is not None:
            state = state._taken_in_by
        for child, part in self._cut_off:
            theirs = int(data_bytes * part)
            child.grow(theirs)
            data_bytes -= theirs
        self._cut_off.clear()
        state._flushed_bytes += data_bytes
        state._frozen_bytes = 0
