"""The private event loop on which one run's workflow code executes.

It has no I/O and no clock, and runs only inside `entered`. The order of its callbacks therefore depends only on the
order in which journal entries are delivered, and an empty queue means that every branch is waiting.
"""

import asyncio
import inspect
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import Context, copy_context
from typing import Any, NoReturn, cast

from kvstore.runs.records import Diagnosis, Entry
from kvstore.workflows.engine import cancellation
from kvstore.workflows.engine.cancellation import CancellableTask, Observed, Shield
from kvstore.workflows.engine.cleanup import Sites, call_sites
from kvstore.workflows.engine.frozen_cancellations import DeferringTask, LateDeferringTask
from kvstore.workflows.errors import WorkflowError

CALLBACKS_MAX = 1_000_000  # between two journal entries
UNWIND_AWAITS_MAX = 100


class CannotContinue(WorkflowError):
    """The run cannot continue until its code is fixed. Workflow code never sees this exception."""


class Exhausted(CannotContinue):
    """The code has reached a limit. Its compensations can still run."""


class Unloaded(BaseException):
    """Unwinds the coroutines of a run that leaves this worker's memory."""


class _Task(asyncio.Task[Any]):
    """Hashes by creation order, so that the sets that `asyncio.wait` returns iterate in the same order on replay."""

    sites: Sites = ()  # that created it
    created_in: tuple[Shield, ...] = ()

    def __init__(self, work: Any, number: int, **options: Any) -> None:
        self.number = number
        super().__init__(work, **options)

    def __hash__(self) -> int:
        return self.number


class SignalTask(_Task):
    """A task of one `wait_signal`. It notices whether the code looks at it after it has consumed a signal."""

    unseen: Entry | None = None
    _listeners = -1  # done callbacks, other than the scheduler's

    def consumed(self, entry: Entry) -> None:
        self.unseen = None if self._listeners else entry

    def add_done_callback(self, *args: Any, **options: Any) -> None:
        self.unseen, self._listeners = None, self._listeners + 1
        super().add_done_callback(*args, **options)

    def remove_done_callback(self, callback: Any, /) -> int:
        self._listeners -= (removed := super().remove_done_callback(callback))
        return removed

    def done(self) -> bool:
        self.unseen = None
        return super().done()

    def result(self) -> Any:
        self.unseen = None
        return super().result()

    def __await__(self) -> Any:
        self.unseen = None
        return super().__await__()


PYTHONS = {"current": asyncio.Task, "3.12": DeferringTask, "late 3.12": LateDeferringTask, "3.11": DeferringTask}
"""Those whose asyncio a journal may follow, in the order to try, and the class of their frozen tasks."""
_TASK_CLASSES = {  # by the base class, and whether the task waits for a signal
    (base, kind is SignalTask): type(kind.__name__, (kind, base), {})
    for base in (CancellableTask, *PYTHONS.values())
    for kind in (_Task, SignalTask)
}


