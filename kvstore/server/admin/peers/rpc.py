"""Derives a peer operation's request, validation and dispatch from its declaration in admin/peers/calls.

Invariant: an argument at its default value is not sent, because the previous release may not know it.
Invariant: a handler runs only with arguments of the declared types, whether the caller is local or remote.
"""

import inspect
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from types import NoneType
from typing import Any, cast, get_type_hints, is_typeddict

import msgspec

from kvstore.base.documents import checked
from kvstore.base.errors import Invalid, Unavailable


class Operation[**P, R]:
    """Calling it builds a request; `handled_by` binds the function that serves it."""

    def __init__(self, signature: Callable[P, R], seconds: float, effect: bool, always: Collection[str]) -> None:
        self.name = signature.__name__
        self.seconds = seconds
        self.effect = effect
        hints, parameters = get_type_hints(signature), inspect.signature(signature).parameters
        defaults = {name: one.default for name, one in parameters.items() if one.default is not one.empty}
        fields = [(name, hints[name], defaults.get(name, msgspec.NODEFAULT)) for name in parameters]
        self.arguments_type = msgspec.defstruct(self.name, fields, forbid_unknown_fields=True)
        self.reply_type: type[R] = hints["return"]
        self._omitted = {name: default for name, default in defaults.items() if name not in always}

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> AdminCall[R]:
        values = msgspec.structs.asdict(self.arguments_type(*args, **kwargs))
        sent = {name: value for name, value in values.items() if value != self._omitted.get(name, msgspec.NODEFAULT)}
        return AdminCall(self, msgspec.to_builtins(sent, str_keys=True))

    def handled_by(self, function: Callable[P, Awaitable[R]]) -> Handler:
        return Handler(self, function)


def operation[**P, R](
    seconds: float, *, effect: bool = True, always: Collection[str] = ()
) -> Callable[[Callable[P, R]], Operation[P, R]]:
    """Declare an operation with the name, arguments and reply type of the decorated signature.

    `seconds`: how long a caller waits by default.
    `effect`: False if it changes nothing that a caller can observe, so that a lost reply is a definite failure.
    `always`: arguments that are sent even at their default value.
    """
    return lambda signature: Operation(signature, seconds, effect, always)


@dataclass(frozen=True, slots=True)
class AdminCall[R]:
    operation: Operation[..., R]
    arguments: dict[str, Any]  # as JSON values

    def decode_reply(self, reply: Mapping[str, Any]) -> R:
        """A Struct ignores unknown fields, and a TypedDict keeps them. Raises Unavailable."""
        operation = self.operation
        if operation.reply_type is NoneType:
            return cast(R, None)
        try:
            if is_typeddict(operation.reply_type):
                return checked(reply, operation.reply_type)
            return msgspec.convert(reply, operation.reply_type, str_keys=True)
        except msgspec.ValidationError as error:
            raise Unavailable(f"malformed reply to {operation.name}: {error}", definite=not operation.effect) from None


@dataclass(frozen=True, slots=True)
class Handler:
    operation: Operation[..., Any]
    function: Callable[..., Awaitable[Any]]


class Dispatcher:
    def __init__(self, handlers: Iterable[Handler]) -> None:
        self._handlers: dict[str, Handler] = {}
        for handler in handlers:
            self.add(handler)

    def add(self, handler: Handler) -> None:
        assert handler.operation.name not in self._handlers
        self._handlers[handler.operation.name] = handler

    async def run[R](self, call: AdminCall[R]) -> R:
        return call.decode_reply(await self.perform(call.operation.name, call.arguments))

    async def perform(self, name: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Takes and returns JSON values. Raises Invalid for an unknown operation or argument."""
        handler = self._handlers.get(name)
        if handler is None:
            raise Invalid(f"there is no operation {name!r}")
        try:
            checked = msgspec.convert(arguments, handler.operation.arguments_type, str_keys=True)
        except msgspec.ValidationError as error:
            raise Invalid(f"wrong arguments for {name}: {error}") from None
        reply = await handler.function(**msgspec.structs.asdict(checked))
        return {} if reply is None else dict(msgspec.to_builtins(reply, str_keys=True))
