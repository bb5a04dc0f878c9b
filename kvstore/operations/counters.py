"""The arithmetic of counters, which nodes and clients share. A counter is a signed 64-bit integer in decimal digits.

Invariant: these rules decide the results of apply, so they cannot change.
"""

import re
from typing import Final

from kvstore.base.errors import IncrementRefused
from kvstore.operations.keys import Add, KeptPut

COUNTER_RANGE: Final = range(-(1 << 63), 1 << 63)
_INTEGER: Final = re.compile(rb"-?[0-9]{1,19}")
_LONGEST: Final = b"%d" % COUNTER_RANGE[0]


def incremented(value: bytes | None, delta: int) -> bytes | None:
    """The sum, or None if the value is not an integer or the sum is out of range. A missing key counts as 0."""
    if value is None:
        value = b"0"
    if _INTEGER.fullmatch(value) and (total := int(value) + delta) in COUNTER_RANGE:
        return b"%d" % total
    return None


def order(value: bytes, other: bytes) -> tuple[bytes, bytes] | tuple[int, int]:
    """What `<` and `>` compare: numbers if both are integers, and otherwise the bytes."""
    return (int(value), int(other)) if _INTEGER.fullmatch(value) and _INTEGER.fullmatch(other) else (value, other)


def refusal(key: bytes, value: bytes | None) -> IncrementRefused:
    """Why an Add cannot be applied to this value. The message does not show the value."""
    is_integer = value is None or _INTEGER.fullmatch(value)
    cause = "the sum could overflow a signed 64-bit integer" if is_integer else "its value is not a decimal integer"
    return IncrementRefused(f"cannot increment {key!r}: {cause}")


def largest_put(add: Add) -> KeptPut:
    """Stands for an Add wherever a limit needs the size of a write before its sum is known."""
    return KeptPut(0, add.key, _LONGEST)
