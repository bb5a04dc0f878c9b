"""Finds work that a rollback would leave in place, because the code has not come to register its compensation.

There are three kinds:

- A child has completed, and has dropped its own compensations.
- A step is in doubt: an attempt got no answer, so it may have acted. So is a child that it has ended.
- A step or child has completed in a task, but the `gather` or group around it has failed.

Most steps have nothing to undo. For the last two kinds, a rehearsal therefore lets the unfinished calls succeed, and
sees whether the code would have registered a compensation for the step.

Invariant: nothing here is stored. The run pauses before its first compensation, so corrected code can register more.
"""

import functools
import math
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore.runs.records import Diagnosis, Entry, Failure, Message
from kvstore.runs.retry import ROLLBACK
from kvstore.runs.rules import DECISIONS
from kvstore.workflows import logs
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.engine.rehearsal import Rehearsal
from kvstore.workflows.engine.replay import STOPS, Replay, label
from kvstore.workflows.engine.scheduler import CannotContinue
from kvstore.workflows.errors import PayloadError, WorkflowError
from kvstore.workflows.values import payload

ROUNDS_MAX = 20  # calls in a row that a rehearsal lets succeed
USES_MAX = 100_000  # of a stand-in, which could keep a loop going
CAUSES_MAX = 20
_WORK = ("step", "child")
_SUPPOSED = b"supposed"  # the value of an entry that only a rehearsal has

# Libraries derive their errors from no common class, but name them alike.
_UNANSWERED = re.compile("Timeout|Connection(Error|Closed|Lost)|Disconnected|RemoteProtocolError")
_UNSENT = re.compile("ConnectionRefused|Connect(ion)?Timeout|PoolTimeout|gaierror")


def leaves_doubt(error: BaseException) -> bool:
    """Whether an attempt that ended with this error may have acted: it got no answer, or lost its result."""
    names: list[str] = []
    cause: BaseException | None = error
    for _ in range(CAUSES_MAX):
        if cause is not None:
            names += (kind.__name__ for kind in type(cause).__mro__)
            cause = cause.__cause__ or cause.__context__
    unanswered = any(map(_UNANSWERED.search, names)) and not any(map(_UNSENT.search, names))
    return unanswered or isinstance(error, PayloadError)


def report(replay: Replay | None, entries: Iterable[Entry], message: Message) -> Message:
    """A child's message, with what its parent must know in case it rolls back."""
    if replay is None:
        return message
    if message.name == "completed":
        dropped = bool(replay.compensations) or any(one.had_compensations for one in entries)
        return replace(message, had_compensations=dropped)
    doubtful = (one.in_doubt and one.status != "completed" for one in entries)
    return replace(message, in_doubt=not replay.compensations.registered and any(doubtful))


def find(replay: Replay, entries: Mapping[str, Entry], workflow: Workflow[..., Any], data: bytes) -> Failure | None:
    """The error with which a run pauses instead of rolling back, if any. `data` is its input."""
    assert replay.ending is not None
    cause, registered = replay.ending.error, replay.compensations.registered
    covers = _Coverage(replay, entries.values())
    work = [one for one in entries.values() if one.kind in _WORK and one.awaits and not covers.follows(one)]
    if child := next((one for one in work if one.had_compensations and not covers.precedes(one)), None):
        return _failure(cause, child, "has completed, and dropped its compensations", "after it in this workflow")
    if not (registered or _mentions_compensate(workflow.function)):
        return None
    doubtful = [one for one in work if one.in_doubt and one.status != "completed" and not covers.precedes(one)]
    parallel = [one for one in work if one.status == "completed" and _branch_of(one.position)]
    starts = {one.after for one in sorted(doubtful, key=lambda one: one.order)[-1:]}
    if parallel:
        starts |= {order - 1 for order in _beginning_of_end(entries, cause)}
    body = functools.partial(workflow.execute, data)
    for start in sorted(starts):
        for answer in (True, False):
            rehearsal = _Supposition(replay, entries, start, answer)  # type: ignore[abstract]  # a loop without I/O
            covered = rehearsal.compensated(body, {one.position for one in doubtful})
            if step := next((one for one in doubtful if one.position in covered), None):
                return _failure(cause, step, "may have acted", "before the call")
            if step := next((one for one in parallel if one.position in covered), None):
                return _failure(cause, step, "has completed beside a call that has not", "in the task that awaits it")
    return None


def _failure(cause: Failure | None, entry: Entry, state: str, place: str) -> Failure:
    """It keeps the position of the cause, so that `retry` repeats the call that has failed."""
    problem = (
        f"nothing was undone, because {label(entry.kind, entry.name)} {state}, and no compensation is registered for "
        f"it. Register one {place}, or undo it by hand and cancel the run with force"
    )
    if cause is None:
        return Failure(CannotContinue.__name__, Diagnosis(problem), position=ROLLBACK)
    message = type(cause.message)(f"{cause.message} ({problem})")
    return replace(cause, message=message, position=cause.position or ROLLBACK)


