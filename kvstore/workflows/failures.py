"""Stores a step's exception, and rebuilds it for workflow code.

Invariant: workflow code receives the rebuilt exception on the first execution too.
Invariant: stored data selects only exception classes that are already loaded. It imports nothing, and calls no
           constructor other than a built-in one.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

import msgspec

from kvstore.runs.limits import ERROR_CHARACTERS_MAX
from kvstore.runs.records import Failure
from kvstore.workflows import payload
from kvstore.workflows.errors import PayloadError

FIELDS_MAX = 32
FIELD_BYTES_MAX = 4_096
_SLOTS = ("errno", "strerror", "filename", "name")  # attributes of built-in exceptions outside __dict__


class _Stored(msgspec.Struct):
    classes: list[tuple[str, str]] = []  # module and qualified name, most general first
    args: list[Any] | None = None
    attributes: dict[str, Any] = {}


def store(error: Exception) -> bytes:
    """Arguments and attributes that are large, or are not payloads, are left out."""
    classes = [(one.__module__, one.__qualname__) for one in type(error).__mro__[::-1] if issubclass(one, Exception)]
    fields = dict(list(vars(error).items())[:FIELDS_MAX])
    for name in _SLOTS:
        with suppress(Exception):
            if (value := getattr(error, name)) is not None:
                fields[name] = value
    attributes = {name: value for name, value in fields.items() if _fits(value)}
    return payload.encode(_Stored(classes, list(error.args) if _fits(error.args) else None, attributes))


def rebuild(data: bytes | None, failure: Failure) -> Exception:
    """If the class is not loaded, or cannot reproduce the message, the result has a subclass of the same name."""
    stored = _Stored()
    with suppress(PayloadError):
        stored = payload.decode(data or b"", _Stored)
    known: list[type[Exception]] = [Exception]
    for module, name in stored.classes:
        if (found := _find(module, name, known)) is not None:
            known.append(found)
    for kind in reversed(known):
        with suppress(Exception):
            error = _instance(kind, stored, failure)
            if kind.__name__ == failure.type and str(error)[:ERROR_CHARACTERS_MAX] == failure.message:
                return error
        with suppress(Exception):
            return _instance(type(failure.type, (kind,), {"__str__": lambda _: failure.message}), stored, failure)
    return Exception(failure.message)


def _fits(value: object) -> bool:
    try:
        payload.decode(payload.encode(value, limit=FIELD_BYTES_MAX))
    except PayloadError:
        return False
    return True


def _find(module: str, name: str, bases: list[type[Exception]]) -> type[Exception] | None:
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if isinstance(found, type) and issubclass(found, Exception):
        return found
    nested = (one for base in reversed(bases) for one in reversed(base.__subclasses__()))
    return next((one for one in nested if (one.__module__, one.__qualname__) == (module, name)), None)


def _instance(kind: type[Exception], stored: _Stored, failure: Failure) -> Exception:
    native: Any = next(one for one in kind.__mro__ if one.__module__ == "builtins")
    error: Exception = native.__new__(kind)
    error.args = (failure.message,) if stored.args is None else tuple(stored.args)
    for name, value in stored.attributes.items():
        if not name.startswith("__"):
            with suppress(AttributeError, TypeError):
                Exception.__setattr__(error, name, value)
    return error
