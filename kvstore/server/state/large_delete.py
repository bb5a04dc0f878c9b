"""Executes an etcd transaction that deletes too much for one entry, at one revision.

`begin` evaluates it, takes locks and stores a `Deletion`. Each DeleteMore step, which the leader proposes, then makes
the next changes in key order and stores them as one part of a divided revision (change_log.py). The last step takes
the next revision, adds it to the history, stores the caller's result and unlocks.

Under the rules of 0.5 it is normally *concurrent*: it locks only what it reads and writes, and other writes take
revisions meanwhile. It works with a provisional revision, which the last step replaces. Otherwise it holds all writes.

Invariant: every refusal comes from `begin`, before any effect. Afterwards the delete completes without its caller.
Invariant: nothing that it has read or written changes before its last step (its locks, and `holds_write`),
           so it is as if it ran in that step. Its own retry meets these locks too. A lease or TTL that ends meanwhile
           leaves the locked keys alone, to this delete or to a later sweep.
Invariant: no read sees a key that the delete may change until it is complete (`holds_read`). Reads of the past wait
           too, because they start from the current records.
Invariant: keys and bytes are counted here, not by the store, so every replica ends a step at the same key.
"""

import sys
from bisect import bisect_left
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, KIB, MIB, PREPARED_BYTES_MAX
from kvstore.operations import Change, Failure, Mutation, Put, ReadChanges, ReadOperation, Restore, Restored, encode
from kvstore.operations.etcd import Changed, NestedDone, NestedTxn, Ranged
from kvstore.operations.leases import GrantLease, InspectLease
from kvstore.operations.snapshots import ReadPin
from kvstore.operations.traits import Access, Priority, footprint, key_footprint, needs, priority
from kvstore.operations.two_phase import Prepare
from kvstore.server.state.apply import Executor
from kvstore.server.state.change_limits import CHANGES_TOO_LARGE
from kvstore.server.state.change_log import BLOCK_OVERHEAD_BYTES, INDEX, PART, EtcdChangeLog
from kvstore.server.state.command import FingerprintedWrite, OwnedWrite, Write
from kvstore.server.state.conditional import apply_intents
from kvstore.server.state.deletion import DELETING, Caller, Concurrent, Deletion, Sweep
from kvstore.server.state.divided import with_revision
from kvstore.server.state.history import PINNED_BYTES_MAX, History, Renumbered
from kvstore.server.state.locks import LOCKED, Intent
from kvstore.server.state.maintenance import RULES_0_5
from kvstore.server.state.nested import SpreadEvaluation, execute_nested
from kvstore.server.state.session import Answer
from kvstore.server.state.sessions import Sessions
from kvstore.storage.planes import KEY_LEASES, TIMERS, block_key, part_key
from kvstore.storage.protocol import Record

# These numbers decide the results of apply, so they cannot change without new rules (maintenance.RULES_0_4).
STEP_KEYS = 512
STEP_BYTES = 512 * KIB
LIFETIME_COST = 4  # a key counts as this many if it may have a lease or a TTL
INDEX_BYTES_MAX = 4 * MIB  # the index is one record, which has to fit in a snapshot chunk
RENUMBERED_MAX = 1_024  # of the concurrent deletes in the history, which the shard's metadata lists
_INDEX_ENTRY_BYTES = 8  # besides the key

_KEY = attrgetter("key")


