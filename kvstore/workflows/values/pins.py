"""Keeps the simple values of a validation whose outcome cannot be stored whole, as when a field holds an array.

Such data is validated at each replay. The stored values then replace the new ones, so a generated id stays the same.
"""

import enum
import operator
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec
from msgspec import msgpack

from kvstore.runs.limits import PAYLOAD_BYTES_MAX
from kvstore.workflows.values import hints
from kvstore.workflows.values.instances import plan_of

PINNED = b"\xc1p"  # begins a payload that has the data as it was sent, and the pins
_SIMPLE = (hints.SCALARS | set(hints.STANDARD.values())) - {tuple, set, frozenset}


def pack(sent: bytes, value: Any) -> bytes:
    """Empty if even that is too large."""
    with suppress(RecursionError):
        if len(packed := PINNED + msgpack.encode([sent, _pins(value)])) <= PAYLOAD_BYTES_MAX:
            return packed
    return b""


def unpack(data: bytes) -> tuple[bytes, Any]:
    sent, pins = msgpack.decode(data[len(PINNED) :])
    return sent, pins


def _pins(value: Any) -> Any:
    """A map for an instance or a dict, a list for a sequence, and the class and stored form of a simple value."""
    kind = type(value)
    if hints.is_record(kind):
        return {name: _pins(one) for name, one in _parts(value).items()}
    if kind is dict:  # not by position, since another process may build it in another order
        return {repr(key): _pins(one) for key, one in value.items()}
    if kind in (list, tuple):
        return list(map(_pins, value))
    with suppress(TypeError, ValueError, OverflowError):
        if kind in _SIMPLE or isinstance(value, enum.Enum):
            return msgpack.encode([kind.__name__, value])
    return None


def restore(value: Any, pins: Any) -> Any:
    """Pins that no longer fit the value, since its class has changed, have no effect."""
    kind = type(value)
    if isinstance(pins, dict) and hints.is_record(kind):
        pinned = {name: restore(one, pins[name]) for name, one in _parts(value).items() if name in pins}
        return plan_of(kind).fill(value, pinned)
    # A container is replaced and not changed, since a default factory may return one that the application shares.
    if isinstance(pins, dict) and kind is dict:
        items = {key: restore(one, pins.get(repr(key))) for key, one in value.items()}
        return value if all(map(operator.is_, items.values(), value.values())) else items
    if isinstance(pins, list) and kind in (list, tuple) and len(pins) == len(value):
        parts = kind(map(restore, value, pins))
        return value if all(map(operator.is_, parts, value)) else parts
    if isinstance(pins, bytes) and pins != _pins(value):
        name, stored = msgpack.decode(pins, type=tuple[str, msgspec.Raw])
        with suppress(msgspec.ValidationError, TypeError):
            if name == kind.__name__:
                old = msgpack.decode(stored, type=kind)
                return old.astimezone(value.tzinfo) if kind is datetime and old.tzinfo and value.tzinfo else old
    return value


def _parts(record: Any) -> dict[str, Any]:
    plan = plan_of(type(record))
    return plan.fields_of(record) | plan.attributes_of(record)
