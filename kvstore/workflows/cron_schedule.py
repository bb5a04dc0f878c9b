"""The ticks of a cron expression, in Unix seconds."""

from __future__ import annotations

from datetime import UTC, datetime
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
        self._expression = expression
        try:
            CronSim(expression, datetime.fromtimestamp(0, UTC))
        except (CronSimError, ValueError) as error:
            raise ValueError(f"invalid cron expression {expression!r}: {error}") from None

    def after(self, time: int) -> int | None:
        """The first tick after `time`."""
        ticks = CronSim(self._expression, datetime.fromtimestamp(time, self._zone))
        # During a repeated hour, the next tick on the local clock may lie in the past.
        return next((int(tick.timestamp()) for tick in ticks if tick.timestamp() > time), None)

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
