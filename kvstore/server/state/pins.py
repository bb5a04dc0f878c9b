"""Pins keep the history that snapshots read. All keys here are user keys.

Invariant: every action may be repeated or arrive late, because a pin's revision never changes.
Invariant: a pin affects only how long history is kept. Whether a read is possible depends on the history itself.
Invariant: under the rules of 0.4, the time between the last entry of one leader and the first of the next is not
           charged to a pin, since its holder may have been unable to renew it.
Invariant: under the rules of 0.5, only the pin of a user's snapshot makes large writes wait. Every other pin *yields*:
           it is lost once the history outgrows what pins may keep.
Invariant: under the rules of 0.5, a caller gets a pin only while it holds at most a multiple of what remains free, so
           it cannot take the last ones. Renewals are never refused.
"""

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from kvstore.base.errors import Code, ShareExceeded
from kvstore.base.key_ranges import overlap
from kvstore.base.position import Position
from kvstore.operations import Failure
from kvstore.operations.snapshots import PIN_ID_BYTES, ChangePin, PinCut, PinHistory

PINS_MAX = 256  # per shard; a merge, and the several floors that it leaves, may exceed it
CUTS_RESERVED = 16  # of those
TAG_BYTES = 3  # a pin's id begins with a hash of its caller and one of its connection; the rest is random
CALLER_RATIO = 15  # alone, a caller gets 15/16 of the pins
CONNECTION_RATIO = 3  # and one connection 3/4, since several programs may look like one caller
CUT = b"c"
PAST = b"p"  # the pin begins at the floor, so it keeps changes that were made before it

PIN_LOST: Final = Failure(
    int(Code.COMPACTED), "The snapshot has expired or was released, or too much has been written since it was taken."
)
PIN_IN_SESSION: Final = Failure(int(Code.INVALID), "A pin cannot be changed in a session.")
TOO_MANY_PINS: Final = Failure(int(Code.OVERLOADED), f"A shard can have at most {PINS_MAX} open snapshots.")
SHARE_USED: Final = Failure(
    int(Code.OVERLOADED),
    "The caller holds its share of a shard's open snapshots; release some, or wait until they expire.",
    reason=ShareExceeded.reason,
)


class Pin(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    id: bytes  # may be followed by CUT or PAST; a field would keep 0.3 from reading any image with a pin
    start: bytes
    end: bytes
    revision: int  # the changes after it are kept
    until: int  # a timestamp

    @property
    def cut(self) -> bool:
        """Whether it makes the shard record notes (change_log.py)."""
        return self.id[PIN_ID_BYTES:] == CUT

    @property
    def yields(self) -> bool:
        return len(self.id) > PIN_ID_BYTES


Pins = tuple[Pin, ...]


def new_id(caller: str, connection: str, random: bytes) -> bytes:
    """Ids from older nodes are all random, so each counts as a caller of its own."""
    tags = [hashlib.blake2s(one.encode(), digest_size=TAG_BYTES).digest() for one in (caller, connection)]
    return b"".join([*tags, random])[:PIN_ID_BYTES]


def clipped(pins: Iterable[Pin], start: bytes, end: bytes) -> Pins:
    return tuple(
        replace(pin, start=part[0], end=part[1]) for pin in pins if (part := overlap(start, end, pin.start, pin.end))
    )


def postponed(pins: Pins, stamp: int, pause_ms: int) -> Pins:
    """Give the pins that were live at the timestamp as much time after the pause as they had before it."""
    return tuple(replace(pin, until=pin.until + pause_ms) if pin.until > stamp else pin for pin in pins)


def for_watches(pins: Pins, *, after: int, stamp: int, ttl_ms: int) -> Pins:
    """Keep an etcd keyspace's changes after a revision. The calls of one period share a pin, so there are few."""
    name = (stamp // ttl_ms).to_bytes(PIN_ID_BYTES) + PAST
    after = min([after, *(pin.revision for pin in pins if pin.id == name)])
    return (*[pin for pin in pins if pin.id != name], Pin(name, b"", b"", after, stamp + ttl_ms))


def is_pinned(pins: Pins, start: bytes, end: bytes, revision: int) -> bool:
    """Whether the range has been pinned ever since the revision. Only then do its changes record lifetimes."""
    return not _gaps((pin for pin in pins if pin.revision <= revision and pin.id[PIN_ID_BYTES:] != PAST), start, end)


def keeps_cut(pins: Pins, pin: bytes, start: bytes, end: bytes, revision: int) -> bool:
    """Whether this pin of a cut has kept every change of the range since the revision.

    No other pin can vouch for that: without one, a TTL, a lease or an import changes the shard at the same revision.
    """
    return is_pinned(tuple(one for one in pins if one.id == pin + CUT), start, end, revision)


def changed(
    pins: Pins, operation: ChangePin, *, revision: int, floor: Position, stamp: int, shared: bool
) -> Pins | Failure:
    """`shared`: the rules of 0.5 apply."""
    start, end, until = operation.start, operation.end, stamp + operation.ttl_ms
    own = [pin for pin in pins if pin.id[:PIN_ID_BYTES] == operation.pin and overlap(start, end, pin.start, pin.end)]
    others = tuple(pin for pin in pins if pin not in own)
    if not operation.ttl_ms:
        return others
    if gaps := _gaps(own, start, end):
        if not operation.create:
            return PIN_LOST
        if len(pins) >= PINS_MAX:
            return TOO_MANY_PINS
        if shared and (refused := _over_share(pins, operation)):
            return refused
        if type(operation) is PinHistory:
            own += [Pin(operation.pin + PAST, *part, until) for gap in gaps for part in floor.within(*gap)]
        else:
            name = operation.pin + CUT if type(operation) is PinCut else operation.pin
            own += [Pin(name, *gap, revision, until) for gap in gaps]
    return others + tuple(replace(pin, until=until) for pin in own)


def _over_share(pins: Pins, operation: ChangePin) -> Failure | None:
    """Cuts count separately, so that a caller's snapshots do not stop a backup that looks like the same caller."""
    cut = type(operation) is PinCut
    free = PINS_MAX - len(pins) - (0 if cut else CUTS_RESERVED)
    if free <= 0:
        return TOO_MANY_PINS
    ids = [pin.id for pin in pins if pin.cut == cut]
    for tag_bytes, ratio in ((TAG_BYTES, CALLER_RATIO), (2 * TAG_BYTES, CONNECTION_RATIO)):
        if sum([one.startswith(operation.pin[:tag_bytes]) for one in ids]) > ratio * (free - 1):
            return SHARE_USED
    return None


def _gaps(pins: Iterable[Pin], start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
    covered = Position([(start, 0)], end)
    for pin in pins:
        covered.advance(pin.start, pin.end, 1)
    return [(low, high) for low, high, found in covered.within(start, end) if not found]
