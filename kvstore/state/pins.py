"""Pins keep the history that snapshots read. While a snapshot is being taken, its pin is also a shared range lock.

A lock first *drains*: it stops new writes and prepares, while prepared transactions finish. Once none is left it is
*held*, and the range cannot change. All keys here are user keys.

Invariant: "unlock" succeeds only if the lock has been held since the given revision. A lock that lapses takes its pin
           with it, so timestamps affect only whether an attempt succeeds.
Invariant: every action may be repeated or arrive late. None turns an existing pin back into a lock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from kvstore.base.errors import Code
from kvstore.base.operations import Failure
from kvstore.base.position import Position, overlap
from kvstore.base.snapshot_operations import ChangePin

PINS_MAX = 256  # per shard; a merge may exceed it
LOCK_MS = 900  # frees writers if the coordinator dies

PIN_LOST: Final = Failure(
    int(Code.COMPACTED), "The snapshot has expired or was released, or too much has been written since it was taken."
)
TOO_MANY_PINS: Final = Failure(int(Code.OVERLOADED), f"A shard can have at most {PINS_MAX} open snapshots.")


class Pin(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    id: bytes
    start: bytes
    end: bytes
    revision: int  # the changes after it are kept
    until: int  # a timestamp
    lock: Literal["draining", "held", ""]


Pins = tuple[Pin, ...]


def clipped(pins: Iterable[Pin], start: bytes, end: bytes) -> Pins:
    return tuple(
        replace(pin, start=part[0], end=part[1]) for pin in pins if (part := overlap(start, end, pin.start, pin.end))
    )


def changed(
    pins: Pins, operation: ChangePin, *, revision: int, stamp: int, drained: bool
) -> tuple[Pins, int | Failure | None]:
    """The pins after an operation, and its result: the shard's revision, or None if the range has not drained.

    `drained`: no transaction has an exclusive lock in the range.
    """
    start, end, action = operation.start, operation.end, operation.action
    same = [pin for pin in pins if pin.id == operation.pin]
    others = tuple(pin for pin in pins if pin.id != operation.pin)
    if action == "release":
        return others, revision
    others += (clipped(same, b"", start) if start else ()) + (clipped(same, end, b"") if end else ())
    own = clipped(same, start, end)
    gaps = _gaps(own, start, end)
    until = stamp + operation.ttl_ms
    if action in ("unlock", "renew"):
        if gaps or any(pin.lock == "draining" or pin.revision > operation.revision for pin in own):
            return pins, PIN_LOST
        if len(others) + len(own) > max(len(pins), 2 * PINS_MAX):  # a forged token could divide a pin without limit
            return pins, TOO_MANY_PINS
        return others + tuple(replace(pin, until=until, lock="") for pin in own), revision
    if gaps and len(pins) >= PINS_MAX:
        return pins, TOO_MANY_PINS
    if action == "lock":
        own += tuple(Pin(operation.pin, *gap, revision, stamp + LOCK_MS, "draining") for gap in gaps)
        if drained:
            own = tuple(replace(pin, revision=revision, lock="held") if pin.lock == "draining" else pin for pin in own)
    elif drained:
        own += tuple(Pin(operation.pin, *gap, revision, until, "") for gap in gaps)
    return others + own, revision if drained else None


def _gaps(pins: Pins, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
    covered = Position([(start, 0)], end)
    for pin in pins:
        covered.assign(pin.start, pin.end, 1)
    return [(low, high) for low, high, found in covered.within(start, end) if not found]
