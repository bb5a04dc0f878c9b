"""Converts between RFC 3339 text, datetimes and the store's timestamps, which are Unix milliseconds.

Invariant: a time without a zone is refused. Guessing one would silently select data that is hours off.
Invariant: times are rounded down, so a change made after a time never counts as before it.
"""

import re
from datetime import UTC, datetime, timedelta

from kvstore.base.errors import Invalid

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
TIME_MS_MAX = 253_402_300_799_999  # the end of the year 9999
_MS = timedelta(milliseconds=1)
_RFC_3339 = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ](?:[01][0-9]|2[0-3]):[0-9]{2}(?::[0-9]{2}(?:\.[0-9]{1,9})?)?"
    r"(?P<zone>Z|[+-][0-9]{2}:[0-5][0-9])?"
)


def parse_rfc_3339(text: str) -> datetime:
    """The time in UTC. The seconds may be omitted. Raises ValueError."""
    found = _RFC_3339.fullmatch(text.upper())
    if found is None:
        raise ValueError("expected a time such as 2026-03-01T14:05:00Z or 2026-03-01T15:05:00+01:00")
    if found["zone"] is None:
        raise ValueError("the time has no zone: add Z for UTC, or an offset such as +01:00")
    time = datetime.fromisoformat(found[0])
    if not 0 <= (time - EPOCH) // _MS <= TIME_MS_MAX:
        raise ValueError("the time must be in the years 1970 to 9999")
    return time.astimezone(UTC)


def to_ms(time: datetime) -> int:
    """Raises Invalid."""
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise Invalid("a time must be a datetime with a zone, such as datetime.now(UTC)")
    ms = (time - EPOCH) // _MS
    if not 0 <= ms <= TIME_MS_MAX:
        raise Invalid("the time must be in the years 1970 to 9999")
    return ms


def from_ms(ms: int) -> datetime:
    return EPOCH + ms * _MS


def format_ms(ms: int) -> str:
    """RFC 3339 in UTC, with milliseconds."""
    return from_ms(ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")
