"""The ticks of a cron expression, in Unix seconds, and the run that a tick starts.

Invariant: the last five fields alone choose the minutes, so a seconds field makes no difference when clocks change.
           A fixed time that is skipped ticks just after the gap, and one that is repeated ticks once.
Invariant: a run's tick is part of its id.
"""

import functools
import hashlib
import re
from contextlib import suppress
from datetime import UTC, datetime
from importlib import resources
from itertools import takewhile
from zoneinfo import ZoneInfo

import tzdata
from cronsim import CronSim, CronSimError

from kvstore.runs.records import Run
from kvstore.runs.transitions import new_run

_TICK_ID = re.compile(r".+@(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ)", re.DOTALL | re.ASCII)
_NICKNAMES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_WEEKDAYS = {name: day for day, name in enumerate(("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))}
_WEEKDAYS |= {str(day): day for day in range(8)}
_RANGE = re.compile(r"(\w+)-(\w+)(?:/([1-9]))?", re.ASCII)


def classic(expression: str) -> str:
    """Without a nickname, or a range of weekdays that wraps. The parser and workers of release 0.6 accept neither."""
    fields = expression.split()
    if len(fields) < 5:
        return _NICKNAMES.get(expression.strip().lower(), expression)
    weekdays = ",".join(map(_unwrapped, fields[-1].split(",")))
    return expression if weekdays == fields[-1] else " ".join([*fields[:-1], weekdays])


def _unwrapped(term: str) -> str:
    if (match := _RANGE.fullmatch(term.upper())) and {match[1], match[2]} <= _WEEKDAYS.keys():
        first, last = _WEEKDAYS[match[1]], _WEEKDAYS[match[2]]
        if last < first:
            return ",".join(str(day % 7) for day in range(first, last + 8, int(match[3] or 1)))
    return term


@functools.cache
def portable_zones() -> frozenset[str]:
    """The zones that every worker has. A system may add names such as `localtime`, or ignore their case."""
    return frozenset(resources.files(tzdata).joinpath("zones").read_text(encoding="ascii").split())


class Schedule:
    """Five fields, six with seconds first, or a nickname such as `@daily`, in an IANA time zone. Raises ValueError."""

    def __init__(self, expression: str, timezone: str = "UTC") -> None:
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except KeyError, ValueError, TypeError, OSError:
            raise ValueError(f"unknown time zone {timezone!r}: use a name such as 'Europe/Paris'") from None
        if not isinstance(expression, str) or not expression.isascii():
            raise ValueError(f"invalid cron expression {expression!r}: expected text such as '0 9 * * MON'")
        self.expression = classic(expression)
        try:
            CronSim(self.expression, datetime.fromtimestamp(0, UTC))
        except (CronSimError, ValueError) as error:
            raise ValueError(f"invalid cron expression {expression!r}: {error}") from None
        fields = self.expression.split()
        self._minutes = " ".join(fields[-5:])
        first_minute = CronSim(f"{fields[0] if len(fields) == 6 else 0} * * * * *", datetime.fromtimestamp(59, UTC))
        self._seconds = [tick.second for tick in takewhile(lambda tick: tick.minute == 1, first_minute)]

    def after(self, time: int) -> int | None:
        """The first tick after `time`."""
        minutes = CronSim(self._minutes, datetime.fromtimestamp(time - self._seconds[-1], self._zone))
        ticks = (int(minute.timestamp()) + second for minute in minutes for second in self._seconds)
        # During a repeated hour, the next tick on the local clock may lie in the past.
        return next((tick for tick in ticks if tick > time), None)

    def has(self, time: int) -> bool:
        return self.after(time - 1) == time

    def latest(self, since: int, now: int) -> int | None:
        """The last tick in (since, now]. Bisects with `after`, so that the two agree when clocks change."""
        found, high = self.after(since), now
        if found is None or found > now:
            return None
        since = found
        while since < high:
            middle = (since + high) // 2
            tick = self.after(middle)
            if tick is not None and tick <= now:
                found = since = tick
            else:
                high = middle
        return found


def tick_id(name: str, tick: int) -> str:
    return f"{name}@{datetime.fromtimestamp(tick, UTC):%Y-%m-%dT%H:%M:%SZ}"


def tick_of(run_id: str) -> datetime | None:
    """The time in an id that has the form of `tick_id`."""
    if match := _TICK_ID.fullmatch(run_id):
        with suppress(ValueError):
            return datetime.fromisoformat(match[1])
    return None


def tick_run(run_id: str, workflow: str, version: int, seed: str, tick: int, *, now: int) -> Run:
    """Invariant: the nonce follows from the tick and the schedule's seed. A tick that starts again after a restore
    therefore has its former idempotency keys, and shares none with the same schedule in an unrelated keyspace."""
    nonce = hashlib.sha256(f"{seed}/{tick}".encode()).hexdigest()[:16]
    return new_run(run_id, workflow, nonce=nonce, now=now, version=version)
