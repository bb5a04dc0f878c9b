"""Executes mutations on a shard's data and assigns revisions.

A batch's conditions and Gets see the state before the batch; its writes then apply in order. A Mismatch therefore
carries a value that really existed, and the last write to a key wins.

Invariant: the revision rises by one per operation or batch that changes data, and per note (change_log.py); only a
           restore raises it further. It never decreases, and no record's revision exceeds it.
Invariant: an operation that returns Failure or Mismatch changes nothing.
Invariant: entries are atomic. A storage error rolls the shard back to the previous entry, where it can still be
           flushed.
Invariant: all writes are within the shard's range at that index, so replay cannot touch a neighbour's newer data.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import repeat
from operator import attrgetter, itemgetter
from typing import Final, cast

from msgspec.structs import replace

from kvstore.base.errors import Code
from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES, LONG_KEY_BYTES_MAX
from kvstore.base.shards import ShardDescriptor, keyspace_prefix, user_bounds
from kvstore.base.site import is_passive
from kvstore.operations import (
    Add,
    Batch,
    BatchDone,
    Cas,
    Change,
    Compare,
    Condition,
    Delete,
    DeleteRange,
    Failure,
    Found,
    Get,
    Incr,
    LeasedPut,
    Mismatch,
    Mutation,
    Put,
    ReadOperation,
    Restore,
    Result,
    Scan,
    SetTtl,
    TimedCas,
    TimedPut,
    Txn,
)
from kvstore.operations.clipping import fits
from kvstore.operations.counters import incremented
from kvstore.operations.etcd import NestedTxn
from kvstore.operations.snapshots import ChangePin, Lifetime, ReadPin, ReadRevision
from kvstore.operations.traits import Access
from kvstore.operations.two_phase import Attempt, Prepare
from kvstore.server.state import change_limits
from kvstore.server.state.change_limits import REPLACED_BYTES_MAX
from kvstore.server.state.change_log import PREVIOUS_BYTES_MAX, ChangeLog, EtcdChangeLog, lease_note, ttl_note
from kvstore.server.state.counter_pauses import CounterPauses
from kvstore.server.state.data import ShardData
from kvstore.server.state.deletion import LOCK_ID, Deletion
from kvstore.server.state.lease_records import Lease
from kvstore.server.state.leases import Leases
from kvstore.server.state.locks import Locks, Part
from kvstore.server.state.maintenance import NEVER_CORRECTED, RULES_0_4, RULES_0_7, Activate, Configure, CorrectTime
from kvstore.server.state.shard_meta import ShardMeta
from kvstore.server.state.timers import Timers
from kvstore.storage.planes import KEY_LEASES, TIMERS
from kvstore.storage.protocol import ABSENT, BlindPut, Held, Known, Record, new_to_table, value_bytes

STALE_ROUTE: Final = Failure(int(Code.STALE_ROUTE), "The route is out of date: the shard's range has changed.")
ANSWERS_TOO_LARGE: Final = Failure(
    int(Code.OVERLOADED), "Too many large values were requested at once; this operation was not executed."
)
BATCH_TOO_LARGE: Final = Failure(
    int(Code.TOO_LARGE), "The values that this batch reads are too large for one response."
)
FEW_WRITES: Final = 8  # cannot exceed change_limits.REPLACED_BYTES_MAX, since no request exceeds 8 MiB
_WRITES: Final = (Put, Delete, Cas)
_VALUE = attrgetter("value")
_USER_KEY = itemgetter(slice(KEYSPACE_PREFIX_BYTES, None))


class Executor:
    """Executes operations on the store under the rules of one descriptor. Knows nothing of sessions.

    Other modules read its fields, but only its methods assign them.

    - An entry runs from `begin_entry` to `end_entry` or `roll_back`. `_undo` has its writes and `_before` the fields
      to restore; `timers`, `leases` and `locks` undo their own. The range never changes within an entry.
    - Changes are made at `revision + 1`, which is then taken, and go to `log` while one is open. Only `provisionally`
      sets the revision aside.
    - `budget` starts at `limits.result_bytes_max` for each entry or frame of etcd reads, and may end below zero.
    - `prefix`, `start`, `end`, `user_bounds` and `version` follow from `descriptor`, `is_passive` from `site_epoch`.
    - `rules` never fall, and any above 0 imply `settings`. An etcd keyspace remains one.
    - There is a `deletion` exactly while LOCK_ID holds locks.
    """

    many_keys = 8
    """From this many keys on, an operation changes them together. No result depends on it."""

    __slots__ = (
        "_before",
        "_uncounted",
        "_undo",
        "budget",
        "changes",
        "corrected",
        "deletion",
        "descriptor",
        "end",
        "expired",
        "fresh_bytes",
        "is_passive",
        "leases",
        "limits",
        "locks",
        "log",
        "pauses",
        "prefix",
        "revision",
        "rules",
        "settings",
        "site_epoch",
        "stamp",
        "start",
        "store",
        "timers",
        "user_bounds",
        "version",
    )

    def __init__(self, store: ShardData, meta: ShardMeta) -> None:
        self.store = store
        self.limits: Final = meta.limits
        self.settings = meta.settings
        self.rules = meta.rules  # see maintenance.RULES_0_4
        self.corrected = meta.corrected or NEVER_CORRECTED
        self.deletion = meta.deletion  # the large delete in progress
        self.revision = meta.revision
        self._uncounted = meta.revision  # revision minus `writes`
        self.fresh_bytes = 0  # approximate size of records not yet handed to a flush
        self.follow(meta.descriptor)
        self.enter_epoch(meta.site_epoch)
        self.timers: Final = Timers(store, TIMERS, meta.timers)
        self.timers.stamp = meta.timers_stamp if meta.rules >= RULES_0_7 else meta.stamp
        self.leases: Final = Leases(store, self, meta.leases)
        self.locks: Final = Locks()
        self.locks.absorb(meta.locks)
        self.locks.last_part = meta.last_part
        self.pauses: Final = CounterPauses()
        self.stamp = 0  # of the current entry
        self.budget = meta.limits.result_bytes_max  # value bytes left for this entry's results
        self.log: ChangeLog | None = None  # None if nothing needs the changes, so that puts need not read
        self._undo: list[tuple[bytes, Held]] = []  # this entry's changes, in order
        self.changes = 0  # keys written or deleted by the last entry
        self.expired = 0  # keys that expired in the last entry

    # -- the shard

    @property
    def key_bytes_max(self) -> int:
        return LONG_KEY_BYTES_MAX if self.settings is not None and self.settings.long_keys else KEY_BYTES_MAX

    def follow(self, descriptor: ShardDescriptor) -> None:
        """Adopt the descriptor's key range."""
        assert descriptor.start < descriptor.end
        assert descriptor.start.startswith(keyspace_prefix(descriptor.keyspace))
        self.prefix = keyspace_prefix(descriptor.keyspace)
        self.start = descriptor.start
        self.end = descriptor.end
        self.user_bounds = user_bounds(descriptor)
        self.descriptor = descriptor
        self.version = descriptor.version

    def use(self, store: ShardData) -> None:
        """Access the same data through another view of the store."""
        self.store = store
        self.timers.use(store)
        self.leases.use(store)

    def configure(self, step: Configure) -> None:
        """Raise the rules, and adopt the settings unless the shard has newer ones."""
        if isinstance(step, Activate):
            self.rules = max(self.rules, step.rules)
        if self.settings is None or step.settings.version >= self.settings.version:
            etcd = self.settings is not None and self.settings.etcd
            self.settings = replace(step.settings, etcd=True, long_keys=True) if etcd else step.settings

    def correct_time(self, step: CorrectTime) -> None:
        """Adopt the corrections unless the shard has them."""
        if step.corrections.last.stamp > self.corrected.corrections.last.stamp:
            self.corrected = step

    def enter_epoch(self, epoch: int) -> None:
        """See standby.py."""
        self.site_epoch, self.is_passive = epoch, is_passive(epoch)

    def absorb(self, source: Executor) -> None:
        """Take over a merged shard's timers, leases and locks, and whatever it has that is newer, but not its range."""
        self.settings = max(filter(None, (self.settings, source.settings)), default=None)
        self.rules = max(self.rules, source.rules)
        self.corrected = max(self.corrected, source.corrected, key=attrgetter("order"))
        self.enter_epoch(max(self.site_epoch, source.site_epoch))
        self.raise_revision(source.revision)
        self.timers.absorb(source.timers)
        self.leases.absorb(source.leases)
        self.locks.absorb(source.locks.meta)
        self.fresh_bytes += source.fresh_bytes

    def share_fresh_bytes(self, child: Executor, part: float) -> None:
        """Pass this part of them to a split's new shard."""
        child.fresh_bytes = int(self.fresh_bytes * part)
        self.fresh_bytes -= child.fresh_bytes

    def take_fresh_bytes(self) -> int:
        """Hand them to a flush."""
        taken, self.fresh_bytes = self.fresh_bytes, 0
        return taken

    # -- the entry

    def begin_entry(self, stamp: int) -> None:
        assert not self._undo
        self.stamp, self.expired = stamp, 0
        # Timers and leases that were never used are still in the state that they would roll back to.
        if self.timers.serial:
            self.timers.begin_entry()
        if self.leases.had_keys or self.leases.timers.serial:
            self.leases.begin_entry()
        self._before = (
            self.revision, self.fresh_bytes, self.settings, self.rules, self.corrected, self.deletion,
            self.timers.stamp, self.site_epoch,
        )  # fmt: skip
        self.budget = self.limits.result_bytes_max

    def end_entry(self) -> None:
        self.locks.end_entry()
        self.changes = len(self._undo)
        self._undo.clear()

    def roll_back(self) -> None:
        """Restore the state at `begin_entry`."""
        for key, held in reversed(self._undo):
            self.store.undo(key, held)
        self._undo.clear()
        self.timers.roll_back()
        self.leases.roll_back()
        self.locks.roll_back()
        (
            self.revision, self.fresh_bytes, self.settings, self.rules, self.corrected, self.deletion,
            self.timers.stamp, epoch,
        ) = self._before  # fmt: skip
        self.enter_epoch(epoch)
        self.log = None

    def entry_is_full(self) -> bool:
        """Whether the entry has replaced so much data that further changes must wait for another."""
        return self.log is not None and self.log.previous_bytes > self.log.full_bytes

    def spend(self, cost: int) -> None:
        """Deduct results or work from the budget. A negative cost is a refund."""
        self.budget -= cost

    def exhaust_budget(self) -> None:
        """A refused operation has read enough for the whole entry."""
        self.budget = 0

    def begin_reads(self) -> None:
        """Give reads between two entries a whole budget. Apply is not affected, since every entry gets its own."""
        self.budget = self.limits.result_bytes_max

    # -- revisions and their log

    @property
    def writes(self) -> int:
        """The writes executed since loading. For statistics only, so `roll_back` need not keep it exact."""
        return self.revision - self._uncounted

    def take_revision(self) -> int:
        """Take the revision at which keys have just been changed, each once and in ascending order, and return it."""
        self.revision += 1
        return self.revision

    def end_batch(self, *, leased: bool) -> int:
        """`take_revision` after any writes, of which the log keeps the net effect. `leased`: a key may have a lease."""
        self.revision = revision = self.revision + 1
        if self.log is not None:
            self.log.combine(revision, leased=leased)
        return revision

    def raise_revision(self, revision: int, *, writes: int = 0) -> None:
        """Skip ahead for a restore or merge. It counts as `writes`, however many revisions it skips."""
        skipped = max(0, revision - self.revision)
        self.revision += skipped
        self._uncounted += skipped - writes

    def open_log(self, log: ChangeLog) -> None:
        """Record changes in it until `close_log` or `roll_back`."""
        self.log = log

    def close_log(self) -> ChangeLog | None:
        log, self.log = self.log, None
        return log

    def end_history(self) -> None:
        """Keep no history up to and including the changes in the open log. This ends the pins too."""
        if self.log is not None:
            self.log.complete = False

    # -- a large delete (large_delete.py)

    def begin_deletion(self, deletion: Deletion, locks: list[Access]) -> None:
        self.deletion = deletion
        self.locks.update(LOCK_ID, [Part(Attempt(LOCK_ID, None, 0, 0), b"", b"", locks, [], [])], None)

    def update_deletion(self, deletion: Deletion) -> None:
        assert self.deletion is not None
        self.deletion = deletion

    def end_deletion(self) -> int:
        """Unlock, and take the delete's final revision."""
        self.deletion = None
        self.locks.update(LOCK_ID, (), None)
        return self.take_revision()

    @contextmanager
    def provisionally(self, log: ChangeLog) -> Iterator[None]:
        """Make changes at the revision after `log.after`, in that log. The shard's revision and log then return."""
        before = self.revision, self.log
        self.revision, self.log = log.after, log
        try:
            yield
        finally:
            self.revision, self.log = before

    # -- operations

    def oversize(self, writes: Sequence[Put | Delete | Cas], known: Known) -> Failure | None:
        """Why history could not hold these writes as one revision. Adds the records that it reads to `known`."""
        if not self._may_be_oversize(len(writes)):
            return None
        keys, values = [self.prefix + one.key for one in writes], [getattr(one, "value", None) or b"" for one in writes]
        return self.oversize_of(keys, values, known)

    def _may_be_oversize(self, writes: int) -> bool:
        settings = self.settings
        return self.rules >= RULES_0_4 and settings is not None and writes > (1 if settings.etcd else FEW_WRITES)

    def oversize_of(self, keys: list[bytes], values: list[bytes], known: Known) -> Failure | None:
        """`oversize` for full keys, however few."""
        assert self.settings is not None
        if refused := change_limits.oversize(self.store, keys, values, known, etcd=self.settings.etcd):
            self.exhaust_budget()
        return refused

    def full_keys(self, user_keys: Iterable[bytes]) -> list[bytes]:
        return list(map(self.prefix.__add__, user_keys))

    def are_simple(self, operations: Sequence[Mutation | ReadOperation | Add | Condition]) -> bool:
        """Whether each operation has one short key in the shard and no lifetime, or is a Txn of such steps in an
        activated shard. This implies `covers_all`, and that no feature gate or lease limit applies."""
        start, end = self.user_bounds
        for one in operations:
            if type(one) is Put or type(one) is Compare or type(one) is Delete or type(one) is Cas or type(one) is Get:
                key = one.key
                if key < start or (end and key >= end) or len(key) > KEY_BYTES_MAX:
                    return False
            elif type(one) is Txn and self.settings is not None:
                steps = (*one.conditions, *one.then, *one.otherwise)
                if not steps or not self.are_simple(steps):
                    return False
            else:
                return False
        return True

    def covers_all(self, operations: Sequence[Mutation | ReadOperation]) -> bool:
        """Whether `covers` holds for every operation."""
        return self.are_simple(operations) or all(map(self.covers, operations))

    def covers(self, operation: Mutation | ReadOperation) -> bool:
        """Every key and range of the operation lies in the shard."""
        if type(operation) is Put or type(operation) is Cas or type(operation) is Delete:
            return self.start <= self.prefix + operation.key < self.end
        if type(operation) is NestedTxn:  # the one shard of an etcd keyspace starts at the empty key
            return self.start <= self.prefix < self.end
        if isinstance(operation, Txn):
            return self.are_simple((operation,)) or fits(operation, *self.user_bounds)
        match operation:
            case Batch():
                named = [inner.key for inner in operation.operations]
                return not named or (self.start <= self.prefix + min(named) and self.prefix + max(named) < self.end)
            case DeleteRange() | Scan():
                start, end = self.bounds(operation.start, operation.end)
                return self.start <= start <= end <= self.end
            case Prepare() | ChangePin() | ReadPin() | ReadRevision():
                start, end = self.user_bounds
                return start <= operation.key and (not end or b"" < operation.end <= end)
            case Restore():
                named = [operation.key, *[item.key for item in operation.records]]
                return self.start <= self.prefix + min(named) and self.prefix + max(named) < self.end
            case _:
                return self.start <= self.prefix + operation.key < self.end

    def bounds(self, start: bytes, end: bytes) -> tuple[bytes, bytes]:
        """Convert a range of user keys to full keys."""
        return self.prefix + start, self.prefix + end if end else self.end

    def execute(self, operation: Mutation) -> Result:
        """Execute the operation or return a Failure. Requires `covers`."""
        match operation:
            case Put():
                ttl_ms = operation.ttl_ms if isinstance(operation, TimedPut) else 0
                return self.write(self.prefix + operation.key, operation.value, ttl_ms=ttl_ms)
            case Delete():
                return self._delete(operation)
            case Cas():
                return self._cas(operation)
            case Batch():
                return self._batch(operation)
            case Incr():
                return self._incr(operation)
            case SetTtl():
                return self._set_ttl(operation)
        raise AssertionError(f"{type(operation).__name__} is executed by state/dispatch.py")

    def read(self, key: bytes, known: Known) -> Record | None:
        """The record of a full key, for an operation that has written nothing yet. It looks each key up once."""
        record = known.get(key, ABSENT)
        if record is ABSENT:
            record = known[key] = self.store.get(key)
        return record

    def write(
        self, key: bytes, value: bytes, revision: int | None = None, ttl_ms: int = 0, old: Record | None = ABSENT
    ) -> int:
        """Write a full key of the shard, and return the revision. `old` is its record, if the caller has read it.

        It takes the next revision, unless the caller passes that for several writes and then calls `end_batch`.
        """
        if revision is None:
            self.revision = revision = self.revision + 1
        if ttl_ms or self.timers.elapsed or self.leases.has_keys:
            self._time(key, ttl_ms, may_be_leased=self._record_lifetime(key, revision))
        store, log = self.store, self.log
        if log is None:
            held = store.put_blind(key, value, revision)
        else:
            record, old, held = store.overwrite(key, value, revision, old)
            log.add(Change(key[KEYSPACE_PREFIX_BYTES:], revision, record, old))
        self._undo.append((key, held))
        if held is ABSENT:
            self.fresh_bytes += len(key) + len(value)
        return revision

    def put_each(self, puts: Sequence[Put]) -> range | None:
        """Write each key at the next revision, and return these. None, without any effect, if it takes `write`."""
        log, keys = self.log, [self.prefix + one.key for one in puts]
        if log is None or self.entry_is_full() or min(keys) < self.start or max(keys) >= self.end:
            return None
        revisions = range(self.revision + 1, self.revision + 1 + len(keys))
        room = min(log.full_bytes, PREVIOUS_BYTES_MAX) - log.previous_bytes
        if not self._write_many(keys, list(map(_VALUE, puts)), revisions, {}, room):
            return None
        self.revision = revisions[-1]
        return revisions

    def plain_puts(self, writes: Sequence[object]) -> tuple[list[bytes], list[bytes]] | None:
        """The full keys and the values, if all writes are puts without a TTL or a lease."""
        if set(map(type, writes)) != {Put}:
            return None
        puts = cast(Sequence[Put], writes)
        return [self.prefix + one.key for one in puts], [one.value for one in puts]

    def put_together(self, keys: list[bytes], values: list[bytes], known: Known) -> int:
        """Write full keys of the shard at the next revision, and return it. It uses up `known`."""
        revision = self.revision + 1
        revisions, is_many = [revision] * len(keys), len(keys) >= self.many_keys
        if not (is_many and self._write_many(keys, values, revisions, known, REPLACED_BYTES_MAX)):
            for key, value in zip(keys, values, strict=True):
                self.write(key, value, revision, 0, known.pop(key, ABSENT))
        return self.end_batch(leased=False)

    def _write_many(
        self, keys: list[bytes], values: list[bytes], revisions: Sequence[int], known: Known, room: int
    ) -> bool:
        """`write` for all keys, or for none: not without a log, if one has a lifetime, or if they replace over `room`.

        Invariant: the records and the history are exactly those that `write` gives.
        """
        if (log := self.log) is None:
            return False
        if not all(map(known.__contains__, keys)):
            known |= self.store.find_many(keys, room, known)
        written: dict[bytes, Record] = {}
        changes, replaced = [], 0
        for key, user_key, value, revision in zip(keys, map(_USER_KEY, keys), values, revisions, strict=True):
            old = written[key] if key in written else known.get(key)
            if old is None:
                record = written[key] = Record(value, revision, revision, 1)
            else:  # a lost record's placeholder has neither a create revision nor a version
                record = written[key] = Record(value, revision, old.create_revision or revision, old.version + 1)
                replaced += len(old.value)
            changes.append(Change(user_key, revision, record, old))
        if replaced > room or not self.skip_lifetimes(keys):  # `known` lacks keys only in the first case
            return False
        self.put_many(written, known)
        log.add_all(changes, replaced)
        return True

    def put_many(self, records: Mapping[bytes, Record], known: Known) -> None:
        """Store records under full keys. The caller sees to their lifetimes and the history."""
        helds = self.store.put_many(records, known)
        self._undo += zip(records, helds, strict=True)
        self.fresh_bytes += sum(map(len, new_to_table(records, helds)))
        self.fresh_bytes += value_bytes(new_to_table(records.values(), helds))

    def skip_lifetimes(self, keys: list[bytes]) -> bool:
        """Stands for `_time(key, 0)` for all these full keys. False, without any effect, if one has a TTL or lease."""
        for plane in [TIMERS] * bool(self.timers.elapsed) + [KEY_LEASES] * self.leases.has_keys:
            if any(self.store.find_many(list(map(plane.__add__, keys)), 0, {}).values()):
                return False
        if self.leases.has_keys:
            self.leases.detach(keys[0], may_be_leased=False)
        return True

    def update(self, key: bytes, value: bytes, revision: int, old: Record | None, ttl_ms: int = 0) -> Record:
        """Write a full key whose record was just read, and keep its TTL or lease. `ttl_ms` is for a new key."""
        self._record_lifetime(key, revision)
        if old is None:
            self._time(key, ttl_ms)
        return self._replace(key, value, revision, old)

    def _replace(self, key: bytes, value: bytes, revision: int, old: Record | None) -> Record:
        record = BlindPut(value, revision, revision, 1).on(old)
        self._undo.append((key, held := self.store.put(key, record)))
        if held is ABSENT:
            self.fresh_bytes += len(key) + len(value)
        if self.log is not None:
            self.log.add(Change(key[KEYSPACE_PREFIX_BYTES:], revision, record, old))
        return record

    def lifetime(self, key: bytes) -> Lifetime:
        """Depends on this replica's clock, so it is for reads only."""
        attached = self.leases.of_key(key)
        return self.timers.left_ms(key), attached.lease if attached else 0

    def lease_of(self, key: bytes) -> int:
        """The lease of a user key, or 0."""
        attached = self.leases.of_key(self.prefix + key) if self.leases.has_keys else None
        return attached.lease if attached else 0

    def _record_lifetime(self, key: bytes, revision: int, *, expired: bool = False) -> bool:
        """Keep a key's TTL or lease for etcd's history and pinned snapshots, before this revision changes the key.

        Returns False if it has seen that the key has no lease.
        """
        log = self.log
        if log is None or (log.lifetimes is None and type(log) is not EtcdChangeLog):
            return True
        attached = self.leases.of_key(key)
        lease = attached.lease if attached else 0
        if type(log) is EtcdChangeLog:
            log.previous_lease = lease
        if log.lifetimes is not None:
            timer = self.timers.get(key)
            left_ms = int(expired) if timer is None else max(1, timer.deadline(self.timers.elapsed, 0))
            log.lifetimes.setdefault((key[KEYSPACE_PREFIX_BYTES:], revision), (left_ms, lease))
        return attached is not None

    def _time(self, key: bytes, ttl_ms: int, *, may_be_leased: bool = True) -> None:
        """Restart a key's TTL, or remove it with 0. Either detaches the key from its lease."""
        if self.leases.has_keys:
            self.leases.detach(key, may_be_leased=may_be_leased)
        if ttl_ms:
            self.timers.start(key, ttl_ms, self.stamp)
        elif self.timers.elapsed:
            self.timers.cancel(key)

    def _set_ttl(self, operation: SetTtl) -> int:
        key = self.prefix + operation.key
        if (record := self.store.get(key)) is None:
            return 0
        log = self.log
        is_past_readable = self.rules >= RULES_0_7 and self.settings is not None and self.settings.retains
        if log is None or not (log.takes_notes or is_past_readable):
            self._time(key, operation.ttl_ms)
        elif operation.ttl_ms or self.timers.get(key) or self.leases.of_key(key):
            self.revision += 1
            self._record_lifetime(key, self.revision)
            self._time(key, operation.ttl_ms)
            log.add_note(ttl_note(operation.key, self.revision, record))
        return record.mod_revision

    def note_lease(self, home: bytes, ended: Lease | None) -> None:
        """Record that the lease with this full home key was granted, or is about to end."""
        if self.log is not None and self.log.takes_notes:
            self.revision += 1
            before = b"" if ended is None else ended.encode().value
            self.log.add_note(lease_note(home[KEYSPACE_PREFIX_BYTES:], self.revision, before))

    def expire(self, timers: Sequence[tuple[bytes, int]]) -> None:
        """Delete the keys that still have these timers. The leader repeats the step for those that are left over."""
        bytes_left = self.limits.delete_range_bytes_max
        for key, serial in timers:
            assert self.start <= key < self.end
            if self.rules >= RULES_0_4 and self.entry_is_full():
                break
            if self.is_locked(key):
                wanted = Access.of_key(key[KEYSPACE_PREFIX_BYTES:], exclusive=True)
                self.pauses.request_unlock([wanted], self.locks, self.stamp)
                continue
            if not self.timers.cancel(key, serial):
                continue
            old = self.store.get(key)
            assert old is not None, "a timer has outlived its key"
            self._record_lifetime(key, self.revision + 1, expired=True)
            self.remove(key, old)
            self.revision += 1
            self.expired += 1
            bytes_left -= len(old.value)
            if bytes_left <= 0:
                break

    def delete_keys(self, keys: Sequence[bytes], bytes_max: int = 0) -> int:
        """Delete existing full keys in ascending order at one revision, and return it. Large values end this early."""
        if not keys or (self.rules >= RULES_0_4 and self.entry_is_full()):
            return 0
        bytes_left = bytes_max or self.limits.delete_range_bytes_max
        for key in keys:
            old = self.store.get(key)
            assert old is not None, "an attachment has outlived its key"
            self.remove(key, old)
            if (bytes_left := bytes_left - len(old.value)) < 0:
                break
        return self.take_revision()

    def is_locked(self, key: bytes) -> bool:
        """Whether any lock prevents a write of this full key."""
        return bool(self.locks.parts) and self.locks.blocks(
            [Access.of_key(key[KEYSPACE_PREFIX_BYTES:], exclusive=True)]
        )

    def may_attach(self, home: bytes, lease: int) -> bool:
        """Whether a transaction in progress may still attach a key to the lease with this full home key."""
        if self.deletion is None or self.deletion.concurrent is None:
            return self.is_locked(home)
        return any(type(one) is LeasedPut and one.lease == lease for one in self.deletion.intents)

    def place(self, keys: list[bytes], records: Iterable[Record], ttls_ms: list[int], known: Known) -> None:
        """Store another cluster's records under full keys. They take no revision, so the caller ends the history."""
        self.put_many(dict(zip(keys, records, strict=True)), known)
        if any(ttls_ms) or len(keys) < self.many_keys or not self.skip_lifetimes(keys):
            for key, ttl_ms in zip(keys, ttls_ms, strict=True):
                self._time(key, ttl_ms)

    def put_internal(self, key: bytes, record: Record) -> None:
        """Write a record of storage/planes as part of the entry."""
        self._undo.append((key, self.store.put(key, record)))

    def remove(self, key: bytes, old: Record) -> None:
        """Delete a key at the next revision, which the caller then takes."""
        self._undo.append((key, self.store.delete(key, 0 if self.log is None else len(old.value))))
        self._time(key, 0, may_be_leased=self._record_lifetime(key, self.revision + 1))
        if self.log is not None:
            self.log.add(Change(key[KEYSPACE_PREFIX_BYTES:], self.revision + 1, None, old))

    def remove_all(self, olds: Mapping[bytes, Record], *, has_lifetimes: bool) -> None:
        """`remove` for each key, but faster if none of them can have a TTL or a lease."""
        log = self.log
        if has_lifetimes:
            for key, old in olds.items():
                self.remove(key, old)
            return
        self._undo += zip(olds, self.store.delete_many(olds, moved=log is not None), strict=True)
        if log is not None:
            changes = map(Change, map(_USER_KEY, olds), repeat(self.revision + 1), repeat(None), olds.values())
            log.add_all(list(changes), value_bytes(olds.values()))

    def _incr(self, operation: Incr) -> Result:
        if self.budget <= 0:
            return ANSWERS_TOO_LARGE
        key = self.prefix + operation.key
        old = self.store.get(key)
        if (total := incremented(old.value if old else None, operation.delta)) is not None:
            self.revision += 1
            return self.update(key, total, self.revision, old, operation.ttl_ms)
        self.budget -= len(old.value) if old is not None else 0
        return Mismatch(0, old)

    def _delete(self, operation: Delete) -> int:
        key = self.prefix + operation.key
        if (old := self.store.get(key)) is None:
            return 0
        self.remove(key, old)
        return self.take_revision()

    def _cas(self, operation: Cas) -> Result:
        if self.budget <= 0:
            return ANSWERS_TOO_LARGE
        key = self.prefix + operation.key
        old = self.store.get(key)
        if not _holds(operation, old):
            self.budget -= len(old.value) if old is not None else 0
            return Mismatch(0, old)
        if operation.value is not None:
            self.revision += 1
            self._record_lifetime(key, self.revision)
            self._time(key, operation.ttl_ms if type(operation) is TimedCas else 0)
            return self._replace(key, operation.value, self.revision, old).mod_revision
        if old is None:
            return 0
        self.remove(key, old)
        return self.take_revision()

    def _batch(self, operation: Batch) -> Result:
        if self.budget <= 0:
            return ANSWERS_TOO_LARGE
        known: Known = {}
        if puts := self.plain_puts(operation.operations):
            keys, values = puts
            if self._may_be_oversize(len(keys)) and (refused := self.oversize_of(keys, values, known)):
                return refused
            revision = self.put_together(keys, values, known)
            return BatchDone(revision, [revision] * len(keys))
        reads = self._batch_reads(operation, known)
        if not isinstance(reads, list):
            return reads
        if refused := self.oversize([one for one in operation.operations if isinstance(one, _WRITES)], known):
            return refused
        revision = self.revision + 1  # of the batch, if it changes anything
        results: list[int | Found | None] = []
        changed = False
        for inner in operation.operations:
            if type(inner) is Get:  # an isinstance check that fails is slow for a Struct
                results.append(reads[len(results)])
                continue
            key = self.prefix + inner.key
            value, old = getattr(inner, "value", None), known.pop(key, ABSENT)
            if value is not None:
                self.write(key, value, revision, getattr(inner, "ttl_ms", 0), old)
            elif (old := self.store.get(key) if old is ABSENT else old) is not None:
                self.remove(key, old)
            else:
                results.append(0)
                continue
            changed = True
            results.append(revision)
        return BatchDone(self.end_batch(leased=False) if changed else 0, results)

    def _batch_reads(self, operation: Batch, known: Known) -> list[Found | None] | Mismatch | Failure:
        """Return the Get results by batch position, or the reason to reject the batch: the first failed condition, or
        values too large for a response."""
        reads: list[Found | None] = []
        budget = self.budget
        for place, inner in enumerate(operation.operations):
            current = None
            if type(inner) is Put:
                pass
            elif isinstance(inner, Cas):
                old = self.read(self.prefix + inner.key, known)
                if not _holds(inner, old):
                    self.budget -= len(old.value) if old is not None else 0
                    return Mismatch(place, old)
            elif isinstance(inner, Get):
                current = self.read(self.prefix + inner.key, known)
                budget -= len(current.value) if current is not None else 0
                if budget < 0:
                    alone = self.budget == self.limits.result_bytes_max
                    return BATCH_TOO_LARGE if alone else ANSWERS_TOO_LARGE
            reads.append(current)
        self.budget = budget
        return reads


def _holds(operation: Cas, old: Record | None) -> bool:
    """Evaluate the condition. It is false without a revision or expected value, which staging rejects."""
    if operation.revision is not None:
        return (0 if old is None else old.mod_revision) == operation.revision
    return old is not None and operation.expected is not None and old.value == operation.expected
