"""Parses durations and times on the command line. click reports a ValueError from a parser as a usage error."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from itertools import product

from kvstore.base.policy_document import DURATION_SECONDS_MAX
from kvstore.base.times import EPOCH, parse_rfc_3339

_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_NUMBER = r"[0-9]{1,12}(?:\.[0-9]{1,9})?"
_PART = rf"({_NUMBER})(ms|[smhd])"
_UNIT_NAMES = {
    name: names[0]
    for names in (
        ("ms", "millisecond", "milliseconds"),
        ("s", "sec", "secs", "second", "seconds"),
        ("m", "min", "mins", "minute", "minutes"),
        ("h", "hr", "hrs", "hour", "hours"),
        ("d", "day", "days"),
    )
    for name in names
}
_ISO_TIME = re.compile(
    r"(?P<local>[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9]{2}:[0-9]{2}(?::[0-9]{2}(?:[.,][0-9]{1,9})?)?)"
    r" ?(?P<zone>(?![AP]M)[A-Z+-][A-Z0-9:/_+-]{0,40}|)"
)
_DATE_LAYOUTS = ("%a %b %d {} %Y", "%a %d %b {} %Y", "%a %d %b %Y {}")  # of `date` in English locales, and `date -R`
_CLOCK_LAYOUTS = ("%H:%M:%S", "%H:%M", "%I:%M:%S %p", "%I:%M %p")
_EXPECTED_TIME = 'expected a time such as 2026-03-01T14:05:00Z, "2026-03-01 15:05 +0100" or "20m ago"'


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
    """A time in UTC, from a date and time with a zone, or from a duration before `now` such as "20 minutes ago"."""
    words = text.split()
    if not text.isascii():
        raise ValueError(_EXPECTED_TIME)
    if words[-1:] == ["ago"]:
        time = (now or datetime.now(UTC)) - _age(" ".join(words[:-1]))
        if time < EPOCH:
            raise ValueError("the time must be in the years 1970 to 9999")
        return time.astimezone(UTC)
    if found := _ISO_TIME.fullmatch(" ".join(words).upper()):
        local, zone = found["local"].replace(",", "."), found["zone"]
    else:
        local, zone = _split_date_output(words)
    return parse_rfc_3339(local + _offset(zone))


def _age(text: str) -> timedelta:
    part = rf"({_NUMBER}) ?([a-z]+)"
    parts = re.findall(part, text) if re.fullmatch(rf"{part}(?:,? ?(?:(?<= )and )?{part}){{0,4}}", text) else []
    if not parts or any(unit not in _UNIT_NAMES for _, unit in parts):  # "20 ago" could mean any unit
        raise ValueError('expected a duration with a unit of up to days, such as "20m ago" or "1 hour 30 minutes ago"')
    return timedelta(seconds=float(_seconds("".join(number + _UNIT_NAMES[unit] for number, unit in parts))))


def _split_date_output(words: list[str]) -> tuple[str, str]:
    """The local time in ISO format, and the zone or "". The zone is one of the last two words, beside the year."""
    zone = next((word for word in words[-2:] if not word[0].isdigit() and word.upper() not in ("AM", "PM")), "")
    rest = " ".join(word.removesuffix(",") for word in words if word != zone)
    for layout, clock in product(_DATE_LAYOUTS, _CLOCK_LAYOUTS):
        try:
            local = datetime.strptime(rest, layout.format(clock))
        except ValueError:
            continue
        if rest[:3].title() != f"{local:%a}":
            raise ValueError(f"the weekday does not match the date: {local:%Y-%m-%d} is a {local:%A}")
        return local.isoformat(), zone.upper()
    raise ValueError(_EXPECTED_TIME)


def _offset(zone: str) -> str:
    """The zone as RFC 3339 writes it, or "" if there is none."""
    if zone in ("Z", "UTC", "GMT"):
        return "Z"
    if found := re.fullmatch(r"([+-][0-9]{2})(?::?([0-5][0-9]))?", zone):
        return f"{found[1]}:{found[2] or '00'}"
    if zone[:1].isalpha():  # CST and IST each name several zones, and POSIX reverses the sign of UTC+1
        raise ValueError(f"the zone {zone} may be ambiguous: use UTC, or an offset such as +01:00, as `date -R` prints")
    if zone:
        raise ValueError("expected a time with an offset such as +01, +0100 or +01:00")
    return ""