def _mentions_compensate(function: Any) -> bool:
    """It spares other workflows the rehearsal."""
    names = getattr(getattr(function, "__code__", None), "co_names", ())
    return "compensate" in names or "compensate" in getattr(function, "__globals__", ())


def _beginning_of_end(entries: Mapping[str, Entry], cause: Failure | None) -> list[int]:
    """The order of the outcome that has made the run fail or stop, if there is one."""
    ends = [entries[one].order for one in (*STOPS, cause.position if cause else "") if one in entries]
    if not ends and cause is not None and cause.type == TimeoutError.__name__:  # of asyncio
        ends = sorted(one.order for one in entries.values() if one.kind == "sleep")[-1:]
    return sorted(filter(None, ends))[:1]


def _branch_of(position: str) -> str:
    return position[: position.rfind(".") + 1]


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
            for branch, time in zip(
                branches, [*(created.get(one, 0) for one in branches[1:]), entry.after], strict=True
            ):
                self._outcomes[branch].append(entry.order)
                self._went_on[branch].append(max([time, *self._went_on[branch][-1:]]))
        self._registers_ahead = bool(registered and work) and registered[0].order < work[0].order

    def follows(self, entry: Entry) -> bool:
        """Whether a task around the call has registered one after its outcome, and before that of any later work."""
        for branch in _branches_around(entry.position):
            later = _at(self._outcomes[branch], bisect_left(self._went_on[branch], entry.order))
            if self._first_registered(branch, entry.order) < later:
                return True
        return False

    def precedes(self, entry: Entry) -> bool:
        """Whether one stands just before the call, in code that began with one. Otherwise it is the last step's."""
        for branch in _branches_around(entry.position) if self._registers_ahead else ():
            outcomes = self._outcomes[branch]
            earlier = bisect_left(outcomes, entry.after + 1)
            if self._first_registered(branch, outcomes[earlier - 1] if earlier else 0) <= entry.after:
                return True
        return False

    def _first_registered(self, branch: str, since: int) -> float:
        return _at(self._registered[branch], bisect_left(self._registered[branch], since))


def _at(orders: list[int], index: int) -> float:
    return orders[index] if index < len(orders) else math.inf


class _Supposition(Rehearsal):
    """Follows the journal up to the order `start`. From there on, calls succeed."""

    def __init__(self, replay: Replay, entries: Mapping[str, Entry], start: int, answer: bool) -> None:
        known = {key: one for key, one in entries.items() if one.kind in DECISIONS or 0 < one.order <= start}
        super().__init__(replay.run, known, replay.payloads)
        self.watch = replay.watch
        self._real = entries
        self._seen = [one for one in known.values() if one.order]
        self._stand_in = _StandIn(answer)

    def receive(self, entry: Entry, read: Callable[[bytes], payload.Received]) -> Any:
        return self._stand_in if entry.value is _SUPPOSED else super().receive(entry, read)

    def compensated(self, body: Any, doubtful: set[str]) -> set[str]:
        """The positions of the calls that a compensation then follows."""
        try:
            with logs.silenced(), suppress(WorkflowError):
                self.start(body)
                for _ in range(ROUNDS_MAX):
                    for entry in self._successes(doubtful):
                        if entry.position in self.pending and not self.returned:
                            self._seen.append(replace(entry, order=self.order + 1, awaits=True))
                            self.deliver(self._seen[-1])
            covers = _Coverage(self, self._seen)
            return {one.position for one in self._seen if covers.follows(one)}
        finally:
            with logs.silenced():
                self.discard()

    def _successes(self, doubtful: set[str]) -> list[Entry]:
        """The main task goes no further than it did, except past a doubtful step. A timer might be a timeout."""
        real, supposed = [], []
        for call in self.pending.values():
            entry = self._real.get(call.position)
            if call.kind == "sleep":
                continue
            if entry and (entry.kind, entry.name, entry.status) == (call.kind, call.name, "completed"):
                real.append(entry)
            elif call.kind == "now" or call.position in doubtful or _branch_of(call.position):
                supposed.append(Entry(call.position, call.kind, call.name, "completed", call.time, value=_SUPPOSED))
        return sorted(real, key=lambda entry: entry.order) or supposed


class _StandIn:
    """The result of a call that has none. Every part of it is itself, and every test of it gives `answer`."""

    __slots__ = ("_answer", "_uses")

    def __init__(self, answer: bool) -> None:
        self._answer, self._uses = answer, 0

    def __repr__(self) -> str:
        return "<no result: the worker is only looking for compensations>"

    def __format__(self, _: str) -> str:
        return repr(self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return self._itself()

    def _itself(self, *_: object, **__: object) -> Any:
        self._uses += 1
        if self._uses > USES_MAX:
            raise RuntimeError("the code loops over a stand-in")
        return self

    def _test(self, *_: object) -> bool:
        return bool(self._itself()._answer)

    def __iter__(self) -> Iterator[Any]:
        return iter((self, self))  # a pair is what code most often unpacks

    __getitem__ = __call__ = __deepcopy__ = __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = _itself
    __bool__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __contains__ = _test
    __hash__ = object.__hash__
