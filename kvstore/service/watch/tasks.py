"""The background tasks of watches, and how they retry."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from kvstore.base.errors import KVError, Retry, Unavailable
from kvstore.base.limits import STREAM_REPLY_BYTES_MAX
from kvstore.router.forward import while_moving
from kvstore.wire.progress import transfer_seconds_max

RETRY_SECONDS = 0.05
SILENCE_SECONDS = 4.0  # a watch ends when one of its shards has not answered for this long

_T = TypeVar("_T")


class Tasks:
    def __init__(self, on_crash: Callable[[BaseException], None]) -> None:
        self._on_crash = on_crash
        self._running: dict[asyncio.Task[None], None] = {}  # ordered, so that simulations are repeatable

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._running[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        del self._running[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_crash(error)

    async def close(self) -> None:
        while self._running:
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running)


async def retrying(attempt: Callable[[], Awaitable[_T]], seconds: float | None = None) -> _T:
    """Repeat the attempt after temporary errors. Raises a permanent error, or Unavailable after `seconds`.

    By default, the limit is SILENCE_SECONDS, but a reply that is still arriving from another node is waited for.
    """
    reason = "it did not answer"
    moving_seconds_max = transfer_seconds_max(STREAM_REPLY_BYTES_MAX) if seconds is None else 0.0

    def postpone(until: float) -> None:
        if not timeout.expired():
            timeout.reschedule(max(timeout.when() or until, until + RETRY_SECONDS))

    try:
        async with asyncio.timeout(SILENCE_SECONDS if seconds is None else seconds) as timeout:
            while True:
                try:
                    with while_moving(moving_seconds_max, postpone):
                        return await attempt()
                except KVError as error:
                    if error.info.retry == Retry.NEVER:
                        raise
                    reason = error.message
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        raise Unavailable(f"this node cannot read a watched shard: {reason}") from None
