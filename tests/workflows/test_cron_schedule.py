"""Cron ticks, including the days on which clocks change."""

from datetime import datetime

import pytest

from kvstore.workflows.cron_schedule import Schedule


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


@pytest.mark.parametrize("text", ["", "61 * * * *", "0 0 31 2 *", "*/0 * * * *", "Europe", "../x", "² * * * *", 5])
def test_bad_expressions_and_zones_are_refused(text):
    with pytest.raises(ValueError, match="invalid cron expression"):
        Schedule(text)
    with pytest.raises(ValueError, match="unknown time zone"):
        Schedule("* * * * *", text)
