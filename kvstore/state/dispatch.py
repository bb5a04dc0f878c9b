"""Checks a mutation against the shard's range and locks, and passes it to the code that executes its kind."""

from __future__ import annotations

from kvstore.operations import (
    Batch,
    Cas,
    Delete,
    Mutation,
    Put,
    Result,
    Txn,
)
from kvstore.operations.etcd import EtcdMutation, NestedTxn
from kvstore.operations.imports import Import
from kvstore.operations.leases import LeaseMutation
from kvstore.operations.snapshots import ChangePin
from kvstore.operations.traits import Priority, footprint, priority
from kvstore.operations.two_phase import TWO_PHASE
from kvstore.state.apply import ANSWERS_TOO_LARGE, STALE_ROUTE, Executor
from kvstore.state.conditional import execute_txn
from kvstore.state.etcd_import import execute_import
from kvstore.state.etcd_refusals import WRONG_KEYSPACE, unreadable
from kvstore.state.history_reads import compacted
from kvstore.state.locks import LOCKED
from kvstore.state.maintenance import RULES_0_4
from kvstore.state.nested import execute_nested
from kvstore.state.participant import Participant
from kvstore.state.pins import PIN_IN_SESSION
from kvstore.state.reader import NOT_ACTIVATED
from kvstore.state.recorder import Recorder
from kvstore.state.sessions import Sessions

_COMMON = frozenset((Put, Delete, Cas, Batch))  # these skip the isinstance checks, which take microseconds


def dispatch(executor: Executor, sessions: Sessions, recorder: Recorder, operation: Mutation) -> Result:
    if not executor.covers(operation):
        return STALE_ROUTE
    if executor.locks.parts and executor.locks.blocks(footprint(operation)):
        return LOCKED
    if executor.entry_is_full() and _waits_for_room(executor, operation):
        return ANSWERS_TOO_LARGE
    if type(operation) in _COMMON:
        return executor.execute(operation)
    if isinstance(operation, Txn):
        return execute_txn(executor, operation)
    if isinstance(operation, EtcdMutation):
        return _execute_etcd(executor, recorder, operation)
    if isinstance(operation, TWO_PHASE):
        return Participant(executor, sessions).execute(operation)
    if isinstance(operation, LeaseMutation):
        return executor.leases.execute(operation)
    if isinstance(operation, Import):
        return execute_import(executor, operation)
    if isinstance(operation, ChangePin):
        return PIN_IN_SESSION  # ShardState handles the others
    return executor.execute(operation)


def _waits_for_room(executor: Executor, operation: Mutation) -> bool:
    """Renewals change no key, and the steps that finish a transaction were bounded by its Prepare."""
    return bool(footprint(operation)) and (executor.rules < RULES_0_4 or priority([operation]) is Priority.ORDINARY)


def _execute_etcd(executor: Executor, recorder: Recorder, operation: EtcdMutation) -> Result:
    if executor.settings is None or recorder.history is None:
        return NOT_ACTIVATED
    if not executor.settings.etcd:
        return WRONG_KEYSPACE
    if isinstance(operation, NestedTxn):
        return execute_nested(executor, recorder.history, operation)
    revision = operation.revision
    if 0 < revision == recorder.history.compacted_revision:
        return compacted(revision, revision)
    if (refused := unreadable(revision, executor.revision, recorder.history)) is not None:
        return refused
    recorder.compact_to(revision)
    return executor.revision
