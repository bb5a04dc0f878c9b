"""The compensations that a run's code has registered, and their execution in a rollback."""

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from kvstore.runs.fork import inherited_outcomes
from kvstore.runs.records import Diagnosis, Entry, Failure, Run
from kvstore.runs.retry import ROLLBACK
from kvstore.workflows.engine.scheduler import CannotContinue

INHERITED = "the fork does not run the compensations that it has inherited"
NAMED_MAX = 10


class Compensation(NamedTuple):
    name: str
    run: Callable[[], Awaitable[object]]
    has_changed: Callable[[], bool]  # its arguments, since it was registered with a copy of them


class Registration(NamedTuple):
    branch: str  # the beginning of the positions of its task's calls
    order: int  # of the last outcome before it


class Code(Protocol):
    forced: bool

    def next_position(self) -> str: ...

    def skip_position(self) -> None: ...

    def failure(self, error: BaseException) -> Failure: ...


class Compensations(list[Compensation]):
    def __init__(self, run: Run, entries: Mapping[str, Entry]) -> None:
        self.registered: list[Registration] = []  # also those that have run since
        self._run = run
        self._entries = entries
        self._inherited_outcomes = inherited_outcomes(entries)
        self._inherited = math.inf if self._inherited_outcomes else 0  # how many of the first ones another run owns

    @property
    def has_inherited(self) -> bool:
        return bool(self._inherited and self)

    def before(self, outcome: Entry) -> None:
        """Call this before the code sees an outcome. From a fork's first own one, it owns what it registers."""
        if self._inherited == math.inf and outcome.order > self._inherited_outcomes:
            self._inherited = len(self)

    async def undo(self, code: Code, cause: Failure | None) -> Failure | None:
        """Try them all, the latest first. Returns an error unless all have completed."""
        left: list[tuple[str, Failure]] = []
        while self:
            one = self.pop()
            if (failure := await self._try(one, code)) is not None:
                left.append((one.name, failure))
        if not left:
            return None
        first, after = left[0][1], cause.type if cause else "cancellation"
        names = ", ".join(map(repr, list(dict.fromkeys(name for name, _ in left))[:NAMED_MAX]))
        message = f"{first.message} (in a compensation after {after}; not completed: {names})"
        return replace(first, message=type(first.message)(message))

    async def _try(self, one: Compensation, code: Code) -> Failure | None:
        if len(self) < self._inherited:
            return _refusal(INHERITED + ("" if code.forced else ". Cancel it with force to end it without them"))
        begun = code.next_position() in self._entries
        if not (begun or code.forced or self._run.uses_copies) and one.has_changed():
            code.skip_position()  # so that it can run later
            problem = f"the arguments of {one.name!r} have changed since compensate() copied them"
            return _refusal(f"{problem}. Correct the code and retry the run, or force the retry to use the copy")
        try:
            await one.run()
        except Exception as error:
            return code.failure(error)
        return None


def _refusal(message: str) -> Failure:
    return Failure(CannotContinue.__name__, Diagnosis(message), position=ROLLBACK)
