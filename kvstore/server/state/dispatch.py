"""Checks a mutation against the shard's range and locks, and passes it to the code that executes its kind."""

from kvstore.base.limits import TXN_VISITED_KEYS_MAX
from kvstore.operations import (
    Batch,
    Cas,
    Delete,
    DeleteRange,
    Failure,
    Mutation,
    Put,
    Restore,
    Result,
    Txn,
)
from kvstore.operations.etcd import CompactTo, EtcdMutation, NestedTxn, PutAll
from kvstore.operations.imports import Import
from kvstore.operations.leases import LeaseMutation
from kvstore.operations.snapshots import ChangePin
from kvstore.operations.standby import StandbyWrite
from kvstore.operations.traits import Priority, footprint, priority
from kvstore.operations.two_phase import TWO_PHASE, Prepare
from kvstore.server.state.apply import ANSWERS_TOO_LARGE, STALE_ROUTE, Executor
from kvstore.server.state.change_limits import PINS_FULL, is_large
from kvstore.server.state.conditional import execute_txn
from kvstore.server.state.etcd_import import execute_import
from kvstore.server.state.etcd_refusals import WRONG_KEYSPACE, unreadable
from kvstore.server.state.history import LARGE_BYTES
from kvstore.server.state.history_reads import compacted
from kvstore.server.state.large_delete import holds_write, meets_lock
from kvstore.server.state.locks import LOCKED, wanted_by
from kvstore.server.state.maintenance import RULES_0_4
from kvstore.server.state.nested import execute_nested, execute_put_all
from kvstore.server.state.participant import Participant
from kvstore.server.state.pins import PIN_IN_SESSION
from kvstore.server.state.range_delete import execute_delete_range
from kvstore.server.state.reader import NOT_ACTIVATED
from kvstore.server.state.recorder import Recorder
from kvstore.server.state.restore import execute_restore
from kvstore.server.state.sessions import Sessions
from kvstore.server.state.standby import NOT_ACTIVE, execute_standby_write, is_for_passive

_COMMON = frozenset((Put, Delete, Cas, Batch))  # these skip the isinstance checks, which take microseconds


def dispatch(executor: Executor, sessions: Sessions, recorder: Recorder, operation: Mutation) -> Result:
    """The caller passes an operation whose result is `nested.SPREAD` on to `large_delete.begin`."""
    if not executor.covers(operation):
        return STALE_ROUTE
    if executor.is_passive and not is_for_passive(operation):
        return NOT_ACTIVE
    if executor.locks.parts:
        if meets_lock(executor, operation):
            return LOCKED
        if executor.deletion is not None and (held := holds_write(executor, executor.deletion, operation)):
            return held
    if (log := executor.log) is not None:
        if log.previous_bytes > log.full_bytes and _waits_for_room(executor, operation):
            return ANSWERS_TOO_LARGE
        if log.previous_bytes > log.pin_room and (refused := _would_end_pins(executor, operation)):
            return refused
    if type(operation) in _COMMON:
        return executor.execute(operation)
    if type(operation) is NestedTxn or type(operation) is PutAll or type(operation) is CompactTo:
        return _execute_etcd(executor, recorder, operation)
    if isinstance(operation, Txn):
        return execute_txn(executor, operation)
    if isinstance(operation, TWO_PHASE):
        return Participant(executor, sessions).execute(operation)
    if isinstance(operation, LeaseMutation):
        return executor.leases.execute(operation)
    if isinstance(operation, DeleteRange):
        return execute_delete_range(executor, operation)
    if isinstance(operation, Import):
        return execute_import(executor, operation)
    if isinstance(operation, Restore):  # after Import, its subclass
        return execute_restore(executor, operation)
    if isinstance(operation, StandbyWrite):
        return execute_standby_write(executor, operation)
    if isinstance(operation, ChangePin):
        return PIN_IN_SESSION  # ShardState handles the others
    return executor.execute(operation)


def _waits_for_room(executor: Executor, operation: Mutation) -> bool:
    """Renewals change no key, and the steps that finish a transaction were bounded by its Prepare."""
    return bool(footprint(operation)) and (executor.rules < RULES_0_4 or priority([operation]) is Priority.ORDINARY)


def _would_end_pins(executor: Executor, operation: Mutation) -> Failure | None:
    """Refuse a large change once pins keep nearly all that they may. A snapshot never holds up small writes."""
    accesses = wanted_by(operation) if isinstance(operation, Prepare) else footprint(operation)
    ranges = [executor.bounds(one.start, one.end) for one in accesses if one.exclusive]
    if not ranges or priority([operation]) is not Priority.ORDINARY:
        return None
    if executor.budget <= 0:
        return ANSWERS_TOO_LARGE
    keys_max = operation.limit if isinstance(operation, DeleteRange) else TXN_VISITED_KEYS_MAX
    if not is_large(executor.store, ranges, keys_max):
        return None
    executor.spend(LARGE_BYTES[1])  # for what was read
    return PINS_FULL


def _execute_etcd(executor: Executor, recorder: Recorder, operation: EtcdMutation) -> Result:
    if executor.settings is None or (history := recorder.history) is None:
        return NOT_ACTIVATED
    if not executor.settings.etcd:
        return WRONG_KEYSPACE
    if isinstance(operation, NestedTxn):
        return execute_nested(executor, history, operation)
    if isinstance(operation, PutAll):
        return execute_put_all(executor, operation)
    revision = operation.revision
    if 0 < revision == history.compacted_revision:
        return compacted(revision, revision)
    if (refused := unreadable(revision, executor.revision, history)) is not None:
        return refused
    recorder.compact_to(revision)
    return executor.revision
