"""Traces an exception of workflow code to its cause, which decides whether it fails the run or is a bug."""

from collections.abc import Iterator

from msgspec.structs import replace

from kvstore.runs.records import Failure
from kvstore.runs.retry import OWN_CODE
from kvstore.workflows.errors import DroppedCall, FailRun

# Python raises these for wrong code, so they are bugs in a step too. Subclasses belong to libraries and mean more.
_WRONG_CODE = (
    NameError,
    UnboundLocalError,
    AttributeError,
    TypeError,
    KeyError,
    IndexError,
    ImportError,
    ModuleNotFoundError,
    SyntaxError,
    DroppedCall,
)


class Causes:
    """It keeps each exception, since it knows them by their ids."""

    def __init__(self) -> None:
        self._outcomes: dict[int, tuple[BaseException, Failure]] = {}  # of calls, by their ids and their members'
        self._raised: dict[int, tuple[BaseException, int]] = {}  # the order of the last outcome before each

    def clear(self) -> None:
        self._outcomes.clear()
        self._raised.clear()

    def add_outcome(self, error: BaseException, failure: Failure) -> None:
        self._outcomes |= {id(part): (error, failure) for part in _with_members(error)}

    def add_raised(self, error: BaseException | None, order: int) -> None:
        if error is not None:
            self._raised.setdefault(id(error), (error, order))

    def is_journalled(self, error: BaseException) -> bool:
        """Whether the exception is the outcome of a call, rather than one that the code raised."""
        if isinstance(error, BaseExceptionGroup) and all(map(self.is_journalled, error.exceptions)):
            return True
        return id(error) in self._outcomes

    def bugs_in(self, error: BaseException) -> list[BaseException]:
        """The exception, or its members, unless they are or were raised `from` a call's error, a timeout or FailRun.

        `__context__` does not count: a typo in an `except` block has one too.
        """
        for one in _chain(error):
            if isinstance(one, FailRun | TimeoutError) or (id(one) in self._outcomes and type(one) not in _WRONG_CODE):
                return []
        for one in _chain(error):
            if isinstance(one, BaseExceptionGroup):
                return [bug for member in one.exceptions for bug in self.bugs_in(member)]
        return [error]

    def failure(self, error: BaseException) -> Failure:
        """Its position is that of the call to which it can be traced, if any."""
        # `except*` raises a new group of the members that remain.
        for cause in (error, error.__cause__, error.__context__, *_with_members(error)):
            if id(cause) in self._outcomes:
                known, failure = self._outcomes[id(cause)]
                return failure if known is error else Failure.of(error, failure.position)
        return Failure.of(error)

    def held(self, error: BaseException, order: int, *, traced: bool) -> Failure:
        """The error of a run that pauses. Its position tells `retry` which entries followed from it.

        With `traced`, an exception of a handler counts as that of the call, which a retry then repeats.
        """
        failure, bugs = self.failure(error), self.bugs_in(error)
        of_calls = all(any(id(one) in self._outcomes for one in _chain(bug)) for bug in bugs)
        if of_calls or (traced and failure.position):
            return replace(failure, position=failure.position or OWN_CODE)
        raised = self.first_raised(bugs, order)
        return Failure.of(error, OWN_CODE if raised == order else f"{OWN_CODE} {raised}")

    def first_raised(self, errors: list[BaseException], order: int) -> int:
        """The order of the last outcome before the first of them, their members or their causes. `order` is now."""
        parts = (one for error in errors for member in _with_members(error) for one in _chain(member))
        return min(self._raised.get(id(one), (one, order))[1] for one in parts)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def _with_members(error: BaseException) -> list[BaseException]:
    parts = [error]
    for part in parts:
        parts += part.exceptions if isinstance(part, BaseExceptionGroup) else ()
    return parts
