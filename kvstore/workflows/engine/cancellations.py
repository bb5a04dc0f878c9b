"""Makes `TaskGroup` and `asyncio.timeout` count the cancellations of workflow code as they do on Python 3.13.

Both decide by a task's count whether a CancelledError is their own. Earlier versions get that wrong in two ways, which
would roll back a run that nobody has cancelled, and give workers with different interpreters different journals.

- Before 3.13, a `TaskGroup` whose child fails while it is exiting never withdraws its cancellation of the parent.
- Before 3.11.3, `asyncio.timeout` takes a cancellation from before its block for a new one.

Invariant: a cancellation that arrives from elsewhere during a block still ends the task.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable
from typing import Any

GROUPS_KEEP_THEIR_COUNT = sys.version_info < (3, 13)
TIMEOUTS_NEED_ZERO = sys.version_info < (3, 11, 3)
_GROUP_EXIT = asyncio.TaskGroup.__aexit__.__code__


class CountingTask(asyncio.Task[Any]):
    expired_at: frozenset[int] = frozenset()  # the counts that timeouts have caused, with no cancellation beside them

    def cancel(self, msg: Any = None) -> bool:
        cancelled = super().cancel(msg)
        if cancelled and GROUPS_KEEP_THEIR_COUNT and (group := self._exiting_group()) is not None:
            caller = inspect.currentframe()
            caller = caller and caller.f_back
            if caller is not None and caller.f_locals.get("self") is group:
                super().uncancel()
        return cancelled

    def uncancel(self) -> int:
        count, left = self.cancelling(), super().uncancel()
        if count not in self.expired_at:
            return left
        self.expired_at -= {count}
        return 0

    def _exiting_group(self) -> object:
        """The group whose tasks this one is waiting for, or None."""
        awaited: object = self.get_coro()
        while inspect.iscoroutine(awaited):
            if awaited.cr_code is _GROUP_EXIT:
                return inspect.getcoroutinelocals(awaited).get("self")
            awaited = awaited.cr_await
        return None


def timer_callback(callback: Callable[..., object]) -> Callable[..., object]:
    """What to call when a timer fires that the current task is setting."""
    if not TIMEOUTS_NEED_ZERO or not isinstance(getattr(callback, "__self__", None), asyncio.Timeout):
        return callback
    task = asyncio.current_task()
    if not isinstance(task, CountingTask) or not (earlier := task.cancelling()):
        return callback

    def expire() -> None:
        before = task.cancelling()
        callback()
        if before <= earlier and task.cancelling() > before:
            task.expired_at |= {before + 1}

    return expire
