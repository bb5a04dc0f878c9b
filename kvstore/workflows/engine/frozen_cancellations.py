"""How a `TaskGroup` passed on a cancellation in releases before 0.6.0, on Python 3.11 and 3.12.

A group that raises its children's errors drops a cancellation that came from outside. Today's asyncio repeats it at
once. Those workers repeated it only after the code had handled the errors, so their journals hold the handlers' calls.
Frozen: any change would break those journals.

Invariant: a cancellation is repeated only if a group has dropped it. Code that catches one itself may go on.
"""

import asyncio
import inspect
import sys
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from kvstore.workflows.engine.asyncio_internals import has_ended, task_in

_GROUP_EXIT = asyncio.TaskGroup.__aexit__.__code__


class _GroupStart(NamedTuple):
    """The state of a group's parent when it started the first child."""

    cancellations: int
    handling: int  # the id of its current exception, or of None


_starts = WeakKeyDictionary[asyncio.TaskGroup, _GroupStart]()
_failed_in_body = WeakSet[asyncio.TaskGroup]()  # whose cancellation of the parent is still counted


class DeferringTask(asyncio.Task[Any]):
    _notices_withdrawals = True
    _dropped: _GroupStart | None = None  # of a group that replaces a cancellation with its errors

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        super().add_done_callback(callback, **options)
        group = getattr(callback, "__self__", None)
        if isinstance(group, asyncio.TaskGroup) and isinstance(parent := asyncio.current_task(), DeferringTask):
            seen = due.cancellations if (due := parent._due()) else parent.cancelling()
            _starts.setdefault(group, _GroupStart(seen, id(sys.exception())))

    def cancel(self, msg: Any = None) -> bool:
        cancelled = super().cancel(msg)
        if cancelled and (group := _calling_group()) is not None and task_in(group) is self:
            if not has_ended(group):
                _failed_in_body.add(group)
            elif self._group_exit().get("self") is group:
                super().uncancel()
        return cancelled

    def cancelling(self) -> int:
        """A group asks just before it raises errors, and repeats the cancellation unless it is told of none."""
        return 0 if _calling_group() else super().cancelling()

    def uncancel(self) -> int:
        if (group := _calling_group()) is not None:
            self._begin_exit(group)
            return super().cancelling()
        left = super().uncancel()
        if self._dropped and left <= self._dropped.cancellations:
            self._dropped = None
        return left

    def before_step(self) -> None:
        """Notice a group that is about to raise errors. Only its repr shows those of its children."""
        names = self._group_exit() if self.cancelling() else None
        if names and (isinstance(names["exc"], Exception) or "errors=" in repr(names["self"])):
            self._note_failure(names["self"])

    def before_new_work(self) -> None:
        """Call this before the task creates a future, as every call does, or starts a task."""
        if (group := _calling_group(depth=3)) is not None and has_ended(group):
            self._begin_exit(group)
        if self._due():
            self.get_loop().call_soon(self._cancel_again)

    def _begin_exit(self, group: asyncio.TaskGroup) -> None:
        """A group withdrew its cancellation before it waited for its children, and now does so afterwards."""
        if group in _failed_in_body:
            _failed_in_body.remove(group)
            self.uncancel()
            if self._notices_withdrawals:
                self._note_failure(group)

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


class LateDeferringTask(DeferringTask):
    """Later patch releases of 3.12 moved a group's exit into another method, which the workers did not recognize."""

    _notices_withdrawals = False


def _calling_group(depth: int = 2) -> asyncio.TaskGroup | None:
    """The group, if one of its methods has called this function's caller."""
    caller = sys._getframe(depth).f_locals.get("self")
    return caller if isinstance(caller, asyncio.TaskGroup) else None
