"""Makes a cancellation a state of a task, rather than an exception that must get through.

A failing cleanup replaces a CancelledError, and asyncio drops one in ways that differ between versions of Python.

Invariant: a cancelled task makes no call, starts no task and does not return, except while it handles the cancellation
           or a later exception, cleans up, or is shielded. A timeout's or a group's cancellation ends with its block.
Invariant: a task that is seen to go on has caught its cancellation, unless something else in it has failed or expired,
           which may have replaced the exception. Only a caught cancellation is over.
"""

import asyncio
import itertools
import sys
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal, NoReturn, Protocol, cast
from weakref import WeakKeyDictionary

from kvstore.workflows.engine import asyncio_internals as internals

REPETITIONS_MAX = 100  # of one cancellation, to a task that keeps catching it
_GROUP_CANCELS = "TaskGroup.cancel works inside a shield"  # a patch, because it did not in release 0.6.0

_moments = itertools.count(1)  # orders requests, and the entries into blocks and shields
_entered = WeakKeyDictionary[internals.Block, int]()


class Loop(Protocol):
    callback: object  # the one that is running

    def before_cancellation(self) -> None: ...

    def is_cleaning_up(self) -> bool: ...

    def patched(self, name: str) -> bool: ...

    def exhaust(self, problem: str) -> NoReturn: ...


@dataclass(slots=True, eq=False)
class Shield:
    entered: int
    is_open: bool = True


@dataclass(slots=True, eq=False)
class _Request:
    block: internals.Block | None  # None if it lasts as long as the task
    made: int
    handled: BaseException | None  # what the task was handling before the request
    state: Literal["deferred", "raised", "caught"]

    @property
    def scope(self) -> int:
        """When the task entered the code that is cancelled."""
        return 0 if self.block is None else _entered.get(self.block, 0)

    @property
    def has_ended(self) -> bool:
        return self.block is not None and internals.has_ended(self.block)

    def precedes(self, error: BaseException | None) -> bool:
        """Whether the exception is this cancellation or a later one."""
        earlier, seen = self.handled, set()
        while earlier is not None and earlier is not error and id(earlier) not in seen:
            seen.add(id(earlier))
            earlier = earlier.__context__
        return error is not None and earlier is not error


