"""All operations and their results: MessagePack arrays, identical on the wire and in the log.

Read first: keys (what a client can request), traits (one row that describes each operation).
docs/internals/protocol.md is the specification, and CONTRIBUTING.md has the steps for a new operation.

Invariant: tags and field order are wire and disk formats. New fields go at the end and have a default.
Invariant: `seq` is 0 inside a batch and when no session is used.
"""

from kvstore.operations.codec import array_length, decode_mutations, decode_reads, encode, gets_of
from kvstore.operations.keys import (
    Add,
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
    DeletePage,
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
    KeptPut,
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
from kvstore.operations.kinds import Mutation, ReadOperation, Result
from kvstore.operations.traits import first_key
from kvstore.operations.validation import (
    check_key,
    check_position,
    check_restore,
    check_txn,
    check_value,
)

__all__ = [
    "Add", "Batch", "BatchDone", "BatchOperation", "Cas", "Change", "ChangePage", "Compare", "Condition", "Count",
    "Counted", "Delete", "DeletePage", "DeleteRange", "Delta", "Failure", "Found", "Get", "GetAt", "GetTtl",
    "HistoryPage", "Incr", "Item", "KeptPut", "KeyHistory", "LeasedPut", "Mismatch", "Mutation", "Page", "Put",
    "RangeDeleted", "RangeIs", "ReadChanges", "ReadOperation", "Restore", "Restored", "Result", "Scan", "ScanKeys",
    "ScanTtls", "SetTtl", "TimedCas", "TimedPage", "TimedPut", "TimedRestore", "Txn", "TxnDone", "TxnOperation",
    "array_length", "check_key", "check_position", "check_restore", "check_txn", "check_value", "decode_mutations",
    "decode_reads", "encode", "first_key", "gets_of",
]  # fmt: skip
