"""Time limits that tell a slow link from a dead one.

Invariant: a transfer counts as moving only while it averages SLOW_BYTES_PER_SECOND_MIN after its first GRACE_SECONDS.
           A sender that trickles therefore holds a buffer for a time that the buffer's size bounds.
"""

import asyncio
from collections.abc import Callable

from kvstore.base.limits import KIB

SLOW_BYTES_PER_SECOND_MIN = 8 * KIB
GRACE_SECONDS = 30.0
PAUSE_SECONDS_MAX = 1.0  # between two signs of progress, for ProgressDeadline


def transfer_seconds_max(size: int, grace_seconds: float = GRACE_SECONDS) -> float:
    """The longest time that `size` bytes may take."""
    return grace_seconds + size / SLOW_BYTES_PER_SECOND_MIN


class ProgressDeadline:
    """Makes `timeout` expire at `when`, or afterwards as soon as the link pauses, but no later than `latest`.

    All times are loop times. `progress_at` gives that of the link's last progress. The owner calls `cancel`.
    """

    def __init__(
        self,
        timeout: asyncio.Timeout,
        progress_at: Callable[[], float],
        *,
        when: float,
        latest: float,
        on_postponed: Callable[[float], None] | None = None,
    ) -> None:
        self._timeout = timeout
        self._progress_at = progress_at
        self._latest = latest
        self._on_postponed = on_postponed
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_at(when, self._check, when)

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self, due: float) -> None:
        when = min(self._progress_at() + PAUSE_SECONDS_MAX, self._latest)
        if when <= due:
            self._timeout.reschedule(due)
            return
        self._timer = self._loop.call_at(when, self._check, when)
        if self._on_postponed is not None:
            self._on_postponed(when)
