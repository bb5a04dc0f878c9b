"""Cron ticks, including the days on which clocks change."""

import zoneinfo
from datetime import datetime
from random import Random
from zoneinfo import ZoneInfo

import pytest

from kvstore.runs.ticks import Schedule, portable_zones


@pytest.mark.parametrize(
    "times",
    [
        ("2026-03-28T01:30Z", "2026-03-29T01:00Z", "2026-03-30T00:30Z"),  # 02:30 does not exist
        ("2026-10-24T00:30Z", "2026-10-25T00:30Z", "2026-10-26T01:30Z"),  # 02:30 occurs twice
    ],
)
def test_a_daily_schedule_ticks_once_when_clocks_change(times):
    schedule = Schedule("30 2 * * *", "Europe/Paris")
    ticks = [int(datetime.fromisoformat(one).timestamp()) for one in times]
    for now in (*range(ticks[1] - 3600, ticks[1] + 7200, 900), ticks[1] - 1):
        assert schedule.after(now) == min(tick for tick in ticks if tick > now)
        assert schedule.latest(0, now) == max(tick for tick in ticks if tick <= now)
    assert schedule.latest(ticks[1], ticks[2] - 1) is None


@pytest.mark.parametrize(
    "text", ["", "61 * * * *", "0 0 31 2 *", "*/0 * * * *", "Europe", "../x", "² * * * *", "@reboot", 5]
)
def test_bad_expressions_and_zones_are_refused(text):
    with pytest.raises(ValueError, match="invalid cron expression"):
        Schedule(text)
    with pytest.raises(ValueError, match="unknown time zone"):
        Schedule("* * * * *", text)


def ticks_between(schedule, start, end):
    ticks = []
    while (start := schedule.after(start)) < end:
        ticks.append(start)
    return ticks


@pytest.mark.parametrize(
    "zone", ["America/New_York", "Europe/Dublin", "Australia/Lord_Howe", "America/Santiago", "Antarctica/Troll"]
)
def test_a_seconds_field_does_not_change_the_minutes_when_clocks_change(zone):
    rng, local = Random(zone), ZoneInfo(zone)
    days = range(1_704_067_200, 1_735_603_200, 86_400)  # 2024
    offsets = [datetime.fromtimestamp(day, local).utcoffset() for day in days]
    changes = [day for day, before, after in zip(days, offsets, offsets[1:], strict=False) if before != after]
    assert len(changes) == 2
    for day in changes:
        start, end = day - 86_401, day + 172_799
        for hour in ("23", "0", "1", "2", "1-3", "*/6"):
            five = f"{rng.choice(['0', '15', '30,45', '*/30'])} {hour} * * *"
            field, seconds = rng.choice([("0", [0]), ("59", [59]), ("*/25", [0, 25, 50])])
            minutes = ticks_between(Schedule(five, zone), start, end)
            six = Schedule(f"{field} {five}", zone)
            expected = [minute + second for minute in minutes for second in seconds]
            assert ticks_between(six, start, end) == expected, (field, five)
            now = rng.randrange(expected[0], end)
            assert six.latest(start, now) == max(tick for tick in expected if tick <= now), (field, five)


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("@daily", [1, 2, 3, 4, 5, 6, 7]),
        (" @MIDNIGHT", [1, 2, 3, 4, 5, 6, 7]),
        ("@weekly", [7]),
        ("@monthly", [1]),
        ("@yearly", [1]),
        ("0 0 * * SAT-SUN", [6, 7]),
        ("0 0 0 * * wed,fri-mon", [1, 3, 5, 6, 7]),
        ("0 0 * * 5-2/2", [2, 5, 7]),
        ("0 0 * * 7-1", [1, 7]),
        ("0 0 * * SUN-TUE", [1, 2, 7]),
    ],
)
def test_nicknames_and_weekdays_that_wrap(expression, days):
    monday = 1_704_067_200  # 2024-01-01
    ticks = ticks_between(Schedule(expression), monday - 1, monday + 7 * 86_400)
    assert ticks == [monday + (day - 1) * 86_400 for day in days]


def test_every_accepted_zone_is_found_without_the_systems_files():
    assert {"UTC", "Asia/Calcutta", "Europe/Kiev", "US/Eastern"} <= portable_zones()
    system = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([])
    try:
        assert all(ZoneInfo.no_cache(zone) for zone in portable_zones())  # other tests compare the cached ones
        assert all(Schedule("@hourly", zone).after(1_704_067_200) for zone in portable_zones())
    finally:
        zoneinfo.reset_tzpath(system)
