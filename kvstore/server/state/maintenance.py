"""The steps that a shard's leader proposes by itself, in a `command.Maintain`. Clients cannot send them."""

import msgspec

from kvstore.base.time_corrections import Corrections
from kvstore.server.state.history import Settings
from kvstore.server.state.timeline import Timeline

RULES_0_4 = 4
"""A shard's *rules* name the release whose behaviour apply follows. They are 0 until the first Activate."""
RULES_0_5 = 5  # pins may yield, and callers share them (pins.py); large stored results shrink (sessions.py)
RULES_0_7 = 7
"""A shard remembers the keyed requests whose results it drops early (executed_keys.py), its passive time counts
towards TTLs (timers.py), and a Txn orders integer values as numbers (conditional.py)."""
RULES_NEWEST = RULES_0_7


class Configure(msgspec.Struct, array_like=True, tag=1, frozen=True, forbid_unknown_fields=True):
    """Adopts settings unless the shard has newer ones. The first activates history and the operations added with it."""

    settings: Settings


class Activate(Configure, tag=20, frozen=True):
    """A Configure that also raises the shard's rules. They never fall, and a merge takes the higher ones."""

    rules: int


class Compact(msgspec.Struct, array_like=True, tag=2, frozen=True, forbid_unknown_fields=True):
    """Drops the history that is too old at the entry's timestamp."""

    keep_ms: int | None = None  # replaces the keyspace's retention time, because a disk is full
    keep_bytes: int = 0  # with `keep_ms`, lowers its size limit


class Expire(msgspec.Struct, array_like=True, tag=3, frozen=True, forbid_unknown_fields=True):
    """Ends timers that have run out, except those that were restarted or cancelled since."""

    plane: bytes
    timers: list[tuple[bytes, int]]  # (full key, serial number)


class Checkpoint(msgspec.Struct, array_like=True, tag=4, frozen=True, forbid_unknown_fields=True):
    """Records how long the timers up to a serial number have run."""

    plane: bytes
    upto: int
    elapsed: Timeline  # their start times, relative to the proposal; empty if none of them is left


class ExpireLeases(msgspec.Struct, array_like=True, tag=10, frozen=True, forbid_unknown_fields=True):
    """Ends leases that have run out, except those that were renewed since."""

    timers: list[tuple[bytes, int]]  # (full home key, serial number)
    grace_ms: int = 0  # extends them instead, unless they have used up their grace periods


class DeleteMore(msgspec.Struct, array_like=True, tag=21, frozen=True, forbid_unknown_fields=True):
    """Continues the large delete in progress, if there is one (large_delete.py)."""


class DeleteMoreWatched(DeleteMore, tag=24, frozen=True):
    """A DeleteMore from a leader whose shard is being watched. If it completes the delete, it pins the revision, so
    that a compaction cannot take it from watches that have yet to read it."""


class CorrectTime(msgspec.Struct, array_like=True, tag=22, frozen=True, forbid_unknown_fields=True):
    """Adopts the corrections of the store's time, unless the shard has them, and skips to the corrected time.

    Wrong clocks leave the shards at different times, and all must join the one that is furthest ahead. The skip must
    not count as age: pins are postponed by it, and the retention of history and stored results begins again.
    """

    corrections: Corrections
    stamp: int  # the corrected time of the proposal

    @property
    def order(self) -> tuple[int, int]:
        return self.corrections.last.stamp, self.stamp


class TrimResults(msgspec.Struct, array_like=True, tag=23, frozen=True, forbid_unknown_fields=True):
    """Frees stored results before their time, because the leader's node is short of memory. Needs RULES_0_5."""

    before: int  # results issued before this stamp are evicted
    large_before: int  # large ones issued before this one shrink


NEVER_CORRECTED = CorrectTime(Corrections(), 0)

Step = (
    Configure | Activate | Compact | Expire | Checkpoint | ExpireLeases | DeleteMore | DeleteMoreWatched | CorrectTime
    | TrimResults
)  # fmt: skip
