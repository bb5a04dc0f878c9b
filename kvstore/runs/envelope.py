"""The stored forms of a payload.

A payload's body is MessagePack. Notes add what that format drops: the zones of datetimes, the names of classes,
and the state of instances.
A sealed payload is the output of the user's codec. Both forms begin with a byte that MessagePack never uses.

Invariant: notes are stored beside the body (see `records` and `as_input`), which stays plain MessagePack.
"""

import itertools
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
from msgspec import msgpack

SEALED = b"\xc1s"
NOTED = b"\xc1n"
_NOTED_INPUT = b"\x83\xa6$notes"  # a map of three entries, and its first key
_NESTED = frozenset({dict, list, tuple})
INPUT_BYTES = 32  # that `as_input` adds at most


class Note(msgspec.Struct, frozen=True, omit_defaults=True, cache_hash=True):
    classes: tuple[str, ...] = ()  # the names of the value's class and of its bases
    unset: tuple[str, ...] = ()  # fields and private attributes that were not given a value
    offset: float | None = None  # of a datetime, in seconds
    zone: str = ""  # of a datetime or, since 0.5.0, of a time
    # Since 0.5.0:
    setting: int | None = None  # the flags of a pattern, or the `maxlen` of a deque
    fold: int = 0  # of a time or a naive datetime, which are stored as text
    digits: str = ""  # of a JSON number that the stored float only approximates
    factory: str = ""  # the name of a defaultdict's, if that is a built-in class
    whole: bool = False  # the stored form is a finished instance, so a reader runs none of its validators
    package: str = ""  # of its class, to tell that from the classes of libraries that have the same name
    overriding: str = ""  # the first of `classes` that overrides a member, so that no base can stand for it
    loose: tuple[str, ...] = ()  # fields whose values differ from their hints, and are read by their own notes
    state: bytes = b""  # snapshots by name: the attributes and fields whose classes no hint describes
    remade: tuple[str, ...] = ()  # the attributes and fields that only the instance's class can make again
    layouts: tuple[tuple[str, ...], ...] = ()  # as a payload's only note: the name and keys of each hinted class
    root: Note | None = None  # of the value inside a root model
    # Since 0.7.0:
    typed: bool = False  # the writer had that release's rules
    base: str = ""  # the standard class that the value has, or derives from. It arrives as that, whatever its hint
    member: str = ""  # the name of an enum's member
    fields: tuple[str, ...] = ()  # the names of a named tuple's

    @property
    def adjusts_text(self) -> bool:
        """Whether the value is a time or datetime whose text lacks its fold or zone."""
        return bool(self.fold or (self.zone and self.offset is None))


class _Notes(msgspec.Struct, array_like=True):
    distinct: list[Note]
    gaps: list[int]  # between the noted values, counting every value and map key in the order of the body
    indexes: list[int]  # into `distinct`


class _Input(msgspec.Struct, rename={"notes": "$notes"}):
    notes: bytes
    args: msgspec.Raw
    kwargs: dict[str, msgspec.Raw]


def pack(notes: dict[int, Note]) -> bytes:
    places, distinct = sorted(notes), dict[Note, int]()
    indexes = [distinct.setdefault(notes[place], len(distinct)) for place in places]
    return msgpack.encode(_Notes(list(distinct), [b - a for a, b in itertools.pairwise([0, *places])], indexes))


def join(body: bytes, notes: bytes) -> bytes:
    return NOTED + len(notes).to_bytes(4) + notes + body if notes else body


def split(payload: bytes) -> tuple[bytes, bytes]:
    """The body and the notes."""
    if not payload.startswith(NOTED):
        return payload, b""
    end = 6 + int.from_bytes(payload[2:6])
    return payload[end:], payload[6:end]


def as_input(payload: bytes) -> bytes:
    """An input is a list, or a map of `args` and `kwargs`. Its notes go in a third entry."""
    body, notes = split(payload)
    if not notes:
        return body
    call = msgpack.decode(body, type=list[msgspec.Raw] | dict[str, msgspec.Raw])
    return msgpack.encode({"$notes": notes} | (call if isinstance(call, dict) else {"args": call, "kwargs": {}}))


def from_input(stored: bytes) -> bytes:
    if stored.startswith(_NOTED_INPUT):
        with suppress(msgspec.DecodeError):
            call = msgpack.decode(stored, type=_Input)
            body = msgpack.encode({"args": call.args, "kwargs": call.kwargs} if call.kwargs else call.args)
            return join(body, call.notes)
    return stored


def unpack(payload: bytes) -> tuple[bytes, dict[int, Note]]:
    """The body, and the notes by the places of their values."""
    body, packed = split(payload)
    if not packed:
        return body, {}
    stored = msgpack.decode(packed, type=_Notes)
    distinct = dict(enumerate(stored.distinct))
    places = zip(itertools.accumulate(stored.gaps), stored.indexes, strict=True)
    return body, {place: distinct[index] for place, index in places if index in distinct}


def layouts(notes: bytes) -> tuple[tuple[str, ...], ...]:
    distinct = msgpack.decode(notes, type=_Notes).distinct
    return distinct[0].layouts if distinct else ()


def load(payload: bytes) -> Any:
    return decode(*unpack(payload))


def decode(
    body: bytes,
    notes: dict[int, Note],
    wrap: Callable[[Any, Note], Any] | None = None,
    *,
    offsets: bool = True,
    zones: bool = False,
) -> Any:
    """Decode without a hint. `wrap` replaces each value whose class was noted. `zones` may read the zone database."""
    if not notes:
        return msgpack.decode(body)
    place, noted = 0, [math.inf, *sorted((one for one in notes if one >= 0), reverse=True)]

    def visit(value: Any) -> Any:
        nonlocal place
        note = None
        if noted[-1] == place:
            note = notes[place]
            noted.pop()
        place += 1
        if type(value) is dict:
            if noted[-1] >= (end := place + 2 * len(value)) and _is_flat(value) and _is_flat(value.values()):
                place = end
            else:
                items, value = value.items(), {}
                for key, one in items:
                    if noted[-1] == place or type(key) in _NESTED:
                        key = visit(key)
                    else:
                        place += 1
                    if noted[-1] == place or type(one) in _NESTED:
                        value[key] = visit(one)
                    else:
                        value[key] = one
                        place += 1
        elif type(value) in _NESTED:
            if noted[-1] >= (end := place + len(value)) and _is_flat(value):
                place = end
            else:
                value = type(value)(map(visit, value))
        elif note and offsets and note.offset is not None and isinstance(value, datetime):
            value = _in_zone(value, timedelta(seconds=note.offset), note.zone if zones else "")
        return wrap(value, note) if wrap and note and note.classes else value

    return visit(msgpack.decode(body))


def _is_flat(values: Iterable[Any]) -> bool:
    return _NESTED.isdisjoint(map(type, values))


def _in_zone(instant: datetime, offset: timedelta, zone: str) -> datetime:
    """Invariant: the time and offset are those that were sent, even if this machine has other rules for the zone."""
    local = instant.astimezone(timezone(offset))
    with suppress(KeyError, ValueError, OSError):
        for fold in (0, 1) if zone else ():
            if (zoned := local.replace(tzinfo=ZoneInfo(zone), fold=fold)).utcoffset() == offset:
                return zoned
    return local
