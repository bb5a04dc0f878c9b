"""The operations that only an etcd keyspace accepts, because they rely on its single shard and total order.

Ranges are [start, end), and an empty end is unbounded. A single key is the range [key, key + b"\\0").
"""

from typing import Annotated, Any, Literal

import msgspec

from kvstore.operations.keys import COUNTED_FIRST, Compare
from kvstore.operations.leases import ScopedOwner

SortTarget = Literal["key", "version", "create_revision", "mod_revision", "value"]

# Values of `Failure.reason`, with the code INVALID.
FUTURE_REVISION = "future_revision"
KEY_NOT_FOUND = "key_not_found"
NOT_ETCD = "not_etcd_keyspace"

ANY_STALENESS = 1 << 62  # as `max_staleness_ms`: even a replica that has never heard from a leader may answer


class KeyValue(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """An Item with its lease."""

    key: bytes
    value: bytes
    mod_revision: int
    create_revision: int
    version: int
    lease: int = 0


class Range(msgspec.Struct, array_like=True, tag=46, gc=False):
    """Selects keys at one revision, and returns Ranged.

    As a read of its own, it examines a bounded part of the range and returns a cursor. That part may be empty. A
    single key at the current revision never has a cursor. In a NestedTxn it covers the whole range or fails with
    TOO_LARGE.
    """

    seq: int
    start: bytes
    end: bytes
    limit: int = 0  # 0 = none
    revision: int = 0  # 0 = the current one
    keys_only: bool = False
    count_only: bool = False
    sort: SortTarget = "key"
    descending: bool = False
    filters: tuple[int, int, int, int] | None = None  # min and max mod revision, then create revision; 0 = no bound
    counted: bool = True  # False: the caller knows the count, so the read may end at the limit, without a cursor

    @property
    def key(self) -> bytes:
        return self.start


class Ranged(msgspec.Struct, array_like=True, tag=25, gc=False, frozen=True):
    revision: int  # the shard's, whichever was read
    items: list[KeyValue]
    count: int  # the keys examined, before filters and the limit
    more: bool = False  # the limit left out a key
    cursor: bytes | None = None  # the next start, if part of the range was not examined


class Update(msgspec.Struct, array_like=True, tag=47, gc=False):
    """Sets a key in a NestedTxn, and returns Changed. None keeps the value or lease, and requires the key to exist."""

    key: bytes
    value: bytes | None
    lease: int | None = 0
    previous: bool = False


class Remove(msgspec.Struct, array_like=True, tag=48, gc=False):
    """Deletes a range in a NestedTxn, and returns Changed."""

    start: bytes
    end: bytes
    previous: bool = False


class Changed(msgspec.Struct, array_like=True, tag=26, gc=False, frozen=True):
    revision: int  # the shard's, as of this step
    count: int
    previous: list[KeyValue] = []


class CompareRange(Compare, tag=3, gc=False, frozen=True):
    """A condition on every key of [key, end). An empty range compares like a missing key."""

    end: bytes


class NestedTxn(msgspec.Struct, array_like=True, tag=49, gc=False):
    """A Txn whose branches may contain further ones. Returns NestedDone. Without writes, it may be sent as a read.

    Conditions at every depth see the state before the transaction. Operations see the earlier ones.
    """

    seq: int
    conditions: list[Compare | CompareRange]
    then: list[Range | Update | Remove | NestedTxn]
    otherwise: list[Range | Update | Remove | NestedTxn] = []
    owner: str | ScopedOwner = ""  # set by the service; see operations/leases.py

    @property
    def key(self) -> bytes:
        return b""


class NestedDone(msgspec.Struct, array_like=True, tag=27, gc=False, frozen=True):
    """A Range that names a revision is only validated. Its result is None, and the caller reads it separately."""

    revision: int  # the shard's, after the transaction
    succeeded: bool
    results: list[Ranged | Changed | NestedDone | None]


class PutAll(msgspec.Struct, array_like=True, tag=75, gc=False):
    """Makes the changes of a NestedTxn that only sets these distinct keys, without leases. Returns its revision."""

    seq: int
    keys: Annotated[list[bytes], COUNTED_FIRST]
    values: Annotated[list[bytes], COUNTED_FIRST]

    @property
    def key(self) -> bytes:
        return b""


class CompactTo(msgspec.Struct, array_like=True, tag=50, gc=False):
    """Makes `revision` the oldest that can be read or watched. Returns the shard's revision."""

    seq: int
    revision: int

    @property
    def key(self) -> bytes:
        return b""


class Describe(msgspec.Struct, array_like=True, tag=51, gc=False):
    """Returns Described. Any grant on the keyspace allows it."""

    seq: int

    @property
    def key(self) -> bytes:
        return b""


class Described(msgspec.Struct, array_like=True, tag=28, gc=False, frozen=True):
    revision: int
    compacted: int  # the oldest revision that can be read or watched; 0 = nothing was compacted
    data_bytes: int
    history_bytes: int
    applied_index: int


EtcdMutation = NestedTxn | PutAll | CompactTo
EtcdRead = Range | NestedTxn | Describe
EtcdResult = Ranged | NestedDone | Described
Step = Compare | Range | Update | Remove


def steps_of(txn: NestedTxn) -> list[Step]:
    """The conditions and operations of both branches at every depth, in no particular order."""
    steps: list[Any] = [*txn.conditions, *txn.then, *txn.otherwise]
    if NestedTxn not in map(type, steps):
        return steps
    steps, pending = [], [txn]
    while pending:
        txn = pending.pop()
        steps += txn.conditions
        for step in txn.then + txn.otherwise:
            if isinstance(step, NestedTxn):
                pending.append(step)
            else:
                steps.append(step)
    return steps


def has_writes(txn: NestedTxn) -> bool:
    return not {Update, Remove}.isdisjoint(map(type, steps_of(txn)))