class Scheduler(asyncio.AbstractEventLoop):
    frozen = False  # tasks are cancelled as before release 0.6.0
    callbacks_max = CALLBACKS_MAX
    python = "current"  # one of PYTHONS
    watch: Callable[[], AbstractContextManager[None]] = staticmethod(nullcontext)  # may interrupt the code

    def __init__(self) -> None:
        self.callback: object = None  # the one that is running
        self.tasks: dict[asyncio.Task[Any], Context] = {}  # unfinished, in creation order
        self.problem: WorkflowError | None = None
        self._queue: deque[tuple[asyncio.Handle, Context, Callable[..., object], tuple[Any, ...]]] = deque()
        self._created = 0
        self._unloaded = False

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Stand in for the running loop. Use it outside any task, since asyncio allows one current task at a time."""
        outer, hooks = asyncio.get_running_loop(), sys.get_asyncgen_hooks()
        # The outer loop must not finalize a workflow's generators, at a time that the garbage collector chooses.
        sys.set_asyncgen_hooks(None, lambda _: None)
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(outer)
            sys.set_asyncgen_hooks(*hooks)

    def run_ready(self) -> None:
        """Run until every task waits. Raises CannotContinue."""
        try:
            with self.watch():
                self._run_callbacks()
        finally:
            self.callback = None

    def _run_callbacks(self) -> None:
        for _ in range(self.callbacks_max):
            if self.problem is not None:
                raise self.problem
            if not self._queue:
                return
            handle, context, callback, args = self._queue.popleft()
            if not handle.cancelled():
                self.callback = callback
                if self.frozen and isinstance(task := getattr(callback, "__self__", None), DeferringTask):
                    task.before_step()
                try:
                    context.run(callback, *args)
                except (Exception, SystemExit) as error:
                    raise CannotContinue(f"workflow code raised {error!r} into its event loop") from error
        raise CannotContinue(
            Diagnosis("workflow code keeps running without waiting for a step, timer, signal or child")
        )

    def refuse(self, problem: str, kind: type[WorkflowError] = CannotContinue) -> NoReturn:
        """Pause the run, even if the calling code catches the exception."""
        self.problem = self.problem or kind(problem)
        raise Unloaded

    def exhaust(self, problem: str) -> NoReturn:
        self.refuse(Diagnosis(problem), Exhausted)

    def unload(self) -> None:
        """Unwind all tasks. Python enters their `finally` blocks, but no `await` in them returns."""
        self._unloaded = True
        with self.watch():
            self._unwind()

    def _unwind(self) -> None:
        for task, context in list(self.tasks.items()):
            work: Any = task.get_coro()
            with suppress(BaseException):
                for _ in range(UNWIND_AWAITS_MAX):
                    context.run(work.throw, Unloaded())
        self.tasks.clear()
        self._queue.clear()

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        context = copy_context() if context is None else context
        if not args:
            cancellation.note_entry(callback)  # a timeout that is due at once sets no timer
        handle = asyncio.Handle(callback, args, self, context)
        self._queue.append((handle, context, callback, args))
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        if self.frozen and isinstance(task := asyncio.current_task(self), DeferringTask):
            task.before_new_work()
        cancellation.note_wait()
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None, **_: Any) -> asyncio.Task[Any]:
        if self._created and _inside_as_completed():
            coro.close()
            self.refuse(
                Diagnosis("asyncio.as_completed starts coroutines in random order: wrap each in asyncio.create_task")
            )
        base = PYTHONS[self.python] if self.frozen else CancellableTask
        kind = _TASK_CLASSES[base, getattr(coro, "__qualname__", "") == "wait_signal"]
        if self.frozen and isinstance(parent := asyncio.current_task(self), DeferringTask):
            parent.before_new_work()
        if not self.frozen and asyncio.iscoroutine(coro):  # otherwise the task raises TypeError
            coro = Observed(coro)
        self._created += 1
        context = copy_context() if context is None else context
        task: _Task = kind(coro, self._created, loop=self, name=name, context=context)
        task.sites, task.created_in = self.call_sites(), self.shields()
        if (creator := cancellation.current()) is not None:
            creator.last_sites = task.sites
        if self._unloaded:
            coro.close()
        else:
            self.tasks[task] = context
            task.add_done_callback(self.tasks.pop)
            if isinstance(task, CancellableTask):
                task.watched = False
        return task

    def call_sites(self, *, inherit: bool = True) -> Sites:
        if not isinstance(task := asyncio.current_task(self), _Task):
            return ()
        return call_sites(Scheduler._run_callbacks.__code__, task.sites if inherit else ())

    def shields(self) -> tuple[Shield, ...]:
        """Those that the current task is inside, or was created in."""
        task: Any = asyncio.current_task(self)
        if not isinstance(task, CancellableTask):
            return ()
        around = (*cast(_Task, task).created_in, *task.shields)
        return around and tuple(shield for shield in around if shield.is_open)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore reports of unfinished tasks and unread exceptions, which every suspension would cause."""

    def _refuse_io(self, *_: Any, **__: Any) -> NoReturn:
        self.refuse(Diagnosis("workflow code cannot use threads, sockets or processes: move that work into a step"))

    run_in_executor = getaddrinfo = create_connection = create_unix_connection = sock_connect = _refuse_io  # type: ignore[assignment]
    subprocess_exec = subprocess_shell = _refuse_io


def _inside_as_completed() -> bool:
    """`as_completed` iterates over a set of coroutines, so a replay would give one branch the results of another."""
    frame = inspect.currentframe()
    for _ in range(5):
        if frame is None or (frame := frame.f_back) is None:
            break
        if frame.f_code.co_qualname.startswith(("as_completed", "_AsCompletedIterator")):
            return str(frame.f_globals.get("__name__")) == asyncio.as_completed.__module__
    return False
