"""Compares the arguments of a start with those of the run that has its id, as the workflow would receive them.

Invariant: what a default factory or a validator makes up is no difference. Each input is read twice, and the places at
           which its two readings disagree are left out.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import MethodType
from typing import Any

import msgspec

from kvstore.runs import inputs
from kvstore.runs.inputs import First
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.errors import CodecError
from kvstore.workflows.values import hints
from kvstore.workflows.values.instances import plan_of
from kvstore.workflows.values.payload import Payloads

Place = tuple[Any, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class _Default:
    """In a field of a model that the caller did not set."""

    value: Any


def differ(
    workflow: Workflow[..., Any] | str, payloads: Payloads, encode: Callable[[], bytes], first: First, arguments: bytes
) -> bool:
    """`encode` makes `arguments` again, which may run default factories too."""
    try:
        first, arguments = first._replace(data=payloads.open(first.data)), payloads.open(arguments)
    except CodecError as error:
        raise inputs.undecodable() from error
    if first.data == arguments:
        return False
    if isinstance(workflow, Workflow):
        with suppress(Exception):  # the run has another version, or its input no longer passes a validator
            old = [_read(workflow, first.data, payloads.reading(noted=first.hintless)) for _ in range(2)]
            new = [_read(workflow, data, payloads) for data in (arguments, encode())]
            made_up = {*_differences(*old), *_differences(*new)}
            return any(
                made_up.isdisjoint(place[:end] for end in range(len(place) + 1))
                for place in _differences(old[0], new[0])
            )
    return inputs.differ_without_hints(first, arguments)


def _differences(old: dict[Place, Any], new: dict[Place, Any]) -> Iterator[Place]:
    """A place that only one side has lies in a container whose own entry differs."""
    for place in old.keys() & new.keys():
        values = [one.value if isinstance(one, _Default) else one for one in (old[place], new[place])]
        if not (isinstance(old[place], _Default) and isinstance(new[place], _Default)) and not _equal(*values):
            yield place


def _equal(old: Any, new: Any) -> bool:
    return old is new or bool(old == new or (old != old and new != new))


def _read(workflow: Workflow[..., Any], data: bytes, payloads: Payloads) -> dict[Place, Any]:
    args, kwargs = workflow.signature.decode_arguments(data, payloads)
    function = MethodType(workflow.function, workflow) if workflow.receiver else workflow.function
    bound = hints.signature(function).bind(*args, **kwargs)
    bound.apply_defaults()
    return dict(_parts(bound.arguments, (), payloads.converter))


def _parts(
    value: Any, place: Place, converter: hints.Converter | None, *, default: bool = False
) -> Iterator[tuple[Place, Any]]:
    """Each simple value, and the outline of each container."""
    kind = type(value)
    if hints.is_record_class(kind):
        yield place, kind.__name__
        fields = {name: getattr(value, name, msgspec.UNSET) for name in plan_of(kind).keys}
        given = getattr(value, "__pydantic_fields_set__", fields)
        for name, one in fields.items():
            yield from _parts(one, (*place, name), converter, default=name not in given)
        yield from _parts(getattr(value, "__pydantic_extra__", None) or {}, (*place, None), converter)
    elif isinstance(value, Mapping | list | tuple | deque):
        items = value if isinstance(value, Mapping) else dict(enumerate(value))
        yield place, (isinstance(value, Mapping), frozenset(items))
        for key, one in items.items():
            yield from _parts(one, (*place, key), converter)
    else:
        if converter is not None and kind not in hints.SCALARS and converter.handles(kind):  # it may lack `__eq__`
            value = converter.encode(value)
        yield place, _Default(value) if default else value
