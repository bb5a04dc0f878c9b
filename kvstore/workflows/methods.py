"""Recognizes the steps and workflows that are defined as methods."""

import inspect
from collections.abc import Callable
from typing import Any, Literal

from kvstore.workflows.values import hints

Receiver = Literal["self", "cls"]


def unwrap(function: Any) -> tuple[Callable[..., Any], Receiver | None]:
    """The function inside `staticmethod` or `classmethod`, and the parameter that attribute access binds.

    A class may also be a mere namespace for steps, so a method is recognized by the name of its first parameter.
    """
    if isinstance(function, staticmethod | classmethod):
        return function.__func__, "cls" if isinstance(function, classmethod) else None
    if not inspect.isfunction(function) or function.__qualname__.split(".")[-2:-1] in ([], ["<locals>"]):
        return function, None
    first = next(iter(hints.signature(function).parameters), None)
    return function, "self" if first == "self" else "cls" if first == "cls" else None
