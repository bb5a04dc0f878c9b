"""Makes a shard passive or active, and writes an archive's cuts into a passive one.

Invariant: a passive shard's keys and live leases change only by a StandbyWrite, and by the transactions and large
           deletes that had begun. So a cut that is taken of it holds every write that it has acknowledged.
Invariant: each attempt to apply a cut has a higher revision than the one before. A request that was delayed, or that
           comes from a displaced applier, therefore never undoes a later one.
Invariant: a passive shard measures no timer. A key's timer holds its deadline on the archive's clock, so one step
           starts any number of them.
"""

import sys
from collections.abc import Container
from itertools import groupby, takewhile
from typing import Final

from kvstore.base.errors import Code, NotActive
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, RESTORE_RECORDS_MAX
from kvstore.base.site import is_passive
from kvstore.operations import Failure, Mutation, Restore, Restored
from kvstore.operations.leases import ForgetKeys, home_key
from kvstore.operations.standby import CutKey, Keys, LeaseKeys, LiveLeases, Rows, StandbyWrite, StartTimers
from kvstore.operations.two_phase import TWO_PHASE, Prepare
from kvstore.server.state.apply import Executor
from kvstore.server.state.lease_records import HOME_BYTES, SWEEP
from kvstore.server.state.maintenance import RULES_0_7
from kvstore.server.state.reads import next_key
from kvstore.server.state.restore import records_of
from kvstore.storage.planes import LEASE_TIMERS

EXAMINED_MAX = RESTORE_RECORDS_MAX + 2  # stored keys or lease timers, in one step; it decides the results of apply

NOT_ACTIVE: Final = Failure(int(Code.UNAVAILABLE), "The cluster is not active.", reason=NotActive.reason)
ROLE_CHANGED: Final = Failure(int(Code.CONFLICT), "The cluster has been promoted or demoted since.")


def is_for_passive(operation: Mutation) -> bool:
    """A StandbyWrite, the steps of snapshots, sweeps and begun transactions, and recovery's rise of the revision."""
    if isinstance(operation, Prepare):
        return operation.txn is None
    if type(operation) is Restore:
        return not operation.records
    return isinstance(operation, (StandbyWrite, ForgetKeys, *TWO_PHASE))


def execute_standby_write(executor: Executor, operation: StandbyWrite) -> Restored | Failure:
    if operation.epoch < executor.site_epoch:
        return ROLE_CHANGED
    if executor.is_passive and not is_passive(operation.epoch) and executor.rules >= RULES_0_7:
        executor.timers.age_until(executor.stamp)
    executor.enter_epoch(operation.epoch)
    part, (start, end) = operation.part, executor.bounds(operation.key, operation.end)
    end = min(end, executor.end)
    if isinstance(part, Rows) and executor.revision > operation.revision:
        return Restored(executor.revision, operation.key)
    match part:
        case Keys():
            end = _copy_keys(executor, part, start, end)
        case LeaseKeys():
            for lease, key in part.rows:
                if executor.prefix + home_key(lease) < end:
                    executor.leases.expect(lease)
                    executor.leases.enlist(lease, key)
        case LiveLeases():
            end = _copy_leases(executor, part, start, end)
        case StartTimers():
            executor.leases.timers.set_age(0)
            if part.clock_ms is not None:
                executor.timers.set_age(part.clock_ms)
                executor.timers.stamp = executor.stamp
    if part is not None:
        executor.end_history()  # these changes are not events
    executor.raise_revision(operation.revision)
    return Restored(executor.revision, end[KEYSPACE_PREFIX_BYTES:] if end.startswith(executor.prefix) else b"")


def _copy_keys(executor: Executor, part: Keys, start: bytes, end: bytes) -> bytes:
    """Returns the full key at which it has stopped."""
    if part.is_whole:
        end = _delete_others(executor, {executor.prefix + row.key for row in part.rows}, start, end)
    rows = list(takewhile(lambda row: executor.prefix + row.key < end, part.rows))
    for is_plain, run in groupby(rows, lambda row: row.value is not None and not row.lease):
        if is_plain:
            _place(executor, list(run))
            continue
        for row in run:
            key = executor.prefix + row.key
            if row.value is not None:
                _place(executor, [row])
                executor.leases.expect(row.lease)
                executor.leases.attach(key, row.lease, row.mod_revision)
            elif (old := executor.store.get(key)) is not None:
                executor.remove(key, old)
    return end


def _place(executor: Executor, rows: list[CutKey]) -> None:
    keys = executor.full_keys([row.key for row in rows])
    executor.place(keys, records_of(rows), [row.deadline_ms for row in rows], {})


def _delete_others(executor: Executor, kept: Container[bytes], start: bytes, end: bytes) -> bytes:
    """The keys and bytes are counted here, not by the store: where it stops is part of the replicated result."""
    keys_left, bytes_left = EXAMINED_MAX, executor.limits.delete_range_bytes_max
    while True:
        pairs, more = executor.store.scan(start, end, limit=keys_left + 1, bytes_max=max(1, bytes_left))
        for key, old in pairs:
            if not keys_left or bytes_left <= 0:
                return key
            keys_left, bytes_left = keys_left - 1, bytes_left - len(key) - len(old.value)
            if key not in kept:
                executor.remove(key, old)
        following = next_key(pairs[-1][0][KEYSPACE_PREFIX_BYTES:], executor.key_bytes_max) if more else None
        if following is None:
            return end
        start = executor.prefix + following


def _copy_leases(executor: Executor, part: LiveLeases, start: bytes, end: bytes) -> bytes:
    """Returns the full key at which it has stopped."""
    pairs, _ = executor.store.scan(LEASE_TIMERS + start, LEASE_TIMERS + end, limit=EXAMINED_MAX, bytes_max=sys.maxsize)
    timers = [key.removeprefix(LEASE_TIMERS) for key, _ in pairs]
    if len(timers) == EXAMINED_MAX:
        end = timers[-1][:HOME_BYTES]
    wanted = {executor.prefix + home_key(row[0]): row for row in part.rows}
    for home in timers:
        if home < end and not home.endswith(SWEEP) and home not in wanted:
            executor.leases.end_copied(home)
    for home, row in wanted.items():
        if home < end:
            executor.leases.grant_copied(*row)
    return end
