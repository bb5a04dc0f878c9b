"""Decides for how long the failed requests to one bucket are repeated.

Invariant: a request is given up once it has failed for the patience, or once all requests have. So several calls to a
           dead server wait once, and then get one try each until the server answers again.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from kvstore.system.retries import doubling

PATIENCE_SECONDS = 30.0  # outlasts the restart of a gateway
FIRST_PATIENCE_SECONDS = 10.0  # with a server that has never answered, whose address may be wrong
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.1, 2.0


@dataclass(slots=True)
class Failures:
    """Those of one request, in a row."""

    count: int = 0
    since: float = 0.0


class Outage:
    """Shared by the threads of a store. A race between them costs or saves at most one request's patience."""

    def __init__(self, now: Callable[[], float], rng: random.Random) -> None:
        self._now = now
        self._rng = rng
        self._patience_seconds = FIRST_PATIENCE_SECONDS
        self._since: float | None = None

    def end(self) -> None:
        """The server has given a final answer, which may be a refusal."""
        self._since, self._patience_seconds = None, PATIENCE_SECONDS

    def pause(self, failures: Failures) -> float | None:
        """Counts a failure that may pass. Returns the seconds until the next try, or None to give up."""
        now = self._now()
        if not failures.count:
            failures.since = now
        failures.count += 1
        if (since := self._since) is None:
            since = self._since = now
        left = min(since, failures.since) + self._patience_seconds - now
        pause = doubling(failures.count, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX) * self._rng.uniform(0.5, 1.0)
        return min(pause, left) if left > 0 else None
