"""An event loop with virtual time, whose callbacks belong to simulated processes.

Invariant: time advances only when nothing is runnable, and jumps to the next timer. Simultaneous timers run in creation
    order.
Invariant: a deadlock raises NothingToWaitFor instead of hanging.
Invariant: callbacks, timers and tasks belong to the process that created them. They do not run while it is paused or
    dead, and run in their original order when it resumes.
Invariant: tasks hash by sequence number, so sets of tasks iterate deterministically.
"""

import asyncio
import contextvars
import functools
import heapq
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

EPOCH_SECONDS = 1_700_000_000  # Unix time at loop time 0
TURNS_AN_INSTANT_MAX = 1_000_000
END_SECONDS_MAX = 60.0
KEPT_MIN = 1_000
_OWNER: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)


class NothingToWaitFor(Exception):
    """Every task is blocked and no timer is pending."""


class Process:
    """Owns the callbacks started through `run`, and all that they schedule."""

    def __init__(self, loop: VirtualLoop, name: str) -> None:
        self.name = name
        self.paused = False
        self.dead = False
        self.held: deque[asyncio.Handle] = deque()  # callbacks deferred while suspended
        self.context = contextvars.copy_context()
        self.context.run(_OWNER.set, self)
        self._loop = loop

    def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call the function now in this process's context, from any caller."""
        return self.context.copy().run(function, *arguments)

    def spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        return self._loop.create_task(work, name=name, context=self.context.copy())

    def pause(self) -> None:
        if not self.dead:
            self.paused = True
            self._loop.suspended[self] = None

    def resume(self) -> None:
        if self.paused and not self.dead:
            self.paused = False
            del self._loop.suspended[self]
            self._loop.undo(self.held)

    def kill(self) -> None:
        """Stop running callbacks, but keep them until the loop closes: freeing them would run `finally` clauses at an
        unpredictable time."""
        self.dead = True
        self._loop.suspended[self] = None


def owner_of(context: contextvars.Context | None = None) -> Process | None:
    """The process of this context, or of the current one."""
    return _OWNER.get() if context is None else context.get(_OWNER)


class NumberedTask(asyncio.Task[Any]):
    """See the module."""

    def __init__(
        self, coroutine: Coroutine[Any, Any, Any], number: int, owner: Process | None, **arguments: Any
    ) -> None:
        self._number = number  # must be set before the task is added to any set
        self.owner = owner
        super().__init__(coroutine, **arguments)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class _Handle(asyncio.Handle):
    """A handle without debug support, since a run creates tens of thousands per second."""

    __slots__ = ()

    def __init__(
        self,
        callback: Callable[..., Any],
        args: Sequence[Any],
        loop: asyncio.AbstractEventLoop,
        context: contextvars.Context | None,
    ) -> None:
        self._context = contextvars.copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = self._source_traceback = None


class _TimerHandle(asyncio.TimerHandle):
    __slots__ = ()

    def __init__(
        self,
        when: float,
        callback: Callable[..., Any],
        args: Sequence[Any],
        loop: asyncio.AbstractEventLoop,
        context: contextvars.Context | None,
    ) -> None:
        self._context = contextvars.copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = self._scheduled = False
        self._repr = self._source_traceback = None
        self._when = when

    def cancel(self) -> None:
        """Mark the handle to be skipped when due."""
        self._cancelled = True
        self._callback = self._args = None  # type: ignore[assignment]


