"""Makes a cancellation a state of a task, rather than an exception that must get through.

A failing cleanup replaces a CancelledError, and asyncio drops one in ways that differ between versions of Python.

Invariant: a cancelled task makes no call, starts no task and does not return, except while it handles the cancellation
           or a later exception, cleans up, or is shielded. A timeout's or a group's cancellation ends with its block.
Invariant: a task that is seen to go on has caught its cancellation, unless something else in it has failed or expired,
           which may have replaced the exception. Only a caught cancellation is over.
Invariant: if a step's or child's result overtakes a cancellation, the task gets the result. It is then owed the
           cancellation, at its next call or wait that is not shielded or in a cleanup block that it has entered since.
"""

import asyncio
import functools
import itertools
import sys
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal, NoReturn, Protocol, cast
from weakref import WeakKeyDictionary

from kvstore.runs.records import Entry
from kvstore.workflows.engine import asyncio_internals as internals
from kvstore.workflows.engine.cleanup import Sites

REPETITIONS_MAX = 100  # of one cancellation, to a task that keeps catching it
_GROUP_CANCELS = "TaskGroup.cancel works inside a shield"  # a patch, because it did not in release 0.6.0

_moments = itertools.count(1)  # orders requests, and the entries into blocks and shields
_entered = WeakKeyDictionary[internals.Block, int]()


class Loop(Protocol):
    callback: object  # the one that is running

    def before_cancellation(self) -> None: ...

    def ask_to_stop(self, position: str) -> bool: ...

    def after_cancellation(self) -> None: ...

    def task_raised(self, error: BaseException) -> None: ...

    def call_sites(self, *, inherit: bool = True) -> Sites: ...

    def is_cleaning_up(self, sites: Sites, since: Sites = ()) -> bool: ...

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
    state: Literal["deferred", "owed", "raised", "caught"]
    sent: int  # when it was made, or last raised after being owed
    since: Sites = ()  # where a result has overtaken it, if it is owed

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


class CallFuture(asyncio.Future[Entry]):
    """Invariant: a step or child that may have begun is only asked to stop. Its entry decides what the code gets."""

    position = ""
    overtaken = False  # it has been asked. A result then arrives in place of the cancellation

    def cancel(self, msg: Any = None) -> bool:
        if not self.done() and cast(Loop, self.get_loop()).ask_to_stop(self.position):
            self.overtaken = True
            return True
        return super().cancel(msg)

    def give_up(self) -> None:
        super().cancel()


