"""Supervises the tasks that async steps start, as `asyncio.gather` does.

asyncio stops the whole event loop when any task raises SystemExit, and the watchdog could not tell which run a task
belongs to. A task factory therefore wraps the tasks of steps. All others pass through unchanged.
"""

import asyncio
import inspect
from collections.abc import Coroutine
from typing import Any

from kvstore.recipes.tasks import is_ctrl_c
from kvstore.workflows.context import CURRENT
from kvstore.workflows.engine.heartbeats import AttemptProgress
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.supervision.interrupts import Interrupted
from kvstore.workflows.supervision.watchdog import Suspect, Watchdog


class StepTasks:
    """Stands in front of the loop's task factory until `close`."""

    def __init__(self, watchdog: Watchdog) -> None:
        self._watchdog = watchdog
        self._loop = asyncio.get_running_loop()
        self._previous: Any = self._loop.get_task_factory()
        self._closed = False
        self._loop.set_task_factory(self)

    def __call__(self, loop: asyncio.AbstractEventLoop, coro: Any, /, **options: Any) -> asyncio.Task[Any]:
        context, work = CURRENT.get(), coro
        if context is not None and isinstance(context.progress, AttemptProgress) and self._wraps(coro):
            work = self._supervised(coro, context.progress.journal, context.step)
        create = self._previous
        task: asyncio.Task[Any] = create(loop, work, **options) if create else asyncio.Task(work, loop=loop, **options)
        if work is not coro:
            task.add_done_callback(lambda _: coro.close())  # it may be cancelled before it starts
        return task

    def close(self) -> None:
        self._closed = True
        while isinstance(factory := self._loop.get_task_factory(), StepTasks) and factory._closed:
            self._loop.set_task_factory(factory._previous)

    def _wraps(self, coro: Any) -> bool:
        if self._closed or not inspect.iscoroutine(coro) or coro.cr_frame is None:
            return False
        module = str(coro.cr_frame.f_globals.get("__name__"))
        return module != __name__ and not module.startswith("kvstore.client")

    async def _supervised(self, coro: Coroutine[Any, Any, Any], journal: Journal, step: str) -> Any:
        try:
            with Suspect(self._watchdog, journal, step):
                return await coro
        except (SystemExit, KeyboardInterrupt, Interrupted) as error:
            if is_ctrl_c(error):
                raise
            raise RuntimeError(f"a task of step {step!r} raised {error!r}") from error
