"""Around every way into the core of a host: nothing in it may break off half way, and what it answers leaves behind it.

What breaks off half way has broken an invariant of all groups: the node ends, at once and told, where an event loop
would only log the error and go on without its next tick.

Invariant: `after` runs its callback once: when the host is done with what it does now, or soon, if it does nothing now.
Called by: host_driver. Whoever gathers answers (the client streams) asks for `after`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import TracebackType


class FailStopGuard:
    """A context, entered anew for each way in; they do not nest."""

    __slots__ = ("_after", "_inside", "_loop", "_on_broken")

    def __init__(self, loop: asyncio.AbstractEventLoop, on_broken: Callable[[BaseException], None]) -> None:
        self._loop = loop
        self._on_broken = on_broken
        self._inside = False
        self._after: list[Callable[[], None]] = []

    def after(self, callback: Callable[[], None]) -> None:
        if self._inside:
            self._after.append(callback)
        else:
            self._loop.call_soon(callback)

    def __enter__(self) -> None:
        assert not self._inside
        self._inside = True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._inside = False
        after, self._after = self._after, []
        if error is not None:
            self._on_broken(error)
            for callback in after:
                self._loop.call_soon(callback)
            return
        for callback in after:
            callback()
