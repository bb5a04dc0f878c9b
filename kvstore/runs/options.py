"""What the starter of a run can choose, besides its id and arguments."""

import math
from collections.abc import Mapping
from datetime import timedelta
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.base.errors import Invalid
from kvstore.runs.limits import DELAY_SECONDS_MAX, PRIORITY_MAX
from kvstore.runs.records import Run
from kvstore.runs.tags import checked_tags


class StartOptions(NamedTuple):
    priority: int = 0
    delay: float | timedelta | None = None
    tags: Mapping[str, str] | None = None

    def apply(self, run: Run) -> Run:
        """The new run with these options. Raises Invalid."""
        if type(self.priority) is not int or abs(self.priority) > PRIORITY_MAX:
            raise Invalid(
                f"the priority must be an integer from {-PRIORITY_MAX} to {PRIORITY_MAX}, not {self.priority!r:.60}"
            )
        if tags := checked_tags(self.tags):
            run = replace(run, tags=tags)
        if self.priority:
            run = replace(run, priority=self.priority)
        if self.delay is not None and (delay := _seconds(self.delay)) > 0:
            due = run.created_at + math.ceil(delay * 1000) + 1  # the time of creation was rounded down
            run = replace(run, due_at=due, timeout_from=due, waiting_for="delayed start")
        return run


def _seconds(delay: float | timedelta) -> float:
    value = delay.total_seconds() if isinstance(delay, timedelta) else delay
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= DELAY_SECONDS_MAX:
        raise Invalid(f"the delay must be a number of seconds or a timedelta, from 0 to ten years, not {delay!r:.60}")
    return value
