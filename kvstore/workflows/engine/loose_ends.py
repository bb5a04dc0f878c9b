"""Finds work that a rollback would leave in place, because the code has not come to register its compensation.

There are three kinds:

- A child has completed, and has dropped its own compensations.
- A step is in doubt: an attempt got no answer, so it may have acted. So is a child that such a step has ended.
- A step or child has completed in a task, but the `gather` or group around it has failed.

Most steps have nothing to undo. One of the last two kinds therefore counts only if a compensation follows it in a
supposition, and none did in the run. A supposition (supposition.py) replays the code as if the call had succeeded.

For example, the last attempt of `charge` times out in this code, and its error ends the run:

    await charge(order)
    compensate(refund, order)

1. The run has registered no compensation, but the payment may have been made. The step is in doubt (doubt.py).
2. A supposition gives `charge` a stand-in for its result. The code goes on, and registers `refund`.
3. So the step has something to undo, which a rollback would miss. The run pauses with MISSING_COMPENSATION.

Without the second line, the supposition would register nothing, and the run would fail as usual.

Invariant: nothing here is stored. The run pauses before its first compensation, so corrected code can register more.
"""

import functools
import inspect
import math
import sys
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any

from msgspec.structs import replace

from kvstore.runs.records import Diagnosis, Entry, Failure, Run
from kvstore.runs.retry import MISSING_COMPENSATION, ROLLBACK
from kvstore.workflows import logs
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.engine.replay import Outcome, Replay, label
from kvstore.workflows.engine.supposition import Supposition

DOUBTS_MAX = 5  # the latest ones. Each costs two replays
_WORK = ("step", "child")


def noted(run: Run, replay: Replay, entries: Mapping[str, Entry], outcome: Outcome) -> Run:
    """The record of a run that finishes, with what its parent's rollback and its forks must know."""
    if outcome.status == "completed":
        orders = [one.order for one in replay.compensations.registered[-1:]]
        orders += (one.order for one in entries.values() if one.had_compensations)
        return replace(run, undoable_before=max(orders, default=-1) + 1, in_doubt=False)
    origin = entries.get(outcome.error.position) if outcome.error else None
    doubtful = [one for one in entries.values() if one.in_doubt and one.status != "completed"]
    latest = sorted(doubtful, key=lambda one: one.order)[-DOUBTS_MAX:]
    doubtful = [one for one in latest if _is_last(one, origin, entries.values())]
    return replace(run, in_doubt=bool(doubtful) and not all(map(_Coverage(replay, entries.values()).follows, doubtful)))


def find(replay: Replay, entries: Mapping[str, Entry], workflow: Workflow[..., Any], data: bytes) -> Failure | None:
    """The error with which a run pauses instead of rolling back, if any. `data` is its input."""
    assert replay.ending is not None
    cause, covers = replay.ending.error, _Coverage(replay, entries.values())
    origin = entries.get(cause.position) if cause else None
    work = sorted((one for one in entries.values() if one.kind in _WORK and one.order), key=lambda one: one.order)
    uncovered = [one for one in work if not covers.follows(one)]
    if child := next((one for one in uncovered if one.had_compensations), None):
        return _failure(cause, child, "has completed, and dropped its compensations", "after the call", origin)
    if not uncovered:
        return None
    is_saga = bool(replay.compensations.registered) or _names_compensate(workflow.function)
    if not (is_saga or _is_compensate_imported()):
        return None
    suppose = functools.partial(_suppose, replay, entries, functools.partial(workflow.execute, data))
    for step in [one for one in uncovered if one.in_doubt and one.status != "completed"][-DOUBTS_MAX:]:
        is_last = _is_last(step, origin, work)
        suspects = {step.position} if is_saga and is_last else set()
        if step.position in suppose(step.after, step, suspects):
            ends = filter(None, (origin, _end_of(step, entries) if is_last else None))
            first = min(ends, key=lambda one: one.order, default=None) if cause else None
            return _failure(cause, step, "may have acted", "in a `finally` block around the call", first)
    if parallel := [one for one in uncovered if one.status == "completed" and "." in one.position and one.typed]:
        start = replay.branches_created().get(_branches_around(parallel[-1].position)[1], 0)
        taken = replay.branches_with_results()
        dropped = (one for one in parallel if one.order > start and _branches_around(one.position)[1] not in taken)
        found = suppose(start, None, {one.position for one in dropped} if is_saga else set())
        if done := next((one for one in parallel if one.position in found), None):
            return _failure(cause, done, "has completed beside a task that has not", "in its own task", origin)
    return None


def _is_last(step: Entry, origin: Entry | None, entries: Iterable[Entry]) -> bool:
    """Whether a step is part of the run's end. Otherwise the code has caught its error, and done more work."""
    if origin is not None:
        return origin.after < step.order
    return not any(one.kind in _WORK and one.after >= step.order and one.status == "completed" for one in entries)