class VirtualLoop(asyncio.BaseEventLoop):
    """A loop without sockets, threads or debug mode. Executor jobs run inline."""

    simulated = True  # workers then start no watchdog, and measure no real time
    get_debug = staticmethod(bool)  # returns False; called by every future and task

    _ready: deque[Any]  # the base class's queue of handles
    _closed: bool
    _stopping: bool

    def __init__(self) -> None:
        super().__init__()
        self.complaints: list[dict[str, Any]] = []
        self.excused: list[BaseException] = []  # handled, though they may still reach the loop
        self.suspended: dict[Process, None] = {}  # paused or dead processes
        self._now = 1_000.0
        self._timers: list[tuple[float, int, Any]] = []  # timer handles
        self._timer_count = 0
        self._tasks = 0
        self._turns = 0  # iterations at the current virtual time
        self._kept: list[asyncio.Task[Any]] = []  # asyncio holds only weak references to tasks
        self._kept_max = KEPT_MIN
        self.set_exception_handler(lambda _, context: self._complain(context))
        self.set_task_factory(self._make_task)

    def time(self) -> float:
        return self._now

    def _complain(self, context: dict[str, Any]) -> None:
        if context.get("exception") not in self.excused:
            self.complaints.append(context)

    def tasks_of(self, process: Process) -> list[asyncio.Task[Any]]:
        """The process's unfinished tasks, in creation order."""
        return [
            task for task in self._kept if isinstance(task, NumberedTask) and task.owner is process and not task.done()
        ]

    def _make_task(self, _: asyncio.AbstractEventLoop, work: Any, **arguments: Any) -> asyncio.Task[Any]:
        self._tasks += 1
        owner = owner_of(arguments.get("context"))
        task = NumberedTask(work, self._tasks, owner, loop=self, **arguments)
        if owner is not None:
            self._kept.append(task)
            if len(self._kept) > self._kept_max:
                self._kept = [one for one in self._kept if not one.done()]
                self._kept_max = max(KEPT_MIN, 2 * len(self._kept))
        return task

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        timer = _TimerHandle(when, callback, args, self, context)
        self._timer_count += 1
        heapq.heappush(self._timers, (when, self._timer_count, timer))
        return timer

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = _Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Future[Any]:
        future = self.create_future()
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future

    def undo(self, handles: deque[asyncio.Handle]) -> None:
        self._ready.extend(handles)
        handles.clear()

    def _write_to_self(self) -> None:
        """No-op: there is no selector to wake."""

    def _run_once(self) -> None:
        """Run one iteration: the due timers and ready callbacks."""
        ready, timers, suspended = self._ready, self._timers, self.suspended
        if ready:
            self._turns += 1
            assert self._turns < TURNS_AN_INSTANT_MAX, "livelock: callbacks keep running without time advancing"
        else:
            while timers and timers[0][2]._cancelled:
                heapq.heappop(timers)
            if timers:
                self._now, self._turns = max(self._now, timers[0][0]), 0
            elif not self._stopping:
                raise NothingToWaitFor
        while timers and timers[0][0] <= self._now:
            timer = heapq.heappop(timers)[2]
            if not timer._cancelled:
                ready.append(timer)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            if suspended:
                owner = handle._context.get(_OWNER)
                if owner in suspended:
                    owner.held.append(handle)
                    continue
            try:
                handle._context.run(handle._callback, *handle._args)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:
                self._complain({"message": f"Exception in callback {handle!r}", "exception": error})

    def end(self) -> None:
        """Cancel and finish every task, including those of dead processes, ignoring their errors."""
        for process in list(self.suspended):
            process.paused = process.dead = False
            self.undo(process.held)
        self.suspended.clear()
        self._cancel_tasks()
        self._kept.clear()
        self._timers.clear()
        self.close()

    def _cancel_tasks(self, seconds: float = END_SECONDS_MAX) -> None:
        left = [task for task in asyncio.all_tasks(self) if not task.done()]
        for task in sorted(left, key=hash):
            task.cancel()
        if left:
            self.run_until_complete(asyncio.wait(left, timeout=seconds))


def simulated(body: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test on a virtual loop, and check that it leaks no task and leaves no unhandled exception."""

    @functools.wraps(body)
    def test(*args: Any, **arguments: Any) -> None:
        simulate(body(*args, **arguments))

    return test


def simulate(body: Coroutine[Any, Any, None]) -> None:
    loop = VirtualLoop()
    try:
        loop.run_until_complete(body)
        left = [task for task in asyncio.all_tasks(loop) if not task.done()]
        assert not left, f"tasks left behind: {left}"
        loop.run_until_complete(asyncio.sleep(0))  # run the remaining callbacks
        assert not loop.complaints, loop.complaints
    finally:
        loop.end()
