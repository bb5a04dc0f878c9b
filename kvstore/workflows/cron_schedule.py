"""The ticks of a cron expression, in Unix seconds.

Invariant: the last five fields alone choose the minutes, so a seconds field makes no difference when clocks change.
           A fixed time that is skipped ticks just after the gap, and one that is repeated ticks once.
"""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import takewhile
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError


class Schedule:
    """Five fields, or six with seconds first, in an IANA time zone. Raises ValueError."""

    def __init__(self, expression: str, timezone: str = "UTC") -> None:
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (KeyError, ValueError, TypeError, OSError):
            raise ValueError(f"unknown time zone {timezone!r}: use a name such as 'Europe/Paris'") from None
        if not isinstance(expression, str) or not expression.isascii():
            raise ValueError(f"invalid cron expression {expression!r}: expected text such as '0 9 * * MON'")
        try:
            CronSim(expression, datetime.fromtimestamp(0, UTC))
        except (CronSimError, ValueError) as error:
            raise ValueError(f"invalid cron expression {expression!r}: {error}") from None
        fields = expression.split()
        self._minutes = " ".join(fields[-5:])
        first_minute = CronSim(f"{fields[0] if len(fields) == 6 else 0} * * * * *", datetime.fromtimestamp(59, UTC))
        self._seconds = [tick.second for tick in takewhile(lambda tick: tick.minute == 1, first_minute)]

    def after(self, time: int) -> int | None:
        """The first tick after `time`."""
        minutes = CronSim(self._minutes, datetime.fromtimestamp(time - self._seconds[-1], self._zone))
        ticks = (int(minute.timestamp()) + second for minute in minutes for second in self._seconds)
        # During a repeated hour, the next tick on the local clock may lie in the past.
        return next((tick for tick in ticks if tick > time), None)

    def latest(self, since: int, now: int) -> int | None:
        """The last tick in (since, now]. Bisects with `after`, so that the two agree when clocks change."""
        found, high = None, now
        while since < high:
            middle = (since + high) // 2
            tick = self.after(middle)
            if tick is not None and tick <= now:
                found = since = tick
            else:
                high = middle
        return found
