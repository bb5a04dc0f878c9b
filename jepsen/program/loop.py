"""A virtual loop that distinguishes the program's work from the background work of nodes and clients.

Invariant: a timer or task of a program's process counts as the program's unless it is known to be background work.
"""

import asyncio
import heapq
import itertools
import math
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any

from jepsen.sim import network
from jepsen.sim.loop import NumberedTask, Process, VirtualLoop, owner_of
from jepsen.sim.threads import Threads
from kvstore.client.dispatch import dispatcher
from kvstore.client.features import renewer, subscription
from kvstore.client.network import link, route_keeper, silence

CANCEL_ROUNDS = 10
BACKGROUND_MODULES = {module.__name__ for module in (dispatcher, link, renewer, route_keeper, silence, subscription)}


class ProgramProcess(Process):
    """A process that runs the user's code."""


def is_program_task(task: object) -> bool:
    if type(task) is not NumberedTask or type(task.owner) is not ProgramProcess:
        return False
    frame = getattr(task.get_coro(), "cr_frame", None)
    return frame is None or frame.f_globals.get("__name__") not in BACKGROUND_MODULES


class ProgramLoop(VirtualLoop):
    def __init__(self) -> None:
        super().__init__()
        self.active_at = self.time()  # when a task of the program last woke
        self.skips = 0
        self.skipped_seconds = 0.0
        self.iterations = 0
        self._activity = asyncio.Event()
        self._deadlines: list[tuple[float, int, asyncio.TimerHandle]] = []  # a heap of the program's timers
        self._order = itertools.count()
        self._threads = Threads(self)

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        if is_program_task(getattr(callback, "__self__", None)):
            self.active_at = self._now
            self._activity.set()
        return super().call_soon(callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = super().call_at(when, callback, *args, context=context)
        if type(owner_of(context)) is ProgramProcess and getattr(callback, "__module__", "") not in BACKGROUND_MODULES:
            task = asyncio.current_task(self)
            if task is None or is_program_task(task):
                heapq.heappush(self._deadlines, (when, next(self._order), timer))
        return timer

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Future[Any]:
        if type(owner_of()) is ProgramProcess:
            return self._threads.submit(partial(function, *arguments))
        return super().run_in_executor(executor, function, *arguments)

    def _run_once(self) -> None:
        self.iterations += 1
        super()._run_once()

    async def wait_active(self) -> None:
        """Wait until a task of the program wakes."""
        self._activity.clear()
        await self._activity.wait()

    def next_deadline(self) -> float:
        """The time of the program's next timer, or infinity."""
        deadlines = self._deadlines
        while deadlines and (deadlines[0][0] < self._now or deadlines[0][2].cancelled()):
            heapq.heappop(deadlines)
        return deadlines[0][0] if deadlines else math.inf

    def can_skip(self) -> bool:
        """Whether no callback is ready and no request or response is in transit: it would arrive days late."""
        modules = (getattr(timer._callback, "__module__", "") for _, _, timer in self._timers)
        return not self._ready and network.__name__ not in modules

    def skip(self, seconds: float) -> None:
        """Advance every clock. Overdue background timers then fire once, in order."""
        assert self._now + seconds < self.next_deadline()
        self._now += seconds
        self.skips += 1
        self.skipped_seconds += seconds

    def end(self) -> None:
        self._turns = 0
        self._threads.close()
        try:
            super().end()
        finally:
            self.close()

    def _cancel_tasks(self, seconds: float = 0.1) -> None:
        """Cleanup code starts new tasks. None may be left to the garbage collector, which would fail a later test."""
        try:
            for _ in range(CANCEL_ROUNDS):
                super()._cancel_tasks(seconds)
        finally:
            for task in sorted(asyncio.all_tasks(self), key=hash):
                with suppress(Exception):
                    if work := task.get_coro():
                        work.close()
