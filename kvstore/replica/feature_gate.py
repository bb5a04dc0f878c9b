"""Refuses operations that the cluster version or the keyspace does not allow.

Invariant: nothing is proposed that a member could not decode. An activated shard proves that all members run 0.3.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.base.limits import KEY_BYTES_MAX, LONG_KEY_BYTES_MAX
from kvstore.base.versions import Feature
from kvstore.operations import Batch, DeleteRange, Get, Mutation, Put, ReadChanges, ReadOperation, Restore, Scan
from kvstore.operations.etcd import EtcdMutation
from kvstore.operations.imports import Import
from kvstore.operations.leases import LeaseMutation
from kvstore.operations.snapshots import ChangePin
from kvstore.operations.two_phase import TWO_PHASE, Prepare
from kvstore.replica.environment import Environment
from kvstore.replica.requests import refusal
from kvstore.state.shard import ShardState
from kvstore.wire.stream import Refused

_NEED_ACTIVATION = (ops.TimedPut, ops.TimedCas, ops.TimedRestore, ops.Incr, ops.SetTtl, ops.Txn, Import, *TWO_PHASE)


def check_features(
    frame_id: int, operations: Sequence[Mutation | ReadOperation], state: ShardState, environment: Environment
) -> Refused | None:
    unusual = [
        one for one in operations if not ((type(one) is Put or type(one) is Get) and len(one.key) <= KEY_BYTES_MAX)
    ]
    if not unusual:
        return None
    longest = max(map(_longest_key, unusual))
    if longest > KEY_BYTES_MAX:
        known = (state.settings, environment.settings_of(state.descriptor.keyspace))
        if not any(settings is not None and settings.long_keys for settings in known):
            message = (
                f"a key or range bound has {longest} bytes; at most {KEY_BYTES_MAX} are allowed, "
                f"or {LONG_KEY_BYTES_MAX} in a keyspace created with long keys"
            )
            return refusal(frame_id, Code.TOO_LARGE, message)
    version = environment.cluster_version
    if version.allows(Feature.HISTORY) or state.settings is not None:
        return None
    if longest > KEY_BYTES_MAX or any(map(_needs_activation, unusual)):
        return refusal(frame_id, Code.UNAVAILABLE, version.refusal(Feature.HISTORY))
    if not version.allows(Feature.RESTORE) and Restore in map(type, unusual):
        return refusal(frame_id, Code.UNAVAILABLE, version.refusal(Feature.RESTORE))
    return None


def _needs_activation(operation: Mutation | ReadOperation) -> bool:
    if isinstance(operation, Batch):
        return any(map(_needs_activation, operation.operations))
    return isinstance(operation, (*_NEED_ACTIVATION, LeaseMutation, EtcdMutation, ChangePin))


def _longest_key(operation: Mutation | ReadOperation | ops.Condition) -> int:
    match operation:
        case Batch():
            return max([len(one.key) for one in operation.operations], default=0)
        case DeleteRange() | Scan() | ChangePin():
            return max(len(operation.start), len(operation.end))
        case Restore():
            return max([len(operation.key), *[len(one.key) for one in operation.records]])
        case ops.Txn():
            return max(map(_longest_key, (*operation.conditions, *operation.then, *operation.otherwise)), default=0)
        case ops.RangeIs():
            return max(len(bound.removesuffix(b"\0")) for bound in (operation.start, operation.end))
        case Prepare():
            return 0 if operation.txn is None else _longest_key(operation.txn)
        case _ if isinstance(operation, TWO_PHASE):
            return 0  # must reach the shard even if the transaction was refused
        case ReadChanges():
            return 0  # the bounds of a position lie between keys
        case _:
            return len(operation.key)
