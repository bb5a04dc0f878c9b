"""The operations of a two-phase commit, and their results. Only nodes may send them. See docs/internals/state.md.

The coordinator sends Prepare to every shard, the anchor included, then Decide to the anchor, then Resolve to the other
shards, and finally Forget. Each is routed by its `key` and may be repeated. Only Decide and Recall use a session, which
is the caller's. All keys are user keys, and an empty range end is the end of the keyspace.
"""

from typing import Annotated, Final, Literal

import msgspec

from kvstore.base.limits import SESSION_BYTES
from kvstore.operations.keys import BatchDone, Failure, Found, Mismatch, Page, RangeDeleted, Txn, TxnDone

PENDING: Final = -1
"""Stands for the transaction's own revision in a prepared result: a write's result, `RangeDeleted.revision`, and the
mod and create revisions of a record that the transaction wrote and then read. The key's Receipt has the real one."""

KeyRange = tuple[bytes, bytes]
Branch = Literal["then", "otherwise"]
BranchResults = list[int | Found | Page | RangeDeleted | None]


class Attempt(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """One run of the protocol. After an abort, the coordinator starts another with a new id and the same age."""

    id: Annotated[bytes, msgspec.Meta(min_length=SESSION_BYTES, max_length=SESSION_BYTES)]  # random
    anchor: bytes | None  # the key that holds the decision; None = read-only, so anyone may abort any part
    age: int  # the lower (age, id) waits in a lock conflict, and the higher is refused
    issued_at: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]  # the store's time, in ms; expires like a mutation's


class Prepare(msgspec.Struct, array_like=True, tag=23, gc=False):
    """Evaluates and locks the part of a transaction in [key, end), which the shard must cover. Returns Prepared.

    Fails with reason "locked" after a conflict, and with UNAVAILABLE once the attempt has ended or expired.
    """

    seq: int
    key: bytes
    end: bytes
    attempt: Attempt
    txn: Txn | None  # from `clipping.clip`; None takes a shared lock on the whole range


class Prepared(msgspec.Struct, array_like=True, tag=13, gc=False, frozen=True):
    """What each branch would return. A branch with a Failure must not be committed."""

    failed: int | None  # the first condition of the part that does not hold; `then` is empty in that case
    branches: list[TxnDone | Failure]  # then and otherwise; the encoding cannot tell a bare list from a Failure
    revision: int  # the shard's

    @classmethod
    def of(
        cls, failed: int | None, then: BranchResults | Failure, otherwise: BranchResults | Failure, revision: int
    ) -> Prepared:
        return cls(
            failed, [TxnDone(None, one) if isinstance(one, list) else one for one in (then, otherwise)], revision
        )

    @property
    def then(self) -> BranchResults | Failure:
        return one if isinstance(one := self.branches[0], Failure) else one.results

    @property
    def otherwise(self) -> BranchResults | Failure:
        return one if isinstance(one := self.branches[1], Failure) else one.results


class Decide(msgspec.Struct, array_like=True, tag=24, gc=False):
    """Commits an attempt whose parts are all prepared, and resolves those in the anchor's shard. Returns Committed.

    Fails with UNAVAILABLE if the attempt was aborted. If the session already has a result for `seq`, that is returned
    instead: the result of a single entry, or the Committed of this attempt or another.
    """

    seq: int
    key: bytes  # the anchor
    attempt: Attempt
    branch: Branch
    ranges: list[KeyRange]  # all that were prepared
    result: TxnDone | BatchDone | Mismatch  # for the caller, with PENDING revisions


class Receipt(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The part in [start, end) was committed. Its locks were held from Prepare until then."""

    start: bytes
    end: bytes
    revision: int  # of its writes; 0 = it had none


class Committed(msgspec.Struct, array_like=True, tag=14, gc=False, frozen=True):
    """The stored result of a Decide. Resolving `ranges`, again if need be, yields the receipts that complete it."""

    attempt: Attempt
    branch: Branch
    ranges: list[KeyRange]
    result: TxnDone | BatchDone | Mismatch
    receipts: list[Receipt]  # of the parts that the Decide resolved


class Abort(msgspec.Struct, array_like=True, tag=25, gc=False):
    """Aborts an attempt unless it is committed, and releases its parts in the anchor's shard. Returns Decision."""

    seq: int
    key: bytes  # the anchor
    attempt: Attempt


class Decision(msgspec.Struct, array_like=True, tag=15, gc=False, frozen=True):
    branch: Branch | None  # how to resolve the remaining parts; None = abort
    certain: bool = True  # False: the attempt is so old that it may have been committed, resolved and forgotten


class Resolve(msgspec.Struct, array_like=True, tag=26, gc=False):
    """Commits or aborts all of an attempt's parts in the shard of `key`, and unlocks them. Returns Resolved."""

    seq: int
    key: bytes
    end: bytes  # may lie beyond the shard
    attempt: Attempt
    branch: Branch | None  # None = abort


class Resolved(msgspec.Struct, array_like=True, tag=16, gc=False, frozen=True):
    """A part without a receipt was aborted, or resolved longer ago than the shard keeps results."""

    receipts: list[Receipt]  # all that the shard has for the attempt, including earlier ones and other ranges
    cursor: bytes | None  # the next `key`, if the range continues in another shard


class Forget(msgspec.Struct, array_like=True, tag=27, gc=False):
    """Drops a commit record, once all its ranges are resolved. Returns 0."""

    seq: int
    key: bytes  # the anchor
    id: bytes


class Recall(msgspec.Struct, array_like=True, tag=28, gc=False):
    """Returns the session's stored result for `seq`, or fails with NOT_FOUND. Stores nothing."""

    seq: int
    key: bytes  # the anchor


class CommitRecord(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """What the anchor keeps from Decide until Forget."""

    attempt: Attempt
    branch: Branch
    ranges: list[KeyRange]


TwoPhaseOperation = Prepare | Decide | Abort | Resolve | Forget | Recall
TWO_PHASE: Final = (Prepare, Decide, Abort, Resolve, Forget, Recall)
