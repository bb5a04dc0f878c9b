"""Stores and reads the arguments and the result of a step or a workflow, by the hints of its function."""

import asyncio
import dataclasses
import inspect
import reprlib
import typing
from collections import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec

from kvstore.runs import envelope
from kvstore.runs.limits import PAYLOAD_BYTES_MAX
from kvstore.workflows.errors import CodecError, PayloadError
from kvstore.workflows.values import differences, hints, plans
from kvstore.workflows.values.checks import Breach, Notices, notice
from kvstore.workflows.values.copies import Arguments
from kvstore.workflows.values.payload import (
    ERRORS,
    PLAIN,
    UNKNOWN,
    Node,
    Payloads,
    Received,
    explaining_read,
    is_unsealed,
    refuse_problem,
    stored_input,
    without_layouts,
)
from kvstore.workflows.values.reader import RETYPE, unwrap

_NO_RESULT = (typing.NoReturn, typing.Never)


class Written(NamedTuple):
    data: bytes
    breach: Breach | None = None  # if the value does not read back as it is
    fingerprint: bytes = b""  # then: that of the value, if it tells the value from what was read


class Signature:
    """Converts the arguments and result of a function. Hints are resolved on first use."""

    def __init__(
        self, function: Callable[..., Any], name: str, *, strict: bool | None = None, for_clients: bool = False
    ) -> None:
        self._strict = strict  # for its callers
        self._for_clients = for_clients  # a reader of the result may lack its hint
        self._function = inspect.unwrap(function)
        self._signature = hints.signature(function)
        self._name = name
        self._input = f"the input of {name}"
        self._output = f"the result of {name}"

    def check_definition(self, *, parameters: bool) -> None:
        """Refuse the hints that neither a converter nor a later definition can make usable."""
        annotations = {self._output: self._signature.return_annotation}
        for name in self._required() if parameters else ():
            annotations[self._argument(name)] = self._signature.parameters[name].annotation
        for what, annotation in annotations.items():
            try:
                hint = self._resolve(annotation)
                shape = hints.shape(_awaited(hint) if what == self._output else hint)
            except ERRORS:
                continue
            refuse_problem(shape, what)

    @property
    def mentions_secret(self) -> bool:
        return self._result_has_secret or hints.reaches(self._all_parameters, hints.is_secret)

    def check_step(self, payloads: Payloads) -> None:
        if payloads.rules:
            payloads.check(self._result, self._output)
        if self._result_has_secret:  # before the step acts, since its result could not be stored afterwards
            payloads.require_codec(self._output, "may hold a secret")

    def check_workflow(self, payloads: Payloads) -> None:
        for name in self._required():
            payloads.check(self._parameters[name], self._argument(name))
        # A result is stored without its hint, which may therefore be unresolvable, or describe storable classes.
        try:
            foreign = hints.shape(self._result).foreign
        except ERRORS:
            return
        if not any(map(hints.is_abstract, foreign)):
            payloads.check(self._result, self._output)

    def encode_arguments(
        self, arguments: Sequence[Any], keywords: Mapping[str, Any] | None = None, payloads: Payloads = PLAIN
    ) -> bytes:
        """Raises PayloadError unless the function can be called with the decoded arguments."""
        bound = self._bind(arguments, keywords or {})
        data = self._write_arguments(bound.args, bound.kwargs, payloads)
        if self._are_exact(bound.args, bound.kwargs):
            return stored_input(data, payloads)
        converts = _converts(self._all_parameters)
        with Notices(self._input) as notices:
            call, validated = self._read_arguments(data, payloads.reading(noted=converts))
        if payloads.checks.lists or payloads.checks.is_strict_for(self._strict):
            for breach in [*self._changed_arguments(bound, call, payloads), *notices.breaches]:
                payloads.checks.report(breach, option=self._strict)
        if converts and validated:  # see `_converted`
            data = self._write_arguments(*call, payloads)
        elif payloads.codec is None and hints.reaches(
            self._all_parameters, hints.is_secret
        ):  # a hint may make one of plain data
            try:
                self._write_arguments(*call, payloads)
            except PayloadError as error:  # any other is no reason to refuse the data: see pins
                if isinstance(error, CodecError):
                    raise
        return stored_input(data, payloads)

    def _are_exact(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> bool:
        """See `plans.is_exact`."""
        if keywords or len(arguments) > len(self._positional):
            return False
        return all(map(plans.is_exact, arguments, self._positional))

    def _changed_arguments(self, sent: inspect.BoundArguments, call: Arguments, payloads: Payloads) -> Iterator[Breach]:
        read = self._bind(*call).arguments
        for name, value in sent.arguments.items():
            with suppress(RecursionError):
                yield from payloads.changed(differences.between(value, read[name]), self._argument(name))

    def decode_arguments(self, data: bytes, payloads: Payloads = PLAIN) -> Arguments:
        return self._read_arguments(envelope.from_input(payloads.open(data)), payloads)[0]

    def receive_arguments(self, data: bytes, payloads: Payloads) -> Received:
        is_open, data = is_unsealed(data), envelope.from_input(payloads.open(data))
        return payloads.settle(
            data,
            lambda stored: self._read_arguments(stored, payloads, by_notes=payloads.noted),
            lambda call: self._write_arguments(
                call[0], call[1], dataclasses.replace(payloads, sent=data, sent_openly=is_open)
            ),
            self._input,
        )

    def _write_arguments(self, arguments: Sequence[Any], keywords: Mapping[str, Any], payloads: Payloads) -> bytes:
        """For the `args` and `kwargs` of a bound call, in which every argument that can be is positional."""
        call = {"args": arguments, "kwargs": keywords} if keywords else arguments
        exact = self._are_exact(arguments, keywords) or (hints.is_plain(list(arguments)) and hints.is_plain(keywords))
        return payloads.write(call, self._input, PAYLOAD_BYTES_MAX, self._all_parameters, exact=exact)

    def _read_arguments(self, data: bytes, payloads: Payloads, *, by_notes: bool = False) -> tuple[Arguments, bool]:
        """`by_notes` checks the values in place of a starter that did not know the hints."""
        if data.startswith(envelope.NOTED):
            with explaining_read(self._input, self._all_parameters):
                data = without_layouts(data, self._all_parameters)
        bound, validated = self._bind(*self._split(data, payloads)), False

        def read(name: str, raw: bytes | Node) -> Any:
            nonlocal validated
            value, now = payloads.read(raw, self._parameters[name], self._argument(name))
            validated |= now
            if by_notes and isinstance(raw, Node):
                for breach in payloads.changed_since(raw, value, self._argument(name)):
                    notice(breach)
            return value

        for name, raw in bound.arguments.items():
            if isinstance(raw, tuple):
                bound.arguments[name] = tuple(read(name, one) for one in raw)
            elif isinstance(raw, dict):
                bound.arguments[name] = {key: read(name, one) for key, one in raw.items()}
            else:
                bound.arguments[name] = read(name, raw)
        return (bound.args, bound.kwargs), validated

    def _split(self, data: bytes, payloads: Payloads) -> tuple[list[Any], dict[str, Any]]:
        try:
            if data.startswith(envelope.NOTED):
                call = unwrap((node := payloads.load(data)).value)
                args, kwargs = (call, {}) if isinstance(call, list) else (unwrap(call["args"]), call["kwargs"])
                return list(map(node.part, args)), {key: node.part(one) for key, one in kwargs.items()}
            call = _CALL.decode(data)
        except ERRORS as error:
            raise PayloadError(f"{self._input} cannot be read: {error}") from None
        args, kwargs = (call, {}) if isinstance(call, list) else (call.args, call.kwargs)
        return list(map(bytes, args)), {key: bytes(one) for key, one in kwargs.items()}

    def write_result(self, value: object, payloads: Payloads) -> Written:
        """As `encode_result`, and finds out whether the value reads back as it is."""
        kind, hint = type(value), self._written_result
        if kind in hints.SCALARS and (hint is kind or hint is Any):
            try:
                if len(data := msgspec.msgpack.encode(value)) <= PAYLOAD_BYTES_MAX:
                    return Written(payloads.seal(data))
            except ERRORS:  # `encode_result` explains it
                pass
        exact = plans.is_exact(value, hint)
        data = self._encode_result(value, payloads, exact=exact)
        if not exact and (payloads.checks.strict or payloads.checks.lists):
            with suppress(*ERRORS):  # a value that is nested too deeply to compare, or a hint that the reader refuses
                return self._checked(data, value, hint, payloads)
        return Written(payloads.seal(data))

    def _checked(self, data: bytes, value: object, hint: Any, payloads: Payloads) -> Written:
        plain = hints.is_plain(value)
        is_open = payloads.typed and hint in (Any, type(value))
        if (is_open or hints.shape(hint).active) and hints.is_standard(value):  # validators must see it only once
            return Written(payloads.seal(data))
        try:
            with Notices(self._output) as notices:
                read = payloads.read(data, hint, self._output)[0]
        except PayloadError:
            read, breaches = None, [Breach(self._output, "cannot be read back by its type hint", RETYPE)]
        else:
            difference = None if plain and read == value else differences.between(value, read)
            breaches = payloads.changed(difference, self._output)
        if not (breaches or notices.breaches):
            return Written(payloads.seal(data))
        with suppress(PayloadError):  # with every class noted, so that any correct hint can restore it
            data = payloads.write(value, self._output, PAYLOAD_BYTES_MAX, UNKNOWN)
        ours, theirs = (differences.fingerprint(one, payloads.converter, bases=payloads.typed) for one in (value, read))
        if not breaches:  # every reading finds this breach, until the hint is corrected
            return Written(payloads.seal(data), notices.breaches[0], ours)
        return Written(payloads.seal(data), breaches[0], b"" if ours == theirs else ours)

    def encode_result(self, value: object, payloads: Payloads = PLAIN) -> bytes:
        return payloads.seal(self._encode_result(value, payloads, exact=plans.is_exact(value, self._written_result)))

    def _encode_result(self, value: object, payloads: Payloads, *, exact: bool) -> bytes:
        hint = self._written_result
        if self._result_has_secret and hints.is_plain(value) and value:
            payloads.require_codec(self._output, "may hold a secret")
        try:
            data = payloads.write(value, self._output, PAYLOAD_BYTES_MAX, hint, exact=exact and not self._for_clients)
            return self._converted(data, hint, payloads) if _converts(hint) else data
        except PayloadError as error:
            if payloads.codec is None and payloads.rules and not isinstance(error, CodecError):
                error.args = (f"{error}. It returned {_BRIEFLY.repr(value)}",)  # that is all that remains of the value
            raise

    def _converted(self, data: bytes, hint: Any, payloads: Payloads) -> bytes:
        """Only the writer can tell that the maps in a result are no instances, and so need their attrs converters."""
        try:
            value, validated = payloads.reading(noted=True).read(data, hint, self._output)
        except PayloadError:
            try:
                payloads.read(data, hint, self._output)
            except PayloadError:
                return data  # the reader refuses it too, and keeps it for a corrected hint
            raise
        return payloads.write(value, self._output, PAYLOAD_BYTES_MAX, hint) if validated else data

    def decode_result(self, data: bytes, payloads: Payloads = PLAIN) -> Any:
        return payloads.read(payloads.open(data), self._result, self._output)[0]

    def receive_result(self, data: bytes, payloads: Payloads) -> Received:
        return payloads.receive(data, self._result, self._output)

    def _argument(self, name: str) -> str:
        return f"argument {name!r} of {self._name}"

    def _required(self) -> list[str]:
        named = (one for one in self._signature.parameters.values() if one.kind not in _VARIADIC)
        return [one.name for one in named if one.default is one.empty]

    @cached_property
    def _parameters(self) -> dict[str, Any]:
        found = {}
        for name, parameter in self._signature.parameters.items():
            hint = self._resolve(parameter.annotation)
            found[name] = typing.Optional[hint] if parameter.default is None else hint  # noqa: UP045
        return found

    @cached_property
    def _positional(self) -> list[Any]:
        """The hints of the parameters that precede any `*args`."""
        parameters = self._signature.parameters.values()
        return [self._parameters[one.name] for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD]

    @cached_property
    def _result_has_secret(self) -> bool:
        return hints.reaches(self._written_result, hints.is_secret)

    @property
    def _written_result(self) -> Any:
        """A result is stored even if its hint cannot be resolved."""
        try:
            return self._result
        except PayloadError:
            return Any

    @cached_property
    def _all_parameters(self) -> Any:
        return tuple.__class_getitem__(tuple(self._parameters.values())) if self._parameters else Any

    @cached_property
    def _result(self) -> Any:
        return _awaited(self._resolve(self._signature.return_annotation))

    def _bind(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> inspect.BoundArguments:
        try:
            return self._signature.bind(*arguments, **keywords)
        except TypeError as error:
            raise PayloadError(f"{self._input} does not match its parameters: {error}") from None

    def _resolve(self, annotation: Any) -> Any:
        if annotation is inspect.Signature.empty:
            return Any
        holder = SimpleNamespace(__annotations__={"hint": annotation})
        function = getattr(self._function, "__func__", self._function)
        scope = {one.__name__: one for one in getattr(function, "__type_params__", ())}
        try:
            if inspect.isfunction(function):
                for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                    with suppress(ValueError):  # not assigned yet
                        scope[name] = cell.cell_contents
            module = getattr(function, "__globals__", {})
            return typing.get_type_hints(holder, module, scope, include_extras=True)["hint"]
        except (NameError, AttributeError, SyntaxError, TypeError, ValueError) as error:
            raise PayloadError(
                f"the type hint {annotation!r} of {self._name} cannot be resolved: {error}. "
                "Define or import the type at module level, outside `if TYPE_CHECKING`"
            ) from None


def _converts(hint: Any) -> bool:
    with suppress(*ERRORS):
        return hint is not Any and hints.shape(hint).converts
    return False


def _awaited(hint: Any) -> Any:
    """The hint of the value that is stored. A plain step may return an awaitable."""
    if hints.class_of(hint) in (abc.Awaitable, abc.Coroutine, asyncio.Future, asyncio.Task):
        return (Any, *typing.get_args(hint))[-1]
    return Any if hint in _NO_RESULT or isinstance(hint, list | tuple) else hint  # `-> [int]` is only a remark


class _Call(msgspec.Struct):
    """The input of a call with arguments that cannot be passed by position. Any other input is a list."""

    args: list[msgspec.Raw]
    kwargs: dict[str, msgspec.Raw]


_CALL = msgspec.msgpack.Decoder(list[msgspec.Raw] | _Call)
_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
_BRIEFLY = reprlib.Repr()
_BRIEFLY.maxstring = _BRIEFLY.maxother = 200
