"""Takes instances of dataclasses, attrs classes, structs and pydantic models apart, and puts them together."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import msgspec

from kvstore.workflows.values import hints, snapshots
from kvstore.workflows.values.unstored import Unstored

SAME_AS = "same as"  # the key of a map that stands for a field's own container. A snapshot is never a map
ATTRIBUTE_PACKAGES = frozenset({"collections"})  # whose classes count as data in a private attribute


def fields_of(record: Any) -> dict[str, Any]:
    kind: Any = type(record)
    values = ((name, getattr(record, name, msgspec.UNSET)) for name in hints.field_names(kind))
    return {name: value for name, value in values if value is not msgspec.UNSET}


def attributes_of(record: Any) -> dict[str, Any]:
    """What the instance holds beside its fields, except for cached properties."""
    kind: Any = type(record)
    held = getattr(record, "__dict__", {}) | (getattr(record, "__pydantic_private__", None) or {})
    names = held.keys() - hints.field_names(kind)
    return {
        name: held[name]
        for name in sorted(names)
        if not name.startswith("__")
        and not isinstance(inspect.getattr_static(kind, name, None), functools.cached_property)
    }


def read_attributes(data: bytes, found: dict[str, Any]) -> tuple[dict[str, Any], set[str]]:
    """The stored attributes, and the names of those whose classes this process does not have."""
    stored = msgspec.msgpack.decode(data) if data else {}
    read = snapshots.Reader(ATTRIBUTE_PACKAGES).read
    values = {
        name: found.get(one[SAME_AS], Unstored(name)) if isinstance(one, dict) else read(one)
        for name, one in stored.items()
    }
    missing = {name for name, one in values.items() if type(one) is Unstored}
    return {name: one for name, one in values.items() if name not in missing}, missing


def former_names(kind: Any, name: str) -> list[str]:
    """The aliases of a model's field, under which an earlier version of the class may have stored it."""
    field = kind.model_fields[name] if hints.is_base_model(kind) else None
    alias = getattr(field, "validation_alias", None)
    return [one for one in getattr(alias, "choices", [alias]) if isinstance(one, str) and one not in kind.model_fields]


def blank(kind: Any) -> Any:
    """An instance that no code of its class has seen."""
    record = snapshots.native_base(kind).__new__(kind)
    if hints.is_base_model(kind):
        object.__setattr__(record, "__pydantic_fields_set__", set())
        if kind.__private_attributes__ or not hints.is_root_model(kind):
            object.__setattr__(record, "__pydantic_private__", {} if kind.__private_attributes__ else None)
    return record


def fill(record: Any, values: dict[str, Any]) -> Any:
    """Set fields and attributes, without running any code of the class."""
    kind: Any = type(record)
    for name, value in values.items():
        if isinstance(record, msgspec.Struct):
            msgspec.structs.force_setattr(record, name, value)
        elif not hints.is_base_model(kind):
            object.__setattr__(record, name, value)
        else:
            (record.__pydantic_private__ if name in kind.__private_attributes__ else vars(record))[name] = value
    return record


def defaults(kind: Any, found: dict[str, Any]) -> dict[str, Any]:
    """The fields that `found` lacks. This runs their factories. Raises ValueError if one is required."""
    missing = [name for name in hints.field_names(kind) if name not in found]
    if not missing:
        return {}
    if hints.is_base_model(kind) or issubclass(kind, msgspec.Struct):
        with preserving(found):
            whole = fields_of(construct(kind, found))
    else:
        whole = fields_of(_assemble(kind, found))
    if absent := [name for name in missing if name not in whole and hints.is_base_model(kind)]:
        raise ValueError(f"Object missing required field `{absent[0]}`")
    return {name: whole[name] for name in missing if name in whole}


@contextmanager
def preserving(found: dict[str, Any]) -> Iterator[None]:
    """Undo what hooks do to the containers among the fields. They stay the same objects, to which hooks may refer."""
    saved = [(one, one.copy()) for one in found.values() if type(one) in (list, dict, set)]
    yield
    for container, contents in saved:
        container.clear()
        (container.extend if type(container) is list else container.update)(contents)


def construct(kind: Any, found: dict[str, Any]) -> Any:
    """Run the hooks that follow `__init__`, which may itself convert its arguments. A model's validators do not run."""
    if hints.is_base_model(kind):
        return kind.model_construct(**found)
    if issubclass(kind, msgspec.Struct):
        return kind(**found)
    record = _assemble(kind, found)
    if hasattr(kind, "__attrs_attrs__"):
        sys.modules["attr"].validate(record)
    for hook in hints.HOOKS:
        getattr(record, hook, lambda: None)()
    return record


def remake(kind: Any, found: dict[str, Any]) -> Any:
    """A new instance, for the sake of the attributes that its class gives it. Its fields are not to be trusted."""
    if hints.is_model(kind):
        with suppress(Exception):  # validators need not accept their own output
            return validate(found["root"] if hints.is_root_model(kind) else found, kind)
    return construct(kind, found)


def _assemble(kind: Any, found: dict[str, Any]) -> Any:
    record = snapshots.native_base(kind).__new__(kind)
    for field in getattr(kind, "__attrs_attrs__", None) or dataclasses.fields(kind):
        if field.name in found:
            value = found[field.name]
        elif (factory := hints.factory_of(field)) is not None:
            value = factory(record) if getattr(field.default, "takes_self", False) else factory()
        else:
            value = getattr(field.default, "default", field.default) if hints.is_model(kind) else field.default
            if value is dataclasses.MISSING or repr(value) in ("NOTHING", "PydanticUndefined"):
                raise ValueError(f"Object missing required field `{field.name}`")
        object.__setattr__(record, field.name, value)
    return record


@functools.lru_cache(1024)
def _validator(hint: Any) -> Callable[[Any], Any]:
    function = sys.modules["pydantic"].TypeAdapter(hint).validate_python
    by_name = {"by_name": True} if "by_name" in inspect.signature(function).parameters else {}  # pydantic 2.11
    return functools.partial(function, strict=False, **by_name)


def validate(value: Any, hint: Any) -> Any:
    """By pydantic. Raises ValueError."""
    try:
        return _validator(hint)(value)
    except sys.modules["pydantic_core"].ValidationError as error:  # its own message would quote the payload
        problems = [f"{one['msg']} - at `{'.'.join(map(str, ('$', *one['loc'])))}`" for one in error.errors()[:5]]
        raise ValueError("; ".join(problems)) from None
