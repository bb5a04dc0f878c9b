"""Snapshot operations and tokens. A snapshot is a Position whose history is pinned.

Callers send TakeSnapshot or RenewSnapshot as a read, alone in its frame, and the receiving node carries it out. They
then read with GetAt and ScanAt at the position's revisions.

A *cut* is a snapshot for a backup or an archive. While its pin lasts, every change takes a revision, even that of a TTL
or of the list of leases (server/state/change_log.py). Its position therefore also fixes those. Its pin yields
(server/state/pins.py).
"""

import re
from typing import NamedTuple

import msgspec

from kvstore.base.errors import Invalid, InvalidResumeToken, TooLarge
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.base.position import Piece, Position
from kvstore.base.resume_token import decode_token, encode_token
from kvstore.operations.keys import Page, Scan
from kvstore.operations.validation import check_read

SNAPSHOT_TTL_MS = 60_000
SNAPSHOT_TTL_MS_MIN = 1_000
SNAPSHOT_TTL_MS_MAX = 600_000
PIN_ID_BYTES = 16
UNSETTLED = -1
_TOKEN_HEAD = re.compile(rf"s([0-9a-f]{{{2 * PIN_ID_BYTES}}})")

Lifetime = tuple[int, int]
"""A key's remaining TTL in milliseconds, and its lease. 0 = none."""


class OfRange(msgspec.Struct, array_like=True, gc=False):
    seq: int
    start: bytes
    end: bytes  # b"" = the end of the keyspace
    ttl_ms: int

    @property
    def key(self) -> bytes:
        return self.start


class TakeSnapshot(OfRange, tag=40, gc=False):
    """Returns SnapshotTaken."""


class RenewSnapshot(OfRange, tag=41, gc=False):
    """Restarts the TTL, or releases the snapshot with 0, and returns `ttl_ms`. The range must be the token's."""

    token: str


class ChangePin(OfRange, tag=42, gc=False):
    """Creates, renews or (with a TTL of 0) removes a pin within one shard. Only nodes send it.

    Returns the shard's revision, or UNSETTLED if a transaction has an exclusive lock in the range.
    """

    pin: bytes
    create: bool = False


class TakeCut(TakeSnapshot, tag=44, gc=False):
    """Takes a cut. The range must be the whole keyspace."""


class CheckCut(RenewSnapshot, tag=45, gc=False):
    """Returns 0 if nothing has changed since the cut, and otherwise 1. It writes nothing, and `ttl_ms` is unused."""


class PinCut(ChangePin, tag=52, gc=False):
    """Creates the pin of a cut. ChangePin renews and removes it."""


class ReadPin(OfRange, tag=53, gc=False):
    """Returns what ChangePin does, or COMPACTED unless this pin of a cut covers the range. Only nodes send it."""

    pin: bytes


class KeepHistory(TakeSnapshot, tag=56, gc=False):
    """Pins the history that the range already has. Its token serves only to renew and release that pin."""


class PinHistory(ChangePin, tag=57, gc=False):
    """Creates the pin of KeepHistory. ChangePin renews and removes it."""


class TakeMoment(OfRange, tag=58, gc=False):
    """Returns MomentTaken: a snapshot's position, without a pin. `ttl_ms` is unused."""

    preferred: int | None = None  # a revision that the caller has just read the range's first shard at


class ReadRevision(OfRange, tag=59, gc=False):
    """Waits until no transaction writes to the range, and returns the shard's revision. Only nodes send it.

    It returns `preferred` instead if no transaction can have been half applied at that revision.
    """

    preferred: int | None = None


class ScanAt(Scan, tag=43, gc=False):
    """A Scan at a past revision. Returns PageAt, or None if the shard has more history to read: send it again."""

    revision: int = 0
    keys_only: bool = False
    lifetimes: bool = False  # requires a pin


class PageAt(Page, tag=22, gc=False, frozen=True):
    lifetimes: list[Lifetime]  # one per item, if requested


class SnapshotTaken(msgspec.Struct, array_like=True, tag=21, gc=False, frozen=True):
    token: str


class MomentTaken(msgspec.Struct, array_like=True, tag=58, gc=False, frozen=True):
    pieces: list[Piece]  # with the range's end, a Position
    lasts: bool  # False: the shards keep little or no history, so pin it and ask again


SnapshotRead = (
    TakeSnapshot | RenewSnapshot | TakeCut | CheckCut | KeepHistory | ReadPin | TakeMoment | ReadRevision | ScanAt
)


class SnapshotToken(NamedTuple):
    pin: bytes
    origin: bytes  # see `resume_token.origin_of`
    position: Position

    def encode(self) -> str:
        return f"s{self.pin.hex()}{encode_token(self.origin, self.position)}"

    @classmethod
    def decode(cls, text: str, origin: bytes | None = None) -> SnapshotToken:
        """Raises Invalid, also if the token does not have the given origin."""
        head = _TOKEN_HEAD.match(text)
        try:
            token = head and cls(bytes.fromhex(head[1]), *decode_token(text[head.end() :]))
        except InvalidResumeToken:
            token = None
        if token is None or any(revision < 0 for _, revision in token.position.pieces()):
            raise Invalid("the snapshot token is malformed")
        if origin not in (None, token.origin):
            raise Invalid("the snapshot belongs to another cluster or keyspace")
        return token

    def revision_of(self, key: bytes) -> int:
        """Raises Invalid."""
        if key < self.position.start or b"" < self.position.end <= key:
            raise Invalid("the key is outside the snapshot's range")
        return self.position.at(key)

    def bounds(self, start: bytes, end: bytes) -> tuple[bytes, bytes]:
        """Replace empty bounds with the snapshot's. Raises Invalid if the range extends beyond it."""
        first, last = self.position.start, self.position.end
        start, end = start or first, end or last
        if start < first or b"" < last < end or b"" < end < start:
            raise Invalid("the range extends beyond the snapshot's")
        return start, end

    def first_part(self, start: bytes, end: bytes, *, reverse: bool) -> tuple[bytes, bytes, int]:
        """(start, end, revision) of the part that a scan reads first. The range is from `bounds`, and not empty."""
        parts = self.position.within(start, end)
        return list(parts)[-1] if reverse else next(parts)


def check_snapshot_operation(operation: OfRange | ScanAt) -> None:
    """Raises Invalid or TooLarge."""
    if isinstance(operation, ScanAt):
        check_read(operation)
        if not 0 <= operation.revision < 1 << 63:
            raise Invalid("a revision must be 0 to 2^63 - 1")
        return
    if max(len(operation.start), len(operation.end)) > LONG_KEY_BYTES_MAX:
        raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
    if b"" < operation.end <= operation.start:
        raise Invalid("a snapshot's range start must be less than its end")
    if isinstance(operation, TakeCut) and (operation.start or operation.end):
        raise Invalid("a snapshot for the archive must cover the whole keyspace")
    releases = operation.ttl_ms == 0 and not isinstance(operation, TakeSnapshot)
    if not releases and not SNAPSHOT_TTL_MS_MIN <= operation.ttl_ms <= SNAPSHOT_TTL_MS_MAX:
        raise Invalid(
            f"a snapshot's TTL must be {SNAPSHOT_TTL_MS_MIN // 1000} to {SNAPSHOT_TTL_MS_MAX // 1000} seconds"
        )
    if isinstance(operation, ChangePin) and len(operation.pin) != PIN_ID_BYTES:
        raise Invalid(f"a pin id must have {PIN_ID_BYTES} bytes")
