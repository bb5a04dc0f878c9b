"""Encodes arguments, results and signal values as MessagePack.

Invariant: stored bytes never select a class. Only the reader's type hints do.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from types import SimpleNamespace
from typing import Any

import msgspec

from kvstore.runs.limits import PAYLOAD_BYTES_MAX
from kvstore.workflows.errors import PayloadError, PayloadTooLarge

_SUPPORTED = "use None, bool, 64-bit int, float, str, bytes, list, dict, datetime, a dataclass or a msgspec.Struct"
_CODEC_ERRORS = (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError, NameError)


def encode(value: object, what: str = "the value", limit: int = PAYLOAD_BYTES_MAX) -> bytes:
    """Raises PayloadError. `what` names the value in its message."""
    try:
        data = msgspec.msgpack.encode(value)
    except _CODEC_ERRORS as error:
        advice = "a call is missing `await`" if "coroutine" in str(error) else _SUPPORTED
        raise PayloadError(f"{what} cannot be stored: {error}; {advice}") from None
    if len(data) > limit:
        raise PayloadTooLarge(
            f"{what} has {len(data)} bytes; at most {limit} are allowed. Store the data under a key, and pass the key"
        )
    return data


def decode(data: bytes | msgspec.Raw, hint: Any = Any, what: str = "the value") -> Any:
    """Without a hint, dataclasses and structs become dicts, and tuples and sets become lists. Raises PayloadError."""
    try:
        return msgspec.msgpack.decode(data, type=hint)
    except _CODEC_ERRORS as error:
        raise PayloadError(f"{what} cannot be read as {inspect.formatannotation(hint)}: {error}") from None


class Signature:
    """Converts the arguments and result of a function. Hints are resolved on first use."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = inspect.unwrap(function)
        self._signature = inspect.signature(function)
        self._name = name

    def encode_arguments(self, arguments: Sequence[Any], keywords: Mapping[str, Any] | None = None) -> bytes:
        """Raises PayloadError unless the function can be called with the decoded arguments."""
        bound = self._bind(arguments, keywords or {})
        data = encode({"args": bound.args, "kwargs": bound.kwargs} if bound.kwargs else bound.args, self._input)
        self.decode_arguments(data)
        return data

    def decode_arguments(self, data: bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
        stored = decode(data, list[msgspec.Raw] | _Call, self._input)
        bound = self._bind(stored, {}) if isinstance(stored, list) else self._bind(stored.args, stored.kwargs)
        for name, raw in bound.arguments.items():
            hint, what = self._parameters[name], f"argument {name!r} of {self._name}"
            if isinstance(raw, tuple):
                bound.arguments[name] = tuple(decode(one, hint, what) for one in raw)
            elif isinstance(raw, dict):
                bound.arguments[name] = {key: decode(one, hint, what) for key, one in raw.items()}
            else:
                bound.arguments[name] = decode(raw, hint, what)
        return bound.args, bound.kwargs

    def encode_result(self, value: object) -> bytes:
        return encode(value, f"the result of {self._name}")

    def decode_result(self, data: bytes) -> Any:
        return decode(data, self._result, f"the result of {self._name}")

    @property
    def _input(self) -> str:
        return f"the input of {self._name}"

    @cached_property
    def _parameters(self) -> dict[str, Any]:
        hints = {}
        for name, parameter in self._signature.parameters.items():
            hint = self._resolve(parameter.annotation)
            hints[name] = typing.Optional[hint] if parameter.default is None else hint  # noqa: UP045
        return hints

    @cached_property
    def _result(self) -> Any:
        return self._resolve(self._signature.return_annotation)

    def _bind(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> inspect.BoundArguments:
        try:
            return self._signature.bind(*arguments, **keywords)
        except TypeError as error:
            raise PayloadError(f"{self._input} does not match its parameters: {error}") from None

    def _resolve(self, annotation: Any) -> Any:
        if annotation is inspect.Signature.empty:
            return Any
        holder = SimpleNamespace(__annotations__={"hint": annotation})
        scope = {one.__name__: one for one in getattr(self._function, "__type_params__", ())}
        try:
            if inspect.isfunction(self._function):
                scope |= inspect.getclosurevars(self._function).nonlocals
            module = getattr(self._function, "__globals__", {})
            return typing.get_type_hints(holder, module, scope, include_extras=True)["hint"]
        except (NameError, AttributeError, SyntaxError, TypeError, ValueError) as error:
            raise PayloadError(
                f"the type hint {annotation!r} of {self._name} cannot be resolved: {error}. "
                "Define or import the type at module level, outside `if TYPE_CHECKING`"
            ) from None


class _Call(msgspec.Struct):
    """The input of a call with arguments that cannot be passed by position. Any other input is a list."""

    args: list[msgspec.Raw]
    kwargs: dict[str, msgspec.Raw]
