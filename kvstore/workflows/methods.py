"""Recognizes the steps and workflows that are defined as methods."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Literal

from kvstore.workflows.values import hints

Receiver = Literal["self", "cls"]

ORIGIN_CLASSES_MAX = 8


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


def origin_of(function: Any, receiver: object = None) -> tuple[str, ...]:
    """The names of a method's class and, once it is bound, of that class's bases. Empty for a function."""
    if receiver is not None:
        kind = receiver if isinstance(receiver, type) else type(receiver)
        return tuple(base.__name__ for base in kind.__mro__[:-1][:ORIGIN_CLASSES_MAX])
    return tuple(name for name in getattr(function, "__qualname__", "").split(".")[-2:-1] if name != "<locals>")


def clash(name: str, ours: tuple[str, ...], theirs: tuple[str, ...]) -> str:
    """Why two methods with this name are not the same workflow, if they are not. A subclass stands for its base."""
    if not ours or not theirs or ours[0] in theirs or theirs[0] in ours:
        return ""
    return (
        f"{ours[0]}.{name} and {theirs[0]}.{name} both have the workflow name {name!r}: give each its own with "
        f"@workflow(name=...), or state name={name!r} if the class was only renamed"
    )