class CancellableTask(asyncio.Task[Any]):
    """Its coroutine must be `Observed`, and its loop a `Loop`."""

    shields: tuple[Shield, ...] = ()  # that it is inside, the innermost last
    last_sites: Sites = ()  # of its latest call or new task. While it is owed a cancellation, also of its latest wait
    watched = False  # the code has awaited it, or looked at its outcome
    has_failed = False
    has_given_result = False
    _gathered = False  # then only an await of the gathering counts
    _requests: tuple[_Request, ...] = ()  # one for each `cancel`, as asyncio counts them
    _withdrawn: _Request | None = None  # by `uncancel`, since the last call
    _handled: BaseException | None = None  # at the last call
    _troubled = False  # since the last call that it made while it was not cancelled
    _repetitions = 0
    _group: internals.Block | None = None  # of which it is a child

    @property
    def is_ending(self) -> bool:
        return any(request.block is None for request in self._standing())

    @property
    def overtaken(self) -> bool:
        """It is owed a cancellation, and so is a task that gets its result."""
        return bool(self._requests) and any(request.state == "owed" for request in self._standing())

    def __await__(self) -> Any:
        note_wait()
        self.watched = True
        return super().__await__()

    def exception(self) -> BaseException | None:
        self.watched |= not self._gathered
        return super().exception()

    def result(self) -> Any:
        self.watched |= not self._gathered
        self.has_given_result = True
        return super().result()

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        if internals.is_gathering(callback):
            self._gathered = True
        else:
            self.watched = True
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
        request = _Request(block, moment := next(_moments), self._handled, "raised", moment)
        self._troubled |= any(block or other.block for other in self._standing())
        self._requests += (request,)
        if request.has_ended or self._is_shielded_from(request):
            request.state = "deferred"
            return True
        cancelled = super().cancel(msg)
        _keep_results(internals.awaited_by(self))
        return cancelled

    def cancelling(self) -> int:
        return sum(not request.has_ended for request in self._requests)

    def uncancel(self) -> int:
        """A block that ends calls this, and takes the CancelledError for its own if the result is 0."""
        cast(Loop, self.get_loop()).after_cancellation()
        ended = [request for request in self._requests if request.has_ended]
        self._requests = tuple(request for request in self._requests if request not in ended)
        if not ended and self._requests:
            self._requests, self._withdrawn = self._requests[:-1], self._requests[-1]
        if self is asyncio.current_task(self.get_loop()):
            while super().uncancel():  # a group that its body has just cancelled may end without a wait that raises
                pass
        passing = not ended or any(one.state == "raised" and one.made > ended[-1].scope for one in self._requests)
        return len(self._requests) if passing else 0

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
            if self.overtaken and self.takes_owed(cast(Loop, self.get_loop()).call_sites()):
                raise asyncio.CancelledError
        if not (self._requests and self._standing()):
            self._troubled, self._repetitions = False, 0

    def owe(self, suspended: int) -> None:
        """A result has arrived in place of the cancellations that were sent while the task was waiting."""
        for request in self._requests:
            if request.state == "raised" and request.sent > suspended:
                request.state, request.since = "owed", self.last_sites

    def takes_owed(self, sites: Sites) -> bool:
        """Whether the call or wait at these sites must end with a cancellation that is owed."""
        loop = cast(Loop, self.get_loop())
        owed = (one for one in self._standing() if one.state == "owed" and not self._is_shielded_from(one))
        due = [one for one in owed if not loop.is_cleaning_up(sites, one.since)]
        for request in due:
            request.state, request.handled, request.sent = "raised", self._handled, next(_moments)
        return bool(due)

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
        elif not self._is_shielded_from(request) and not (
            request.block is None and loop.is_cleaning_up(loop.call_sites(inherit=False))
        ):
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

    __slots__ = ("_awaited", "_suspended", "_work")

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self._work = work
        self._awaited: Any = None
        self._suspended = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)  # for `Task.get_stack` and the like

    def __await__(self) -> Generator[Any, None, Any]:
        return self._work.__await__()

    def send(self, value: Any) -> Any:
        if self._awaited is not None and _was_overtaken(self._awaited) and (task := current()) is not None:
            task.owe(self._suspended)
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
            self._awaited, self._suspended = method(argument), next(_moments)
            # A wait for a lock, a queue or another task makes no call, and would never see the cancellation.
            waits = self._awaited is not None and not isinstance(self._awaited, CallFuture)
            if waits:
                _watch(internals.gathered_in(self._awaited))
                if (task := current()) and task.overtaken and task.takes_owed(task.last_sites):
                    asyncio.Task.cancel(task)
            return self._awaited
        except BaseException as error:
            if (task := current()) is not None:
                if isinstance(error, StopIteration):
                    task.end_work()
                elif not isinstance(error, asyncio.CancelledError):
                    task.has_failed = isinstance(error, Exception)
                    task._trouble_group()
                    cast(Loop, task.get_loop()).task_raised(error)
            raise
        finally:
            argument = task = None  # an exception would form a cycle with this frame


def _was_overtaken(future: Any) -> bool:
    """Whether a future has ended with an outcome that took the place of a cancellation."""
    if isinstance(future, (CallFuture, CancellableTask)):
        return future.overtaken and not future.cancelled()
    return _has_results(future)


def _has_results(gathering: object) -> bool:
    futures = internals.gathered_in(gathering)
    return any(map(_was_overtaken, futures)) and all(one.done() and not one.cancelled() for one in futures)


def _keep_results(future: object) -> None:
    if futures := internals.gathered_in(future):
        internals.keep_results(future, functools.partial(_has_results, future))
        for one in futures:
            _keep_results(one)


def _watch(futures: list[asyncio.Future[Any]]) -> None:
    for future in futures:
        if isinstance(future, CancellableTask):
            future.watched = True
        else:
            _watch(internals.gathered_in(future))


def note_wait() -> None:
    """Call this when the current task may be about to wait without making a call."""
    if (task := current()) is not None and task.overtaken:
        task.last_sites = cast(Loop, task.get_loop()).call_sites()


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
