"""The TIME of --at, --to, --since and --until."""

import contextlib
import random
import re
from datetime import UTC, datetime, timedelta, timezone

import pytest

from kvstore.base.errors import Invalid
from kvstore.base.times import format_ms, from_ms, to_ms
from kvstore.cli.durations import parse_time

NOW = datetime(2026, 3, 1, 14, 5, tzinfo=UTC)
TYPED = ["1 hour 30 minutes ago", "Sun Mar  1 13:45:00 UTC 2026", "Sun, 01 Mar 2026 14:45:00 +0100"]


@pytest.mark.parametrize(
    "text",
    [
        "2026-03-01T13:45:00Z", "2026-03-01t13:45:00.000z", "2026-03-01 14:45:00+01:00", "2026-03-01T08:15-05:30",
        "20m ago", " 1200s  ago ", "19m60s ago", "20 m ago", "20 minutes ago", "19 min, 1 minute ago",
        "0.25 hours and 300 seconds ago", "0 days 0 hours 20 mins ago", "2026-03-01T13:45:00+0000",
        "2026-03-01 13:45:00.000000+00", "2026-03-01 19:15:00+05:30", "2026-03-01 13:45 utc", "2026-03-01 05:45 -0800",
        "2026-03-01 13:45:00.000 UTC", "2026-03-01T13:45:00,000000000+00:00", "Sun Mar  1 13:45:00 UTC 2026",
        "Sun Mar  1 01:45:00 PM UTC 2026", "Sun 01 Mar 2026 01:45:00 PM UTC", "Sun  1 Mar 13:45:00 GMT 2026",
        "Sun, 01 Mar 2026 14:45:00 +0100", "Sun Mar 1 10:45:00 -03 2026", "Sun Mar 1 14:45:00 2026 +0100",
    ],
)  # fmt: skip
def test_forms_of_one_time(text):
    time = parse_time(text, NOW)
    assert (time, time.tzinfo) == (NOW - timedelta(minutes=20), UTC)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("2026-03-01T13:45:00", "no zone"), ("2026-03-01 13:45", "no zone"), ("2026-03-01", "expected a time"),
        ("13:45Z", "expected a time"), ("01/02/2026 13:45Z", "expected a time"),
        ("20m", "20m ago"), ("20 ago", "with a unit"), ("ago", "20m ago"),
        ("2 months ago", "with a unit"), ("1 hour 30 ago", "with a unit"),
        ("-5m ago", "duration"), ("1772372700", "expected a time"), ("", "expected"),
        ("2026-02-30T00:00:00Z", "must exist"), ("2026-03-01T13:45:00+100", "expected a time"),
        ("2026-03-01T13:45:00+01:75", "expected a time"), ("0001-01-01T00:00:00+23:00", "1970"),
        ("9999-12-31T23:59:59-01:00", "9999"), ("Sun Mar  1 13:45:00 2026", "no zone"),
        ("Sun Mar  1 13:45:00 CST 2026", "ambiguous"), ("2026-03-01 13:45 IST", "ambiguous"),
        ("2026-03-01 13:45 UTC+1", "ambiguous"), ("Mon Mar  1 13:45:00 UTC 2026", "is a Sunday"),
        ("2026-03-01 01:45 PM", "no zone"), ("Sun Mar 1 13:45 UTC +0100 2026", "expected a time"),
    ],
)  # fmt: skip
def test_an_unclear_time_is_refused(text, message):
    with pytest.raises(ValueError, match=message):
        parse_time(text, NOW)


@pytest.mark.slow
def test_damaged_text_is_refused_or_names_its_zone():
    rng, accepted = random.Random(1), 0
    for _ in range(500):
        text = rng.choice(["2026-03-01T13:45:00.123+01:00", "9999-12-31T23:59:59Z", "1h30m ago", *TYPED])
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(text) + 1)
            text = text[:at] + rng.choice(["", *"0149:-+.TZ d\n\0٣\ud800"]) + text[at + rng.choice([0, 1, 1, 6]) :]
        with contextlib.suppress(ValueError):
            ms = to_ms(parse_time(text, NOW))
            assert re.search(r"(?s)ago|Z|UTC|:.*[+-][0-9]{2}", text)
            assert parse_time(format_ms(ms)) == from_ms(ms)
            accepted += 1
    assert accepted > 10


def test_a_datetime_needs_a_zone_and_is_rounded_down():
    assert to_ms(datetime(1970, 1, 1, 1, 0, 1, 1_999, timezone(timedelta(hours=1)))) == 1_001
    for wrong in (NOW.replace(tzinfo=None), NOW.timestamp(), NOW.date(), NOW.replace(year=1969)):
        with pytest.raises(Invalid):
            to_ms(wrong)
