"""The stored progress of a large delete (large_delete.py). It is immutable and part of the shard's metadata.

All keys here are user keys.
"""

from typing import Final

import msgspec

from kvstore.base.errors import Code
from kvstore.operations import Failure
from kvstore.operations.etcd import NestedDone
from kvstore.server.state.locks import Intent
from kvstore.storage.planes import BlockRange, early_parts

LOCK_ID: Final = b"(a large delete)"
"""The attempt id under which it holds its locks. No transaction resolves it."""

DELETING: Final = Failure(int(Code.TIMEOUT), "The delete has begun and will complete.", definite=False)
"""The caller's result until then. replica/lock_waits.py holds the request instead of sending it."""


class Sweep(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False, forbid_unknown_fields=True):
    """A range whose keys are still to be deleted, except for those that have intents."""

    start: bytes
    end: bytes
    change: int  # whose count they add to: the position among the transaction's Changed results


class Caller(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """Where the result will be stored."""

    session: bytes
    seq: int
    issued_at: int
    fingerprint: bytes


class Concurrent(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """What a delete needs to run beside writes of other keys."""

    puts: tuple[bytes, ...]  # the keys that its transaction puts, whose records get the final revision at the end


class Deletion(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    revision: int  # the one after the shard's when it began; only provisional if it is `concurrent`
    caller: Caller
    result: NestedDone  # its counts lack the swept keys
    sweeps: tuple[Sweep, ...]  # sorted and disjoint
    intents: tuple[Intent, ...]  # the transaction's other writes that are still to be applied, sorted by key
    counts: tuple[int, ...]  # of the keys swept so far, by `Sweep.change`
    recorded: bool  # False: history cannot hold the revision, and begins after it
    starts: tuple[bytes, ...] = ()  # of the parts stored so far; see `divided.Divided`
    last: bytes = b""  # the last key of those parts
    size: int = 0  # of those parts
    index_bytes: int = 0  # of `starts`, once stored
    raise_to: int = 0  # the revision of a recovery that came meanwhile, to continue from afterwards
    concurrent: Concurrent | None = None  # None: it holds all writes

    def stored(self) -> tuple[object, ...]:
        """The fields to encode and hash. Under the rules of 0.4 they are those that 0.4 has."""
        return msgspec.structs.astuple(self)[: None if self.concurrent else -1]

    def blocks(self, origin: int) -> BlockRange:
        """Where its parts are stored."""
        return early_parts(origin, self.revision) if self.concurrent else (origin, self.revision - 1, self.revision)
