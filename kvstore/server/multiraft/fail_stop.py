"""Stops the node if a call into MultiRaftCore raises.

An interrupted call may leave any group inconsistent. The event loop would only log the exception and keep running,
possibly without scheduling another tick.

Invariant: `after` runs its callback exactly once: when the current guarded call ends, or soon if there is none. Client
           streams use it to send the replies of one call as one message.
"""

import asyncio
from collections.abc import Callable
from types import TracebackType


class FailStopGuard:
    """A context manager around each entry point of MultiRaft. Not reentrant."""

    __slots__ = ("_after", "_loop", "_on_broken", "inside")

    def __init__(self, loop: asyncio.AbstractEventLoop, on_broken: Callable[[BaseException], None]) -> None:
        self._loop = loop
        self._on_broken = on_broken
        self.inside = False
        self._after: list[Callable[[], None]] = []

    def after(self, callback: Callable[[], None]) -> None:
        if self.inside:
            self._after.append(callback)
        else:
            self._loop.call_soon(callback)

    def __enter__(self) -> None:
        assert not self.inside
        self.inside = True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.inside = False
        after, self._after = self._after, []
        if error is not None:
            self._on_broken(error)
            for callback in after:
                self._loop.call_soon(callback)
            return
        for callback in after:
            callback()
