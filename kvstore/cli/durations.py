"""Parses durations and times on the command line. click reports a ValueError from a parser as a usage error."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from fractions import Fraction

from kvstore.base.policy_document import DURATION_SECONDS_MAX
from kvstore.base.times import EPOCH, parse_rfc_3339

_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_NUMBER = r"[0-9]{1,12}(?:\.[0-9]{1,9})?"
_PART = rf"({_NUMBER})(ms|[smhd])"


def _seconds(text: str) -> Fraction:
    if re.fullmatch(_NUMBER, text):
        text += "s"
    if re.fullmatch(rf"(?:{_PART}){{1,5}}", text):
        seconds = Fraction(sum(Fraction(number) * _UNIT_MS[unit] for number, unit in re.findall(_PART, text)), 1_000)
        if seconds <= DURATION_SECONDS_MAX:
            return seconds
    raise ValueError(f"expected a duration such as 90s, 15m, 1h30m or 30d, up to {DURATION_SECONDS_MAX // 86_400}d")


def parse_seconds(text: str) -> int:
    """Whole seconds, possibly 0. A number without a unit means seconds."""
    seconds = _seconds(text)
    if seconds.denominator != 1:
        raise ValueError("the duration must be a whole number of seconds")
    return int(seconds)


def parse_delay(text: str) -> float:
    """Seconds, possibly 0."""
    return float(_seconds(text))


def parse_ttl(text: str) -> float:
    """Seconds. 0 is refused, because it could mean either "now" or "never"."""
    seconds = _seconds(text)
    if seconds * 1_000 < 1:
        raise ValueError("a TTL must be at least 1ms")
    return float(seconds)


def parse_time(text: str, now: datetime | None = None) -> datetime:
    """A time in UTC, from RFC 3339 with a zone, or from a duration before `now` such as "20m ago"."""
    words = text.split()
    if words[-1:] == ["ago"]:
        if len(words) != 2 or not words[0][-1].isalpha():  # "20 ago" could mean any unit
            raise ValueError('expected a duration with a unit, such as "20m ago" or "1h30m ago"')
        time = (now or datetime.now(UTC)) - timedelta(seconds=float(_seconds(words[0])))
        if time < EPOCH:
            raise ValueError("the time must be in the years 1970 to 9999")
        return time.astimezone(UTC)
    if not re.match(r"\s*[0-9]{4}-", text):
        raise ValueError('expected a time such as 2026-03-01T14:05:00Z, 2026-03-01T15:05:00+01:00 or "20m ago"')
    return parse_rfc_3339(text.strip())