def _suppose(
    replay: Replay,
    entries: Mapping[str, Entry],
    body: Callable[[], Awaitable[bytes]],
    start: int,
    chosen: Entry | None,
    suspects: set[str],
) -> set[str]:
    """The positions of the calls that a compensation follows, for either answer of the stand-ins.

    If it is unclear what the code would do, one is taken to follow each of the `suspects`. A lost answer is rare, so
    any look at the `chosen` step's result makes it unclear. A group often fails for a plain reason, so there it does
    only if neither answer can be trusted to lead on.
    """
    found, unawaited, refusals, unclear = set(), set(), 0, False
    for answer in (True, False):
        supposed = Supposition(replay, entries, start, answer=answer)  # type: ignore[abstract]  # a loop without I/O
        with logs.silenced():
            try:
                supposed.play(body, chosen)
                covers = _Coverage(supposed, supposed.seen)
                found |= {one.position for one in supposed.seen if covers.follows(one)}
                unawaited |= supposed.unawaited or set()
                refusals += supposed.has_refused
                unclear |= supposed.has_looked if chosen else supposed.is_unclear
            finally:
                supposed.discard()
    if unclear or refusals == 2:
        found |= suspects
    return {one for one in found if chosen or unawaited.isdisjoint(_branches_around(one))}


def _failure(cause: Failure | None, entry: Entry, state: str, place: str, again: Entry | None) -> Failure:
    """A retry of the run goes back to the call `again`."""
    retry = "Retry the run, if need be with" if again else "Retry the run with"
    message = (
        f"nothing was undone after {cause.type if cause else 'the cancellation'}, because "
        f"{label(entry.kind, entry.name)} {state}, and no compensation is registered for it. {retry} code that "
        f"registers one {place}. Or undo it by hand, and cancel the run with force"
    )
    return Failure(MISSING_COMPENSATION, Diagnosis(message), position=again.position if again else ROLLBACK)


def _end_of(step: Entry, entries: Mapping[str, Entry]) -> Entry | None:
    """The step if it has failed. Otherwise the timer that may have cancelled it."""
    if step.status == "failed":
        return step
    timers = (one for one in entries.values() if one.kind == "sleep" and step.after < one.order < step.order)
    return max(timers, key=lambda one: one.order, default=None)


def _names_compensate(function: Any) -> bool:
    """Whether a function does, or one that it defines, or one of its module's that it names, at any depth."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    todo = [(function.__code__, function.__globals__)] if type(function) is FunctionType else []
    seen = set()
    for code, names in todo:
        if "compensate" in code.co_names:
            return True
        if code not in seen:
            seen.add(code)
            todo += ((one, names) for one in code.co_consts if type(one) is CodeType)
            named = (one for one in map(names.get, code.co_names) if type(one) is FunctionType)
            todo += ((one.__code__, one.__globals__) for one in named if not str(one.__module__).startswith("kvstore."))
    return False


def _is_compensate_imported() -> bool:
    """Whether a module of the application has it, or a package that does. Otherwise no supposition is needed."""
    packages = [sys.modules["kvstore"], sys.modules["kvstore.workflows"]]
    known = {id(one) for one in (*packages, packages[-1].compensate)}
    modules = (module for name, module in list(sys.modules.items()) if name.partition(".")[0] != "kvstore")
    return any(not known.isdisjoint(map(id, list(vars(one).values()))) for one in modules if type(one) is ModuleType)


def _branches_around(position: str) -> list[str]:
    """From the main task's to that of the call."""
    return [position[:end] for end in range(len(position)) if not end or position[end - 1] == "."]


class _Coverage:
    """Relates compensations to steps and children, by when and in which task the code has registered them.

    Times are the orders of outcomes. A task *goes on* when it makes a call or creates another task.
    """

    def __init__(self, replay: Replay, entries: Iterable[Entry]) -> None:
        registered, created = replay.compensations.registered, replay.branches_created()
        self._registered: defaultdict[str, list[int]] = defaultdict(list)
        for one in registered:
            self._registered[one.branch].append(one.order)
        # By branch: each outcome of its calls and tasks, and the latest time so far at which it went on to one.
        self._outcomes: defaultdict[str, list[int]] = defaultdict(list)
        self._went_on: defaultdict[str, list[int]] = defaultdict(list)
        work = sorted((one for one in entries if one.kind in _WORK and one.order), key=lambda one: one.order)
        for entry in work:
            branches = _branches_around(entry.position)
            times = [*(created.get(one, 0) for one in branches[1:]), entry.after]
            for branch, time in zip(branches, times, strict=True):
                self._outcomes[branch].append(entry.order)
                self._went_on[branch].append(max([time, *self._went_on[branch][-1:]]))

    def follows(self, entry: Entry) -> bool:
        """Whether a task around the call has registered one after its outcome, and before that of any later work."""
        for branch in _branches_around(entry.position):
            later = _at(self._outcomes[branch], bisect_left(self._went_on[branch], entry.order))
            if _at(self._registered[branch], bisect_left(self._registered[branch], entry.order)) < later:
                return True
        return False


def _at(orders: list[int], index: int) -> float:
    return orders[index] if index < len(orders) else math.inf
