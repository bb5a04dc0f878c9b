"""Stands in for a part of a step's exception that the journal does not have.

Invariant: workflow code that uses the stand-in pauses its run, even if it catches every exception.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NoReturn

from kvstore.workflows.engine.scheduler import Scheduler
from kvstore.workflows.errors import WorkflowError

_PROBING: ContextVar[bool] = ContextVar("probing", default=False)
_OPERATORS = ["add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor", "lshift", "rshift"]
_METHODS = (
    "str format bytes bool int float index round neg abs hash eq ne lt le gt ge len iter next reversed contains "
    "getitem setitem delitem call enter exit aenter aexit aiter await fspath"
)


@contextmanager
def probing() -> Iterator[None]:
    """Inside this block, the use of a stand-in only raises an exception."""
    token = _PROBING.set(True)
    try:
        yield
    finally:
        _PROBING.reset(token)


def refuse(problem: str) -> NoReturn:
    """Pause the run if workflow code is calling. Elsewhere, raise WorkflowError."""
    if isinstance(loop := asyncio._get_running_loop(), Scheduler) and not _PROBING.get():
        loop.refuse(problem)
    raise WorkflowError(problem)


class Unstored:
    """Only `is`, `type()` and `repr()` do not count as a use."""

    __slots__ = ("_names", "_what")

    def __init__(self, what: str, names: str | None = None) -> None:
        self._what = what
        self._names = None if names is None else names.split()  # of the original's public attributes, if known

    def refuse(self, *_: Any, **__: Any) -> NoReturn:
        refuse(
            f"the code uses {self._what} of a step's exception, which the journal cannot restore. "
            "Change the workflow so that it does not, and then retry the run"
        )

    __class__ = property(refuse)  # for isinstance()

    def __repr__(self) -> str:
        return "<not stored>"  # the original's may show credentials

    def __getattr__(self, name: str) -> NoReturn:
        absent = self._names is not None and name not in self._names and not name.startswith("_")
        if absent or (name.startswith("__") and name != "__name__"):  # Python looks for optional ones, as __notes__
            raise AttributeError(name)
        self.refuse()


for _name in (*_METHODS.split(), *_OPERATORS, *(f"r{one}" for one in _OPERATORS)):
    setattr(Unstored, f"__{_name}__", Unstored.refuse)
