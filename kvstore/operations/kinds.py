"""The operations that a frame may hold, and their results."""

from kvstore.operations.etcd import EtcdMutation, EtcdRead, EtcdResult
from kvstore.operations.imports import Import, TimedImport
from kvstore.operations.keys import (
    Batch,
    BatchDone,
    Cas,
    ChangePage,
    Count,
    Counted,
    Delete,
    DeletePage,
    DeleteRange,
    Failure,
    Found,
    Get,
    GetAt,
    GetTtl,
    HistoryPage,
    Incr,
    KeyHistory,
    Mismatch,
    Page,
    Put,
    RangeDeleted,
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
)
from kvstore.operations.leases import LeaseMutation, LeaseRead, LeaseResult
from kvstore.operations.past import PastRead, PastResult
from kvstore.operations.snapshots import (
    ChangePin,
    MomentTaken,
    PageAt,
    PinCut,
    PinHistory,
    SnapshotRead,
    SnapshotTaken,
)
from kvstore.operations.standby import StandbyWrite
from kvstore.operations.turns import TakeTurn
from kvstore.operations.two_phase import (
    Committed,
    Decision,
    Prepared,
    Resolved,
    TwoPhaseOperation,
)

Mutation = (
    Txn
    | Put
    | Delete
    | Cas
    | Batch
    | DeleteRange
    | DeletePage
    | Restore
    | TimedPut
    | TimedCas
    | TimedRestore
    | Import
    | TimedImport
    | StandbyWrite
    | Incr
    | SetTtl
    | TwoPhaseOperation
    | ChangePin
    | PinCut
    | PinHistory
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
    | PastRead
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
    | MomentTaken
    | PageAt
    | PastResult
    | LeaseResult
    | EtcdResult
)
"""An int is usually the revision of the change (0 = nothing to change); None = a Get that found nothing."""
