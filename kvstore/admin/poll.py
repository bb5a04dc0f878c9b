"""A repeated request whose caller waits only briefly, while the request itself may take longer.

Invariant: at most one request is in flight, so a slow node gets no more work for being slow.
Invariant: only a failed request counts as a failure; one that is still waiting does not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from kvstore.base.errors import KVError

KEPT_SECONDS = 3.0  # an outcome that nobody asked for within this time is out of date


class Poll:
    def __init__(self) -> None:
        self.answer: dict[str, Any] | None = None  # the latest outcome: this, or `error`, or neither
        self.error: KVError | None = None
        self._task: asyncio.Task[None] | None = None
        self._ended_at = 0.0

    async def refresh(self, fetch: Callable[[], Awaitable[dict[str, Any]]], *, seconds: float) -> bool:
        """Start `fetch`, which must end by itself, unless one is running. Returns whether it ended within `seconds`."""
        loop = asyncio.get_running_loop()
        if self._task is None or self._task.done():
            if loop.time() - self._ended_at > KEPT_SECONDS:
                self.answer = self.error = None
            self._task = loop.create_task(self._run(fetch), name="poll")
        task = self._task
        await asyncio.wait([task], timeout=seconds)
        if task.done() and not task.cancelled():
            task.result()  # raises our own bugs
        return task.done()

    async def _run(self, fetch: Callable[[], Awaitable[dict[str, Any]]]) -> None:
        try:
            self.answer, self.error = await fetch(), None
        except KVError as error:
            self.answer, self.error = None, error
        self._ended_at = asyncio.get_running_loop().time()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
