"""Keeps the digits of JSON numbers that a float would round, since the reader's hint may be `Decimal`.

Invariant: the body has the float. The digits are a note, which other hints ignore.
"""

import itertools
import math
from decimal import Decimal
from typing import Any

from msgspec import msgpack

from kvstore.runs import envelope


class LongNumber:
    def __init__(self, text: str) -> None:
        self.value = float(text)
        self.note = envelope.Note(("float",), digits=text)


def parse(text: str) -> float | LongNumber:
    """A `float_hook` for msgspec's JSON decoder."""
    value = float(text)
    if math.isinf(value):
        raise ValueError("Number out of range")
    exact = len(text) <= 16 or not value or text == repr(value) or Decimal(text) == Decimal(repr(value))
    return value if exact else LongNumber(text)


def encode(value: Any, limit: int) -> bytes:
    """The payload of decoded JSON. It has no notes if they would take it over `limit`."""
    found: list[LongNumber] = []

    def as_float(number: LongNumber) -> float:
        found.append(number)
        return number.value

    body = msgpack.encode(value, enc_hook=as_float)
    if not found or len(body) > limit:
        return body
    notes, pending = {}, [value]
    for place in itertools.count():  # as `envelope.decode` counts
        if type(one := pending.pop()) is LongNumber:
            notes[place] = one.note
            if len(notes) == len(found):
                break
        elif type(one) is list:
            pending += reversed(one)
        elif type(one) is dict:
            pending += reversed([part for item in one.items() for part in item])
    noted = envelope.join(body, envelope.pack(notes))
    return noted if len(noted) + envelope.INPUT_BYTES <= limit else body
