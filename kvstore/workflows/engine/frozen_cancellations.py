"""How releases before 0.6.0 cancelled tasks. Frozen: it serves only their journals, which any change would break.

It corrects how `TaskGroup` and `asyncio.timeout` treat the cancellations of workflow code before Python 3.13.
Both decide by a task's count of cancellations whether a CancelledError is their own. Three faults of earlier versions
would roll back a run that nobody has cancelled, or complete one that was:

- A group whose child fails while it is exiting never withdraws its cancellation of the parent.
- A group that raises its children's errors drops a cancellation that came from outside.
- Before 3.11.3, a timeout takes a cancellation from before its block for a new one.

Invariant: a cancellation is repeated only if a group has dropped it. Code that catches one itself may go on.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

CORRECTS_GROUPS = sys.version_info < (3, 13)
CORRECTS_TIMEOUTS = sys.version_info < (3, 11, 3)
_GROUP_EXIT = asyncio.TaskGroup.__aexit__.__code__


class _GroupStart(NamedTuple):
    """The state of a group's parent when it started the first child."""

    cancellations: int
    handling: int  # the id of its current exception, or of None


_starts = WeakKeyDictionary[asyncio.TaskGroup, _GroupStart]()


class CountingTask(asyncio.Task[Any]):
    expired_at: frozenset[int] = frozenset()  # the counts that timeouts have caused, with no cancellation beside them
    _dropped: _GroupStart | None = None  # of a group that replaces a cancellation with its errors

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        super().add_done_callback(callback, **options)
        group = getattr(callback, "__self__", None) if CORRECTS_GROUPS else None
        if isinstance(group, asyncio.TaskGroup) and isinstance(parent := asyncio.current_task(), CountingTask):
            seen = due.cancellations if (due := parent._due()) else parent.cancelling()
            _starts.setdefault(group, _GroupStart(seen, id(sys.exception())))

    def cancel(self, msg: Any = None) -> bool:
        cancelled = super().cancel(msg)
        group = self._group_exit().get("self") if cancelled and CORRECTS_GROUPS else None
        if group is not None and _caller().f_locals.get("self") is group:
            super().uncancel()
        return cancelled

    def uncancel(self) -> int:
        count, left = self.cancelling(), super().uncancel()
        if self._dropped and left <= self._dropped.cancellations:
            self._dropped = None
        if CORRECTS_GROUPS and (caller := _caller()).f_code is _GROUP_EXIT:
            self._note_failure(caller.f_locals["self"])  # only then has it cancelled its parent
        if count not in self.expired_at:
            return left
        self.expired_at -= {count}
        return 0

    def before_step(self) -> None:
        """Notice a group that is about to raise errors. Only its repr shows those of its children."""
        names = self._group_exit() if self.cancelling() else None
        if names and (isinstance(names["exc"], Exception) or "errors=" in repr(names["self"])):
            self._note_failure(names["self"])

    def before_new_work(self) -> None:
        if self._due():
            self.get_loop().call_soon(self._cancel_again)

    def _note_failure(self, group: asyncio.TaskGroup) -> None:
        if (start := _starts.get(group)) and self.cancelling() > start.cancellations:
            self._dropped = start

    def _due(self) -> _GroupStart | None:
        """A dropped cancellation waits until the code has handled the errors, so that their cleanup still runs."""
        return self._dropped if self._dropped and id(sys.exception()) in (self._dropped.handling, id(None)) else None

    def _cancel_again(self) -> None:
        group = self._group_exit().get("self")
        if self._dropped is None or (group is not None and _starts.get(group) is self._dropped):
            return  # it was withdrawn, or that group would only drop it again
        self._dropped = None
        if super().cancel():
            super().uncancel()  # it is already counted

    def _group_exit(self) -> dict[str, Any]:
        """The variables of the `TaskGroup.__aexit__` in which this task waits, if any."""
        awaited: object = self.get_coro()
        while inspect.iscoroutine(awaited):
            if awaited.cr_code is _GROUP_EXIT:
                return inspect.getcoroutinelocals(awaited)
            awaited = awaited.cr_await
        return {}


def before_callback(callback: object) -> None:
    if CORRECTS_GROUPS and isinstance(task := getattr(callback, "__self__", None), CountingTask):
        task.before_step()


def before_new_work(loop: asyncio.AbstractEventLoop) -> None:
    """Call this before the current task creates a future, as every call does, or starts a task."""
    if CORRECTS_GROUPS and isinstance(task := asyncio.current_task(loop), CountingTask):
        task.before_new_work()


def timer_callback(callback: Callable[..., object]) -> Callable[..., object]:
    """What to call when a timer fires that the current task is setting."""
    if not CORRECTS_TIMEOUTS or not isinstance(getattr(callback, "__self__", None), asyncio.Timeout):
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


def _caller() -> FrameType:
    """The frame that called this function's caller."""
    frame = inspect.currentframe()
    for _ in range(2):
        frame = frame and frame.f_back
    assert frame is not None
    return frame
