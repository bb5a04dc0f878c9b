"""Makes `asyncio.timeout` behave alike on every supported Python. Debian 12 has 3.11.2, whose version differs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


@asynccontextmanager
async def caller_timeout(seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
    """`asyncio.timeout` for a wait in the application's own task, which may have handled a cancellation before.

    That is so during a shutdown, and after a failed `TaskGroup`. Python 3.11.2 then lets the timeout's CancelledError
    escape, which ends the task without an error.

    Invariant: a cancellation that arrives during the wait is never turned into a TimeoutError.
    """
    task, timeout = asyncio.current_task(), asyncio.timeout(seconds)
    assert task is not None
    earlier = task.cancelling()
    try:
        async with timeout:
            yield timeout
    except asyncio.CancelledError as error:
        if timeout.expired() and task.cancelling() <= earlier:
            raise TimeoutError from error
        raise


def cancellation_of(error: BaseException | None) -> asyncio.CancelledError | None:
    """The error if it is a cancellation, or the one that carried out a timeout. Python 3.11.2 sets no `__cause__`."""
    if isinstance(error, TimeoutError):
        error = error.__context__ if error.__cause__ is None else error.__cause__
    return error if isinstance(error, asyncio.CancelledError) else None
