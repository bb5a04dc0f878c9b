"""All operations and their results: MessagePack arrays, identical on the wire and in the log.

docs/protocol.md specifies them. The leader validates a frame's operations and copies the original bytes into the entry.

Invariant: for any input, `decode_mutations` and `decode_reads` return operations within the hard limits or raise
           Invalid or TooLarge.
Invariant: `seq` is 0 inside a batch and when no session is used.
"""

from __future__ import annotations

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.limits import (
    FRAME_OPERATIONS_MAX,
    LONG_KEY_BYTES_MAX,
    Limits,
)
from kvstore.operations.etcd import EtcdMutation, EtcdRead, EtcdResult
from kvstore.operations.etcd_validation import check_etcd_mutation, check_etcd_read
from kvstore.operations.imports import Import
from kvstore.operations.keys import (
    Batch,
    BatchDone,
    BatchOperation,
    Cas,
    Change,
    ChangePage,
    Compare,
    Condition,
    Count,
    Counted,
    Delete,
    DeleteRange,
    Delta,
    Failure,
    Found,
    Get,
    GetAt,
    GetTtl,
    HistoryPage,
    Incr,
    Item,
    KeyHistory,
    LeasedPut,
    Mismatch,
    Page,
    Put,
    RangeDeleted,
    RangeIs,
    ReadChanges,
    Restore,
    Restored,
    Scan,
    ScanKeys,
    ScanTtls,
    SetTtl,
    TimedCas,
    TimedPage,
    TimedPut,
    TimedRestore,
    Txn,
    TxnDone,
    TxnOperation,
)
from kvstore.operations.leases import LeaseMutation, LeaseRead, LeaseResult, check_lease_operation
from kvstore.operations.snapshots import (
    ChangePin,
    OfRange,
    PageAt,
    ScanAt,
    SnapshotRead,
    SnapshotTaken,
    check_snapshot_operation,
)
from kvstore.operations.turns import TakeTurn, check_turn
from kvstore.operations.two_phase import (
    TWO_PHASE,
    Committed,
    Decision,
    Prepared,
    Resolved,
    TwoPhaseOperation,
)
from kvstore.operations.validation import (
    check_key,
    check_mutation,
    check_position,
    check_read,
    check_restore,
    check_seq,
    check_two_phase,
    check_txn,
    check_value,
)

__all__ = [
    "Batch", "BatchDone", "BatchOperation", "Cas", "Change", "ChangePage", "Compare", "Condition", "Count", "Counted",
    "Delete", "DeleteRange", "Delta", "Failure", "Found", "Get", "GetAt", "GetTtl", "HistoryPage", "Incr", "Item",
    "KeyHistory", "LeasedPut", "Mismatch", "Mutation", "Page", "Put", "RangeDeleted", "RangeIs", "ReadChanges",
    "ReadOperation", "Restore", "Restored", "Result", "Scan", "ScanKeys", "ScanTtls", "SetTtl", "TimedCas", "TimedPage",
    "TimedPut", "TimedRestore", "Txn", "TxnDone", "TxnOperation", "array_length", "check_key", "check_position",
    "check_restore", "check_txn", "check_value", "decode_mutations", "decode_reads", "encode", "first_key",
    "gets_of",
]  # fmt: skip

Mutation = (
    Txn
    | Put
    | Delete
    | Cas
    | Batch
    | DeleteRange
    | Restore
    | TimedPut
    | TimedCas
    | TimedRestore
    | Import
    | Incr
    | SetTtl
    | TwoPhaseOperation
    | ChangePin
    | LeaseMutation
    | EtcdMutation
)
ReadOperation = (
    Get
    | Scan
    | GetTtl
    | GetAt
    | KeyHistory
    | ReadChanges
    | ScanKeys
    | Count
    | ScanTtls
    | SnapshotRead
    | LeaseRead
    | TakeTurn
    | EtcdRead
)