class CancellableTask(asyncio.Task[Any]):
    """Its coroutine must be `Observed`, and its loop a `Loop`."""

    shields: tuple[Shield, ...] = ()  # that it is inside, the innermost last
    _requests: tuple[_Request, ...] = ()  # one for each `cancel`, as asyncio counts them
    _withdrawn: _Request | None = None  # by `uncancel`, since the last call
    _handled: BaseException | None = None  # at the last call
    _troubled = False  # since the last call that it made while it was not cancelled
    _repetitions = 0
    _group: internals.Block | None = None  # of which it is a child

    @property
    def is_ending(self) -> bool:
        return any(request.block is None for request in self._standing())

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        self._group = note_entry(callback) or self._group
        super().add_done_callback(callback, **options)

    def cancel(self, msg: Any = None) -> bool:
        if super().done():  # a subclass takes `done` for a look at the result
            return False
        loop = cast(Loop, self.get_loop())
        loop.before_cancellation()
        if self._withdrawn is not None and self is asyncio.current_task(self.get_loop()):
            # A failing group withdraws and repeats a cancellation, which would interrupt handlers.
            self._requests, self._withdrawn, self._troubled = (*self._requests, self._withdrawn), None, True
            return True
        if not isinstance(sys.exception(), asyncio.CancelledError | None):
            self._trouble_group()  # its body may have failed
        if (block := internals.block_of(loop.callback)) is not None and internals.task_in(block) is not self:
            block = None  # the task is a child of that group, or the cancelled task awaits it
        caller = sys._getframe(1)
        if self.shields and caller.f_code is asyncio.TaskGroup.cancel.__code__ and loop.patched(_GROUP_CANCELS):
            block = caller.f_locals["self"]
        request = _Request(block, next(_moments), self._handled, "raised")
        self._troubled |= any(block or other.block for other in self._standing())
        self._requests += (request,)
        if request.has_ended or self._is_shielded_from(request):
            request.state = "deferred"
            return True
        return super().cancel(msg)

    def cancelling(self) -> int:
        return sum(not request.has_ended for request in self._requests)

    def uncancel(self) -> int:
        """A block that ends calls this, and takes the CancelledError for its own if the result is 0."""
        ended = [request for request in self._requests if request.has_ended]
        self._requests = tuple(request for request in self._requests if request not in ended)
        if ended:
            passing = any(one.state == "raised" and one.made > ended[-1].scope for one in self._requests)
            return len(self._requests) if passing else 0
        if self._requests:
            self._requests, self._withdrawn = self._requests[:-1], self._requests[-1]
        return len(self._requests)

    def note_trouble(self) -> None:
        """Something has failed or expired, so the task's cancellation can no longer be caught, if it has one."""
        self._troubled |= bool(self._standing())

    def begin_work(self) -> None:
        """The task is about to make a call or to start a task. Raises CancelledError if it must not."""
        self._handled, self._withdrawn = sys.exception(), None
        if self._requests:
            self._requests = tuple(request for request in self._requests if not request.has_ended)
            for request in self._requests:
                if request.state == "raised":
                    self._enforce(request)
        if not (self._requests and self._standing()):
            self._troubled, self._repetitions = False, 0

    def end_work(self) -> None:
        """The task is about to return. Raises CancelledError if it must not."""
        if self._troubled and self.is_ending:
            raise asyncio.CancelledError

    @contextmanager
    def shielded(self) -> Iterator[None]:
        shield, handled = Shield(next(_moments)), sys.exception()
        self.shields += (shield,)
        try:
            yield
        except BaseException:
            self.note_trouble()
            raise
        finally:
            shield.is_open = False
            self.shields = tuple(one for one in self.shields if one.is_open)
            due = [one for one in self._standing() if one.state == "deferred" and not self._is_shielded_from(one)]
            for request in due:
                request.state, request.handled = "raised", handled
        if due:
            raise asyncio.CancelledError
        self.begin_work()

    def _enforce(self, request: _Request) -> None:
        loop = cast(Loop, self.get_loop())
        if request.precedes(self._handled):
            self._troubled |= isinstance(self._handled, Exception)
        elif not self._troubled:
            request.state = "caught"
        elif not self._is_shielded_from(request) and not (request.block is None and loop.is_cleaning_up()):
            self._repetitions += 1
            if self._repetitions > REPETITIONS_MAX:
                loop.exhaust("workflow code keeps catching Cancelled: raise it again instead")
            raise asyncio.CancelledError

    def _standing(self) -> list[_Request]:
        return [request for request in self._requests if request.state != "caught" and not request.has_ended]

    def _is_shielded_from(self, request: _Request) -> bool:
        """A timeout or a group inside the shield still works."""
        return bool(self.shields) and self.shields[-1].entered > request.scope

    def _trouble_group(self) -> None:
        """A failing group replaces a cancellation of its parent, even one that arrives later."""
        if self._group is not None and isinstance(parent := internals.task_in(self._group), CancellableTask):
            parent._troubled = True


class Observed(Coroutine[Any, Any, Any]):
    """The coroutine of a CancellableTask. It reports failures and the return to the task.

    After `throw`, `sys.exception()` misses the handlers of the outer coroutines. It therefore resumes the code with
    `send` where it can: the awaited future then raises its own exception.
    """

    __slots__ = ("_awaited", "_work")

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self._work = work
        self._awaited: Any = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)  # for `Task.get_stack` and the like

    def __await__(self) -> Generator[Any, None, Any]:
        return self._work.__await__()

    def send(self, value: Any) -> Any:
        return self._resume(self._work.send, value)

    def throw(self, error: Any, *_: Any) -> Any:
        cancelled = isinstance(error, asyncio.CancelledError)
        if not cancelled:
            note_trouble()
        future = self._awaited
        ended = asyncio.isfuture(future) and future.done()
        if ended and (cancelled if future.cancelled() else future.exception() is error):
            return self.send(None)
        return self._resume(self._work.throw, error)

    def close(self) -> None:
        self._work.close()

    def _resume(self, method: Callable[[Any], Any], argument: Any) -> Any:
        try:
            self._awaited = None
            self._awaited = method(argument)
            return self._awaited
        except BaseException as error:
            if (task := current()) is not None:
                if isinstance(error, StopIteration):
                    task.end_work()
                elif not isinstance(error, asyncio.CancelledError):
                    task._trouble_group()
            raise
        finally:
            argument = task = None  # an exception would form a cycle with this frame


def current() -> CancellableTask | None:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # the garbage collector is closing a coroutine
        return None
    return task if isinstance(task, CancellableTask) else None


def note_trouble() -> None:
    if (task := current()) is not None:
        task.note_trouble()


def note_entry(callback: object) -> internals.Block | None:
    """Call this when a callback is scheduled. The first one of a block shows when the task has entered it."""
    if (block := internals.block_of(callback)) is not None and block not in _entered:
        _entered[block] = next(_moments)
    return block
