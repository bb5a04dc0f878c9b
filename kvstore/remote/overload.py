"""Lets a restore or a rewind wait for a keyspace that is overloaded or at its rate limit."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from kvstore.base.errors import Overloaded

PATIENCE_SECONDS = 60.0  # how long to wait while the store refuses every request as overloaded

T = TypeVar("T")


async def patiently(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call that was refused without effect. The client gives up once the delay exceeds its timeout."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            return await call()
        except Overloaded as error:
            if not error.definite or time.monotonic() > deadline:
                raise
            await asyncio.sleep(max(error.retry_after_ms, 10) / 1_000)