def begin(executor: Executor, history: History, txn: NestedTxn, write: Write) -> NestedDone | Failure:
    """Start a transaction for which `execute_nested` returned SPREAD, and return DELETING.

    Without a session there is nowhere to store its result, so it runs at once, within the limits of one entry.
    """
    if not write.session:
        return execute_nested(executor, history, txn, may_spread=False)
    if executor.locks.parts:
        return LOCKED
    evaluation = SpreadEvaluation(executor, history, txn)
    result, intents = evaluation.evaluate()
    if isinstance(result, Failure):
        executor.exhaust_budget()
        return result
    fingerprint = write.fingerprint if isinstance(write, FingerprintedWrite) else b""
    deletion = Deletion(
        executor.revision + 1,
        Caller(write.session, txn.seq, write.issued_at, fingerprint),
        result,
        tuple(sorted(evaluation.sweeps)),
        tuple(sorted(intents, key=_KEY)),  # the sort keeps the order of each key's writes
        (0,) * evaluation.changes,
        recorded=bool(history.pins) or (executor.settings is not None and executor.settings.retains),
    )
    held = [Access(b"", b"", False)]
    if executor.rules >= RULES_0_5 and not evaluation.has_filters and len(history.renumbered) < RENUMBERED_MAX:
        held = sorted({one._replace(exclusive=False) for one in key_footprint(txn)})
        puts = tuple(sorted({one.key for one in intents if isinstance(one, Put)}))
        deletion = replace(deletion, concurrent=Concurrent(puts))
    if len(encode(deletion.stored())) > PREPARED_BYTES_MAX:
        return CHANGES_TOO_LARGE
    executor.begin_deletion(deletion, [*held, *evaluation.locks])
    return DELETING


def is_retry(deletion: Deletion | None, write: Write, seq: int) -> bool:
    """Whether this operation began the delete, so that a definite refusal would be untrue."""
    sessions = (write.session, write.alias) if type(write) is OwnedWrite else (write.session,)
    return deletion is not None and deletion.caller.seq == seq and deletion.caller.session in sessions


def meets_lock(executor: Executor, operation: Mutation) -> bool:
    """A concurrent delete locks no lease, even if its range has the lease's home key."""
    is_concurrent = executor.deletion is not None and executor.deletion.concurrent is not None
    return executor.locks.blocks(key_footprint(operation) if is_concurrent else footprint(operation))


def holds_write(executor: Executor, deletion: Deletion, operation: Mutation) -> Restored | Failure | None:
    """The result of an operation that cannot run during the delete although it meets no lock, or None if it can."""
    if deletion.concurrent is not None:
        return LOCKED if type(operation) is Prepare else None  # so that it holds the only locks
    if type(operation) is Restore and not operation.records:  # from kvstore/server/recovery, which cannot retry
        executor.update_deletion(replace(deletion, raise_to=max(deletion.raise_to, operation.revision)))
        return Restored(max(deletion.revision, operation.revision), b"")
    if type(operation) is GrantLease:
        return LOCKED if executor.log is not None and executor.log.takes_notes else None
    return LOCKED if priority([operation]) is Priority.ORDINARY else None


def holds_read(executor: Executor, deletion: Deletion, read: ReadOperation) -> bool:
    """Whether the read has to wait for the delete in progress."""
    if isinstance(read, InspectLease):
        return read.limit > 0 and deletion.concurrent is None  # otherwise only if it finds a locked key
    if isinstance(read, ReadChanges | ReadPin):  # history gains the revision only once it is complete
        return False
    return executor.locks.blocks(
        Access.of_key(start, exclusive=False) if end is None else Access(start, end, False)
        for _, start, end in needs(read)
        if start is not None
    )


def without_history(deletion: Deletion) -> Deletion:
    """Give up its parts, which the store then deletes."""
    return replace(deletion, recorded=False, starts=(), last=b"", size=0, index_bytes=0)


def advance(executor: Executor, deletion: Deletion) -> Deletion:
    """Make the next changes and store their part. No other changes may be being recorded."""
    assert executor.log is None
    assert executor.revision == deletion.revision - 1 or deletion.concurrent
    log = EtcdChangeLog(deletion.revision - 1, {}, stamp=executor.stamp, lease_of=executor.lease_of)
    step = _Step(executor, deletion)
    with executor.provisionally(log):
        step.run()
    deletion = replace(deletion, sweeps=tuple(step.sweeps), intents=step.intents, counts=tuple(step.counts))
    if not log.complete:  # it has deleted a lost record
        return without_history(deletion)
    return _with_part(executor, deletion, log) if deletion.recorded and log.changes else deletion


