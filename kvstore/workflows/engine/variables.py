"""Carries context variables from workflow code to steps.

Invariant: they travel one way. A replay skips the step, so workflow code must not see what the step sets.
"""

import types
from collections.abc import Coroutine, Generator
from contextvars import Context
from typing import Any

from kvstore.recipes.tasks import detach_decimal


@types.coroutine
def within[T](variables: Context, work: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await `work` in a copy of `variables`. Unlike a task, this takes no turn of the loop and no journal position."""
    context = variables.copy()
    context.run(detach_decimal)
    resume: Any = work.send
    value = None
    while True:
        try:
            awaited = context.run(resume, value)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        finally:
            value = None  # an exception would form a cycle with this frame
        try:
            resume, value = work.send, (yield awaited)
        except BaseException as error:
            resume, value = work.throw, error
