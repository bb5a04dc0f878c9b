"""Validates TTLs, revisions, increments and lease ids, and converts them to their wire form."""

import math
from numbers import Real
from operator import index
from typing import Any, Protocol

from kvstore.base.errors import Invalid
from kvstore.base.limits import TTL_MS_MAX
from kvstore.operations.leases import check_lease_id


class _HasId(Protocol):
    @property
    def id(self) -> int: ...


LeaseRef = int | _HasId
"""A lease or its id."""


def lease_id(lease: LeaseRef) -> int:
    number: Any = getattr(lease, "id", lease)
    checked = int64("a lease id", number)
    check_lease_id(checked)
    return checked


def ttl_ms(seconds: float) -> int:
    """Round up to milliseconds, so that a key never expires early. Raises Invalid."""
    if type(seconds) not in (int, float) and (isinstance(seconds, bool) or not issubclass(type(seconds), Real)):
        raise Invalid(f"a TTL must be a number of seconds, not {type(seconds).__name__}")
    if not 0 < seconds <= TTL_MS_MAX // 1000:
        raise Invalid(f"a TTL must be more than 0 and at most {TTL_MS_MAX // 1000} seconds; None means no TTL")
    return max(1, math.ceil(round(float(seconds) * 1000, 6)))  # 2.007 * 1000 is 2007.0000000000002


def int64(name: str, number: int, minimum: int = -(1 << 63)) -> int:
    """Raises TypeError for anything but an integer, and Invalid if it is out of range."""
    if isinstance(number, bool) or not hasattr(number, "__index__"):
        raise TypeError(f"{name} must be an integer, not {type(number).__name__}")
    if not minimum <= index(number) < 1 << 63:
        raise Invalid(f"{name} must be between {minimum} and 2^63 - 1")
    return index(number)