def _with_part(executor: Executor, deletion: Deletion, log: EtcdChangeLog) -> Deletion:
    assert executor.settings is not None
    ((_, block),) = log.blocks(executor.descriptor.id)  # a step is too small to be divided
    part = replace(block, version=PART)
    first = log.changes[0].key
    shared = bisect_left(range(len(first)), True, key=lambda length: first[: length + 1] > deletion.last)
    start = first[: shared + 1]  # the shortest key after the last part
    size = deletion.size + len(part.value) + BLOCK_OVERHEAD_BYTES
    index_bytes = deletion.index_bytes + len(start) + _INDEX_ENTRY_BYTES
    if size + index_bytes > executor.settings.history_bytes + PINNED_BYTES_MAX or index_bytes > INDEX_BYTES_MAX:
        return without_history(deletion)
    origin, _, stored_under = deletion.blocks(executor.descriptor.id)
    executor.put_internal(part_key(origin, stored_under, len(deletion.starts)), part)
    starts, last = (*deletion.starts, start), log.changes[-1].key
    return replace(deletion, starts=starts, last=last, size=size, index_bytes=index_bytes)


def finish(executor: Executor, sessions: Sessions, deletion: Deletion) -> tuple[int, Renumbered | None]:
    """Take the next revision and unlock. Return the bytes that history gains, or 0 if the revision was not recorded,
    and what history needs to read the parts of a concurrent delete."""
    revision = executor.end_deletion()
    renumbered = Renumbered(executor.descriptor.id, revision, deletion.revision)
    for key in deletion.concurrent.puts if deletion.concurrent else ():
        if (record := executor.store.get(executor.prefix + key)) is not None and record.version:  # not a placeholder
            executor.put_internal(executor.prefix + key, with_revision(record, renumbered))
            executor.leases.renumber(executor.prefix + key, revision)
    result = _completed(deletion.result, iter(deletion.counts), renumbered)
    _store_result(sessions, deletion.caller, result, executor.stamp)
    if not deletion.recorded:
        return 0, None
    index = encode([Change(start, 0, None, None) for start in deletion.starts])
    executor.put_internal(block_key(executor.descriptor.id, revision), Record(index, revision, executor.stamp, INDEX))
    return deletion.size + len(index), renumbered if deletion.concurrent else None


def _store_result(sessions: Sessions, caller: Caller, result: NestedDone, stamp: int) -> None:
    """A result that would already have been dropped is not stored. Its retry is refused as expired."""
    session, added = sessions.enter(caller.session, 0, caller.fingerprint)
    if caller.issued_at > sessions.horizon(stamp) and caller.seq >= session.low and caller.seq not in session.answers:
        session.answers[caller.seq] = Answer(caller.issued_at, result)
        added.append(caller.seq)
        sessions.weigh(caller.session, session, caller.seq, result)
        sessions.keep(caller.session, session, issued_at=caller.issued_at, added=added)


def _completed(done: NestedDone, counts: Iterator[int], renumbered: Renumbered) -> NestedDone:
    """The result with the swept keys and the final revision."""
    later, results = renumbered.revision - renumbered.provisional, done.results.copy()
    for at, one in enumerate(results):
        if isinstance(one, NestedDone):
            results[at] = _completed(one, counts, renumbered)
        elif isinstance(one, Changed):
            previous = [with_revision(item, renumbered) for item in one.previous]
            results[at] = Changed(one.revision + later, one.count + next(counts), previous)
        elif isinstance(one, Ranged):
            items = [with_revision(item, renumbered) for item in one.items]
            results[at] = replace(one, revision=one.revision + later, items=items)
    return replace(done, revision=done.revision + later, results=results)


