"""Repeats the background requests of a consumer loop or a workflow worker."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

from kvstore.client import Client, KVError
from kvstore.system.retries import doubling, retry

RETRY_SECONDS_MIN = 0.1
RETRY_SECONDS_MAX = 3.0
REPORT_SECONDS = 30.0


def retry_seconds(kv: Client, failures: int) -> float:
    return doubling(failures, RETRY_SECONDS_MIN, RETRY_SECONDS_MAX) * kv.random.randrange(50, 100) / 100


class Retrier:
    """An outage fails many tasks at once, so reports are rate limited. Errors in `final` are raised instead."""

    def __init__(
        self, kv: Client, log: logging.Logger, on_error: Callable[[], object], final: tuple[type[Exception], ...] = ()
    ) -> None:
        self._kv = kv
        self._log = log
        self._on_error = on_error
        self._final = final
        self._reported: dict[str, float] = {}

    def report(self, action: str, error: Exception) -> None:
        self._on_error()
        now = asyncio.get_running_loop().time()
        if now - self._reported.get(action, -math.inf) >= REPORT_SECONDS:
            self._reported[action] = now
            self._log.warning("cannot %s: %s", action, error, exc_info=None if isinstance(error, KVError) else error)

    async def until_done[T](self, action: str, work: Callable[[], Awaitable[T]]) -> T:
        """Even a refusal is retried: an operator can restore a grant or raise a quota."""

        def pause(error: Exception, failures: int) -> float:
            self.report(action, error)
            return retry_seconds(self._kv, failures)

        return await retry(work, Exception, when=lambda error: not isinstance(error, self._final), pause=pause)
