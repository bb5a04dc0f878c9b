"""Parses durations and times on the command line. click reports a ValueError from a parser as a usage error."""

import re
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from itertools import product

import click

from kvstore.base.policy_document import DURATION_SECONDS_MAX
from kvstore.base.times import EPOCH, TIME_MS_MAX, from_ms

_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_NUMBER = r"[0-9]{1,12}(?:\.[0-9]{1,9})?"
_PART = rf"({_NUMBER})(ms|[smhd])"
_UNIT_WORD = re.compile(r"(?:(m)illi(s)econd|(s)ec(?:ond)?|(m)in(?:ute)?|(h)(?:ou)?r|(d)ay)s?\b")
_CLOCKS = ("%H:%M:%S", "%H:%M:%S.%f", "%H:%M", "%I:%M:%S %p", "%I:%M %p")
_LAYOUTS = (
    *("%Y-%m-%dT{}%z", "%Y-%m-%dT{} %z", "%Y-%m-%d {}%z", "%Y-%m-%d {} %z"),  # RFC 3339 and PostgreSQL
    *("%a %b %d {} %z %Y", "%a %d %b {} %z %Y", "%a %d %b %Y {} %z", "%a, %d %b %Y {} %z"),  # `date` and `date -R`
    "%a %b %d {} %Y %z",  # `git log`
    *("%Y-%m-%dT{}", "%Y-%m-%d {}", "%a %b %d {} %Y"),  # refused, but with their cause
)
_TIME = click.DateTime([layout.format(clock) for layout, clock in product(_LAYOUTS, _CLOCKS)])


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
    text = " ".join(text.split()).encode("ascii", "replace").decode()  # strptime reads the digits of any script
    if text.endswith(" ago"):
        time = (now or datetime.now(UTC)) - _age(text.removesuffix(" ago"))
    else:
        time = _date(text.upper())
    if time.tzinfo is None:
        raise ValueError("the time has no zone: add Z for UTC, or an offset such as +01:00")
    if not EPOCH <= time <= from_ms(TIME_MS_MAX):
        raise ValueError("the time must be in the years 1970 to 9999")
    return time.astimezone(UTC)


def _age(text: str) -> timedelta:
    short = _UNIT_WORD.sub(r"\1\2\3\4\5\6", text)
    duration = re.sub(r"(?<=[a-z]),? ?(?:and )?(?=[0-9])|(?<=[0-9]) (?=[a-z])", "", short)
    if not re.fullmatch(rf"(?:{_PART})+", duration):  # "20 ago" could mean any unit
        raise ValueError('expected a duration with a unit of up to days, such as "20m ago" or "1 hour 30 minutes ago"')
    return timedelta(seconds=float(_seconds(duration)))


def _date(text: str) -> datetime:
    """Only fixed layouts: a lenient parser guesses at 01/02/2026 and CST, and reverses the sign of UTC+1."""
    text = re.sub(r"UTC|GMT", "Z", text)
    text = re.sub(r"(:[^+-]*[+-][0-9]{2})(?![0-9:])", r"\g<1>00", text)  # %z needs the minutes
    text = re.sub(r"[.,]([0-9]{1,6})[0-9]*", r".\1", text)  # %f ends at microseconds
    try:
        time: datetime = _TIME(text)
    except click.BadParameter:
        raise ValueError(
            'expected a time such as 2026-03-01T14:05:00Z, "2026-03-01 15:05 +0100" or "20m ago". '
            "The date must exist, and the zone be UTC or an offset, because other names can be ambiguous"
        ) from None
    if text[:3].isalpha() and text[:3].title() != f"{time:%a}":
        raise ValueError(f"the weekday does not match the date: {time:%Y-%m-%d} is a {time:%A}")
    return time