class _Step:
    """Merges sweeps and intents in key order, until it has changed STEP_KEYS or STEP_BYTES."""

    def __init__(self, executor: Executor, deletion: Deletion) -> None:
        self._executor = executor
        self.sweeps, self.counts = list(deletion.sweeps), list(deletion.counts)
        self.intents: tuple[Intent, ...] = deletion.intents
        self._planes = [KEY_LEASES] * executor.leases.has_keys + [TIMERS] * bool(executor.timers.elapsed)
        self._is_concurrent = deletion.concurrent is not None
        self._keys_left, self._lifetime_cost = STEP_KEYS, LIFETIME_COST
        if self._planes and not self._is_concurrent:
            self._keys_left, self._lifetime_cost = max(1, STEP_KEYS // LIFETIME_COST), 1
        self._bytes_left = STEP_BYTES

    @property
    def _has_room(self) -> bool:
        return self._keys_left > 0 and self._bytes_left > 0

    def run(self) -> None:
        while self._has_room and (self.sweeps or self.intents):
            if self.intents and (not self.sweeps or self.intents[0].key <= self.sweeps[0].start):
                self._write(self.intents[0].key)
            else:
                self._sweep(self.sweeps[0])

    def _write(self, key: bytes) -> None:
        executor, log = self._executor, self._executor.log
        assert log is not None
        count = bisect_left(self.intents, key + b"\0", key=_KEY)
        earlier: list[Change] = log.changes
        log.changes = []  # `combine` would examine them again for each key
        with executor.provisionally(log):  # the next key has the same revision
            apply_intents(executor, self.intents[:count], {})
        self.intents = self.intents[count:]
        self._keys_left -= 1
        for change in log.changes:
            self._bytes_left -= len(key) + sum([len(one.value) for one in (change.record, change.previous) if one])
        log.changes = earlier + log.changes
        if self.sweeps and self.sweeps[0].start == key:
            self._continue_at(key + b"\0")

    def _sweep(self, sweep: Sweep) -> None:
        """Delete some keys before the next intent."""
        executor, end = self._executor, sweep.end
        if self.intents and (not end or self.intents[0].key < end):
            end = self.intents[0].key
        low, high = executor.bounds(sweep.start, end)
        pairs, more = executor.store.scan(low, high, limit=self._keys_left, bytes_max=self._bytes_left)
        timed = self._with_lifetimes(pairs)
        for count, (key, record) in enumerate(pairs, 1):
            self._keys_left -= self._lifetime_cost if key in timed else 1
            self._bytes_left -= len(key) + len(record.value)
            if self._keys_left <= 0 or self._bytes_left <= 0:
                pairs = pairs[:count]
                break
        for has_lifetimes, run in groupby(pairs, lambda pair: pair[0] in timed):
            executor.remove_all(dict(run), has_lifetimes=has_lifetimes)
        self.counts[sweep.change] += len(pairs)
        if more or not self._has_room:
            self._continue_at(pairs[-1][0][KEYSPACE_PREFIX_BYTES:] + b"\0")
        elif end:
            self._continue_at(end)
        else:
            del self.sweeps[0]

    def _with_lifetimes(self, pairs: list[tuple[bytes, Record]]) -> set[bytes]:
        """Those of these consecutive keys that have a lease or a TTL. If it is not concurrent, all that might."""
        if not pairs or not self._planes:
            return set()
        if not self._is_concurrent:
            return {key for key, _ in pairs}
        low, high, scan = pairs[0][0], pairs[-1][0] + b"\0", self._executor.store.scan
        return {
            stored.removeprefix(plane)
            for plane in self._planes
            for stored, _ in scan(plane + low, plane + high, limit=len(pairs), bytes_max=sys.maxsize)[0]
        }

    def _continue_at(self, start: bytes) -> None:
        sweep = self.sweeps[0]
        self.sweeps[:1] = [] if sweep.end and start >= sweep.end else [replace(sweep, start=start)]
