"""Send on an aiohttp WebSocket without creating a task.

`send_bytes` suspends only when the socket is full, after it has written the message. Running it directly saves a task
and a loop iteration per message. If it does suspend, a task runs the rest, as for an eager task.

Invariant: after `hand_over` returns a future, the caller sends no other message until that future is done.
"""

import asyncio
import contextlib
from collections.abc import Coroutine, Generator
from typing import Any


def hand_over(sending: Coroutine[Any, Any, None]) -> asyncio.Future[Any] | None:
    """Run `send_bytes(...)` and raise what it raises. If the socket is full, return a future to pass to `room`."""
    try:
        yielded = sending.send(None)
    except StopIteration:
        return None
    task = asyncio.ensure_future(_Suspended(sending, yielded))
    task.add_done_callback(_retrieve_error)
    return task


async def room(full: asyncio.Future[Any]) -> None:
    """Wait until the socket accepts more. Raises ConnectionError if the connection ends first."""
    await asyncio.shield(full)


class _Suspended:
    """The rest of a coroutine that was started outside a task."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], yielded: object) -> None:
        self._coroutine = coroutine
        self._yielded = yielded

    def __await__(self) -> Generator[Any]:
        with contextlib.closing(self._coroutine):
            yield self._yielded  # the task waits for it as if it had run the first step itself
            yield from self._coroutine.__await__()


def _retrieve_error(task: asyncio.Future[None]) -> None:
    """There may be no next sender to see the error. The connection's reader reports the loss."""
    if not task.cancelled():
        task.exception()
