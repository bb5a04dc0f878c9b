"""The owner of background tasks.

Invariant: tasks are cancelled in the order of their creation, so that simulations are repeatable.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Tasks:
    """Holds tasks until they end, since a loop holds them only weakly.

    A task's exception is a bug. It goes to `on_failure`, or by default to the loop's exception handler.
    """

    def __init__(
        self, on_failure: Callable[[BaseException], None] | None = None, loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        self._on_failure = on_failure
        self._loop = loop
        self._running: dict[asyncio.Task[Any], bool] = {}  # whether the task is awaited

    def __len__(self) -> int:
        return len(self._running)

    def spawn[T](
        self, work: Coroutine[Any, Any, T], name: str | None = None, *, awaited: bool = False
    ) -> asyncio.Task[T]:
        """With `awaited`, an exception is left to the caller, who must take the task's result."""
        task = (self._loop or asyncio.get_running_loop()).create_task(work, name=name)
        self._running[task] = awaited
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        if self._running.pop(task) or task.cancelled() or (error := task.exception()) is None:
            return
        if self._on_failure is None:
            report_bug(f"task {task.get_name()} failed", error)
        else:
            self._on_failure(error)

    def cancel(self) -> None:
        for task in self._running:
            task.cancel()

    async def close(self) -> None:
        """Cancel all tasks and wait for them, including those that are spawned meanwhile."""
        while self._running:
            self.cancel()
            await asyncio.wait(self._running)


def report_bug(text: str, error: BaseException) -> None:
    """Pass the error to the loop's exception handler. That of a node decides whether to exit."""
    asyncio.get_running_loop().call_exception_handler({"message": text, "exception": error})
