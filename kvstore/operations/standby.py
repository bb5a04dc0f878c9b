"""The operation that makes a shard passive or active, and that writes an archive's cuts into a standby.

server/state/standby.py executes it. Only nodes send it, for an administrator's request to /v1/standby.
"""

from typing import Annotated

import msgspec

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import LONG_KEY_BYTES_MAX, RESTORE_RECORDS_MAX, REVISION_RESTORED_MAX, Limits
from kvstore.base.site import is_passive
from kvstore.operations.imports import LeaseId, LeaseTtlMs
from kvstore.operations.leases import OWNER_LENGTH_MAX, home_key
from kvstore.operations.validation import check_key, check_value

Number = Annotated[int, msgspec.Meta(ge=0, le=REVISION_RESTORED_MAX)]
_Page = msgspec.Meta(max_length=RESTORE_RECORDS_MAX)


class CutKey(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    key: bytes
    value: bytes | None  # None deletes the key
    mod_revision: Number = 0
    create_revision: Number = 0
    version: Number = 0
    deadline_ms: Number = 0  # of its TTL, on the clock of StartTimers; 0 = none
    lease: LeaseId = 0


class Keys(msgspec.Struct, array_like=True, tag=1, forbid_unknown_fields=True):
    rows: Annotated[list[CutKey], _Page]
    is_whole: bool = False  # the range's other keys are deleted

    def keys(self) -> list[bytes]:
        return [row.key for row in self.rows]


class LeaseKeys(msgspec.Struct, array_like=True, tag=2, forbid_unknown_fields=True):
    """Lists keys in their leases' home shards. It follows the Keys that attached them."""

    rows: Annotated[list[tuple[LeaseId, bytes]], _Page]

    def keys(self) -> list[bytes]:
        return [home_key(lease) for lease, _ in self.rows]


class LiveLeases(msgspec.Struct, array_like=True, tag=3, forbid_unknown_fields=True):
    """The id, TTL and owner of every lease whose home key is in the range. The others end."""

    rows: Annotated[list[tuple[LeaseId, LeaseTtlMs, Annotated[str, msgspec.Meta(max_length=OWNER_LENGTH_MAX)]]], _Page]

    def keys(self) -> list[bytes]:
        return [home_key(row[0]) for row in self.rows]


class StartTimers(msgspec.Struct, array_like=True, tag=4, forbid_unknown_fields=True):
    """Sets the clock of copied TTLs. The shard adds the time until it is active. Leases get their whole TTL."""

    clock_ms: Number | None  # None if the keys were not copied: the shard knows their age


Rows = Keys | LeaseKeys | LiveLeases


class StandbyWrite(msgspec.Struct, array_like=True, tag=74, gc=False):
    """Applies `part` within [key, end), as far as one shard and one step reach, and raises the shard's revision.

    Returns Restored: the shard's revision, and where to continue, which is `end` if nothing is left. Rows must be in
    the order of their `keys`. They are ignored if the shard's revision is above `revision`.
    """

    seq: int
    key: bytes
    end: bytes  # b"" = the end of the keyspace
    epoch: Number  # of the site. The shard takes it, and refuses a lower one
    revision: Number = 0
    part: Keys | LeaseKeys | LiveLeases | StartTimers | None = None


def check_standby_write(operation: StandbyWrite, limits: Limits) -> None:
    """Raises Invalid or TooLarge."""
    part = operation.part
    if max(len(operation.key), len(operation.end)) > LONG_KEY_BYTES_MAX:
        raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
    if b"" < operation.end <= operation.key:
        raise Invalid("the start of the range must be less than its end")
    if (part is not None or operation.revision) and not is_passive(operation.epoch):
        raise Invalid("only a passive cluster takes the contents of a cut")
    if not isinstance(part, Rows) or not (keys := part.keys()):
        return
    if keys != sorted(keys) or keys[0] < operation.key or b"" < operation.end <= keys[-1]:
        raise Invalid("the rows must be in order, and within the range")
    if isinstance(part, Keys):
        for row in part.rows:
            _check_row(row, operation.revision, limits)
    elif not all(row[0] for row in part.rows):
        raise Invalid("a lease id cannot be 0")
    elif isinstance(part, LeaseKeys):
        for _, key in part.rows:
            check_key(key)


def _check_row(row: CutKey, revision: int, limits: Limits) -> None:
    check_key(row.key)
    if row.value is not None:
        check_value(row.value, limits)
        if not (0 < row.create_revision <= row.mod_revision <= revision and row.version):
            raise Invalid(f"the record {row.key!r} needs a version, and 1 <= create <= mod <= {revision}")
        if row.lease and row.deadline_ms:
            raise Invalid(f"the record {row.key!r} has both a TTL and a lease")
