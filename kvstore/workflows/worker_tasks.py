"""Retries and timers for a worker's background tasks."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

from kvstore.client import Client, KVError

RETRY_SECONDS_MIN = 0.1
RETRY_SECONDS_MAX = 3.0
REPORT_SECONDS = 30.0

log = logging.getLogger("kvstore.workflows.worker")


def now_ms(kv: Client) -> int:
    return int(kv.time() * 1000)


def timer_seconds(remaining: float) -> float:
    """Divides a long wait, because the loop's clock drifts from the store's."""
    return max(0.001, min(remaining, max(60.0, remaining / 2)))


class Retrier:
    """Repeats background work that fails. An outage fails many tasks at once, so reports are rate limited."""

    def __init__(self, kv: Client, on_error: Callable[[], object]) -> None:
        self._kv = kv
        self._on_error = on_error
        self._reported: dict[str, float] = {}

    def report(self, action: str, error: Exception) -> None:
        self._on_error()
        now = asyncio.get_running_loop().time()
        if now - self._reported.get(action, -math.inf) >= REPORT_SECONDS:
            self._reported[action] = now
            log.warning("cannot %s: %s", action, error, exc_info=None if isinstance(error, KVError) else error)

    async def until_done(self, action: str, work: Callable[[], Awaitable[object]]) -> None:
        """Even a refusal is retried: an operator can restore a grant or raise a quota."""
        delay = RETRY_SECONDS_MIN
        while True:
            try:
                await work()
                return
            except Exception as error:
                self.report(action, error)
            await asyncio.sleep(delay * self._kv.random.randrange(50, 100) / 100)
            delay = min(2 * delay, RETRY_SECONDS_MAX)