Result = (
    int
    | None
    | Found
    | Page
    | Mismatch
    | BatchDone
    | RangeDeleted
    | Failure
    | Restored
    | TimedPage
    | Counted
    | HistoryPage
    | ChangePage
    | TxnDone
    | Prepared
    | Committed
    | Decision
    | Resolved
    | SnapshotTaken
    | PageAt
    | LeaseResult
    | EtcdResult
)
"""int = the revision of the change (0 = nothing to change); None = a Get that found nothing."""


def first_key(operation: Mutation | ReadOperation) -> bytes:
    """The user key to route by. b"" selects the keyspace's first shard."""
    match operation:
        case Batch():
            return operation.operations[0].key if operation.operations else b""
        case Txn():
            for one in (*operation.then[:1], *operation.conditions[:1], *operation.otherwise[:1]):
                return one.start if isinstance(one, RangeIs | Scan | DeleteRange) else one.key
            return b""
        case DeleteRange() | Scan():
            return operation.start
        case _:
            return operation.key


_mutations = msgspec.msgpack.Decoder(list[Mutation])
_reads = msgspec.msgpack.Decoder(list[ReadOperation])
encode = msgspec.msgpack.Encoder().encode


def decode_mutations(data: bytes | msgspec.Raw, limits: Limits) -> list[Mutation]:
    """Decode and validate a frame's mutations. Raises Invalid or TooLarge."""
    try:
        operations = _mutations.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed operations: {error}") from None
    if not 0 < len(operations) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(operations)}")
    value_bytes_max = limits.value_bytes_max
    for operation in operations:
        if type(operation) is Put:
            if not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
                check_key(operation.key)
            if len(operation.value) > value_bytes_max:
                check_value(operation.value, limits)
        elif isinstance(operation, EtcdMutation):
            check_etcd_mutation(operation, limits)
        elif isinstance(operation, TWO_PHASE):
            check_two_phase(operation, limits)
        elif isinstance(operation, LeaseMutation):
            check_seq(operation.seq)
            check_lease_operation(operation)
        elif isinstance(operation, ChangePin):
            check_snapshot_operation(operation)
        else:
            check_mutation(operation, limits)
    return operations


def decode_reads(data: bytes | msgspec.Raw, limits: Limits) -> list[ReadOperation]:
    """Decode and validate a frame's reads. Raises Invalid or TooLarge."""
    try:
        operations = _reads.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed operations: {error}") from None
    if not 0 < len(operations) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(operations)}")
    for operation in operations:
        if type(operation) is Get:
            if not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
                check_key(operation.key)
        elif isinstance(operation, EtcdRead):
            check_etcd_read(operation, limits)
        elif isinstance(operation, LeaseRead):
            check_lease_operation(operation)
        elif isinstance(operation, TakeTurn):
            check_turn(operation)
        elif isinstance(operation, OfRange | ScanAt):
            check_snapshot_operation(operation)
        else:
            check_read(operation)
    return operations


def gets_of(keys: list[bytes]) -> list[Get]:
    """Validate the keys of a Gets frame, and return its operations. Raises Invalid or TooLarge."""
    if not 0 < len(keys) <= FRAME_OPERATIONS_MAX:
        raise Invalid(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations, not {len(keys)}")
    operations = [Get(0, key) for key in keys if 0 < len(key) <= LONG_KEY_BYTES_MAX]
    if len(operations) < len(keys):
        for key in keys:
            check_key(key)
    return operations


def array_length(data: bytes | msgspec.Raw) -> int:
    """The length in a MessagePack array header. Returns 0 for other data, which decoding rejects later."""
    head = bytes(memoryview(data)[:5])
    first = head[0] if head else 0
    if 0x90 <= first <= 0x9F:
        return first & 0x0F
    if first == 0xDC:
        return int.from_bytes(head[1:3], "big")
    if first == 0xDD:
        return int.from_bytes(head[1:5], "big")
    return 0
