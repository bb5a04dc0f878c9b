"""Builds a hinted value from a decoded payload, where msgspec cannot: models, unions of classes, converters, zones.

Invariant: a stored class name only chooses among the classes that the hint lists.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import sys
from collections import abc
from contextlib import suppress
from typing import Any, NamedTuple, get_args

import msgspec

from kvstore.runs.envelope import Note
from kvstore.workflows.values import hints
from kvstore.workflows.values.hints import Converter

TYPE_KEY = "$type"  # in JSON input: the name of a union's member


@dataclasses.dataclass(frozen=True, slots=True)
class Noted:
    value: Any
    note: Note


def unwrap(node: Any) -> Any:
    return node.value if isinstance(node, Noted) else node


class Reader(NamedTuple):
    converter: Converter | None
    in_model: bool = False  # pydantic reads the classes that nothing else knows

    def read(self, node: Any, hint: Any) -> Any:
        shape = hints.shape(hint)
        if shape.native:
            return msgspec.convert(_strip(node, shape.records), hint, builtin_types=(bytes, bytearray))
        if (bare := hints.bare(hint)) is not hint:
            return self.read(node, bare)
        kind, value = hints.class_of(hint), unwrap(node)
        if hints.is_union(hint):
            return self._choose(node, get_args(hint))
        if hints.is_model(kind):
            return self._model(node, hint)
        if hints.has_fields(kind):
            _check_subclass(node, (kind,))
            return self._record(value, hint)
        if shape.problem and not self.in_model:
            raise TypeError(shape.problem)
        if kind not in shape.foreign and not shape.problem:
            return self._collection(value, kind, get_args(hint))
        if self.converter is not None and self.converter.handles(kind):
            return self.converter.decode(kind, _strip(node))
        if self.in_model:
            return _validate(_strip(node), hint)
        raise TypeError(f"{kind.__name__} needs a converter")

    def _collection(self, value: Any, kind: Any, arguments: tuple[Any, ...]) -> Any:
        if not arguments:
            raise TypeError(f"{inspect.formatannotation(kind)} is not supported with these constraints")
        if issubclass(kind, abc.Mapping):
            items = _expect(value, dict).items()
            return {self.read(key, arguments[0]): self.read(one, arguments[1]) for key, one in items}
        value = _expect(value, list, tuple)
        if kind is tuple and arguments[-1] is not Ellipsis:
            if len(value) != len(arguments):
                raise ValueError(f"Expected an array of length {len(arguments)}, got {len(value)}")
            return tuple(map(self.read, value, arguments))
        build: Any = kind if kind in (tuple, frozenset) else set if issubclass(kind, abc.Set) else list
        return build(self.read(one, arguments[0]) for one in value)

    def _read_fields(self, value: Any, hint: Any) -> dict[str, Any]:
        kind, declared, found = hints.class_of(hint), hints.fields(hint), {}
        keys, config = hints.stored_names(kind), getattr(kind, "__struct_config__", None)
        if issubclass(kind, tuple) or (config and config.array_like):
            tagged = config is not None and config.tag is not None
            value = dict(zip(keys.values(), _expect(value, list, tuple)[tagged:], strict=False))
        elif config and config.tag is not None and _expect(value, dict).get(config.tag_field, config.tag) != config.tag:
            raise ValueError(f"Expected the tag {config.tag!r}")
        for name, key in keys.items():
            if key in _expect(value, dict):
                try:
                    found[name] = self.read(value[key], declared[name])
                except (msgspec.ValidationError, TypeError, ValueError) as error:
                    raise ValueError(f"field `{key}`: {error}") from None
        return found

    def _record(self, value: Any, hint: Any) -> Any:
        kind, found = hints.class_of(hint), self._read_fields(value, hint)
        if dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__"):
            return _assemble(kind, found)
        if missing := sorted(getattr(kind, "__required_keys__", set()) - found.keys()):
            raise ValueError(f"Object missing required field `{missing[0]}`")
        return kind(**found)

    def _model(self, node: Any, hint: Any) -> Any:
        """A model that was sent as one has been validated. Anything else, such as JSON input, is validated now."""
        kind, value, inner = hints.class_of(hint), unwrap(node), self._replace(in_model=True)
        sent = isinstance(node, Noted) and kind.__name__ in node.note.classes
        if getattr(kind, "__pydantic_root_model__", False):
            with suppress(Exception):
                if sent:
                    return kind.model_construct(inner.read(value, hints.fields(hint)["root"]))
            return _validate(_strip(node), hint)
        _check_subclass(node, (kind,))
        # Only validation sets private attributes and replaces enums by their values. It also reads unusual fields.
        config = getattr(kind, "model_config", {})
        if sent and not getattr(kind, "__private_attributes__", None) and not config.get("use_enum_values"):
            with suppress(Exception):
                found = inner._read_fields(value, hint)
                if dataclasses.is_dataclass(kind):
                    if len(found) == len(hints.fields(hint)):
                        return _assemble(kind, found, hooks=False)
                elif all(name in found or not field.is_required() for name, field in kind.model_fields.items()):
                    extra = {key: _strip(one) for key, one in value.items() if key not in found}
                    extra = extra if config.get("extra") == "allow" else {}
                    model = kind.model_construct({*found, *extra} - {*node.note.unset}, **found, **extra)
                    vars(model).update(found)  # one field's alias may be another's name
                    return model
        return _validate(_strip(node), hint)

    def _choose(self, node: Any, members: tuple[Any, ...]) -> Any:
        value = unwrap(node)
        names = node.note.classes if isinstance(node, Noted) else (type(value).__name__,)
        if named := isinstance(value, dict) and not isinstance(node, Noted) and TYPE_KEY in value:
            names, node = (value[TYPE_KEY],), {key: one for key, one in value.items() if key != TYPE_KEY}
        for name in names:
            if chosen := [one for one in members if getattr(hints.class_of(one), "__name__", "") == name]:
                if named or isinstance(node, Noted) or len(chosen) == len(members):
                    return self._match(node, chosen)
                with suppress(ValueError):
                    return self._match(node, chosen)
        if named and not any(hints.class_of(one) is dict for one in members):
            raise ValueError(f"`{TYPE_KEY}` must be one of {_listed(members)}")
        return self._match(value if named else node, members)

    def _match(self, node: Any, members: abc.Sequence[Any]) -> Any:
        """Choose the member that fits best. Between equally good classes, a guess could mean the opposite."""
        value, errors = unwrap(node), []
        fits: dict[tuple[int, int], list[tuple[Any, Any]]] = {}
        for member in members:
            try:
                result = self.read(node, member)
            except Exception as error:  # from the user's validators and converter, too
                errors.append(str(error) if len(members) == 1 else f"as {_listed([member])}: {error}")
                continue
            if not (isinstance(value, dict) and hints.has_fields(kind := hints.class_of(member))):
                return result
            keys = set(hints.stored_names(kind).values())
            fits.setdefault((len(value.keys() - keys), len(keys - value.keys())), []).append((member, result))
        if not fits:
            raise ValueError("; ".join(errors))
        if len(best := fits[min(fits)]) > 1:
            raise ValueError(f"it fits each of {_listed([one for one, _ in best])}: name one in the key `{TYPE_KEY}`")
        return best[0][1]


def _listed(members: abc.Sequence[Any]) -> str:
    return ", ".join(getattr(hints.class_of(one), "__name__", str(one)) for one in members)


def _expect(value: Any, *kinds: type) -> Any:
    if not isinstance(value, kinds):
        raise TypeError(f"Expected `{kinds[0].__name__}`, got `{type(value).__name__}`")
    return value


def _strip(node: Any, records: tuple[type, ...] = ()) -> Any:
    if records:
        _check_subclass(node, records)
    if isinstance(value := unwrap(node), dict):
        return {_strip(key): _strip(one, records) for key, one in value.items()}
    return type(value)(_strip(one, records) for one in value) if isinstance(value, list | tuple) else value


def _check_subclass(node: Any, records: tuple[type, ...]) -> None:
    """Refuse to drop the fields that a subclass has added."""
    if not isinstance(node, Noted) or not isinstance(node.value, dict):
        return
    own, *bases = node.note.classes
    if all(kind.__name__ != own for kind in records):
        for kind in (one for one in records if one.__name__ in bases):
            tag = getattr(getattr(kind, "__struct_config__", None), "tag_field", None)
            if lost := sorted(map(str, node.value.keys() - {tag, *hints.stored_names(kind).values()})):
                raise ValueError(f"{own} would lose `{lost[0]}` as a {kind.__name__}: add {own} to the hint")


def _assemble(kind: Any, found: dict[str, Any], *, hooks: bool = True) -> Any:
    """As msgspec does, without `__init__`, which may convert its arguments."""
    record = object.__new__(kind)
    for field in getattr(kind, "__attrs_attrs__", None) or dataclasses.fields(kind):
        factory = getattr(field, "default_factory", getattr(field.default, "factory", dataclasses.MISSING))
        if field.name in found:
            value = found[field.name]
        elif factory is not dataclasses.MISSING:
            value = factory(record) if getattr(field.default, "takes_self", False) else factory()
        elif (value := field.default) is dataclasses.MISSING or repr(value) == "NOTHING":
            raise ValueError(f"Object missing required field `{field.name}`")
        object.__setattr__(record, field.name, value)
    if hooks and hasattr(kind, "__attrs_attrs__"):
        sys.modules["attr"].validate(record)
    for hook in ("__post_init__", "__attrs_post_init__") if hooks else ():
        getattr(record, hook, lambda: None)()
    return record


@functools.lru_cache(1024)
def _validator(hint: Any) -> abc.Callable[[Any], Any]:
    validate = sys.modules["pydantic"].TypeAdapter(hint).validate_python
    by_name = {"by_name": True} if "by_name" in inspect.signature(validate).parameters else {}  # pydantic 2.11
    return functools.partial(validate, strict=False, **by_name)


def _validate(value: Any, hint: Any) -> Any:
    try:
        return _validator(hint)(value)
    except sys.modules["pydantic_core"].ValidationError as error:  # its own message would quote the payload
        problems = [f"{one['msg']} - at `{'.'.join(map(str, ('$', *one['loc'])))}`" for one in error.errors()[:5]]
        raise ValueError("; ".join(problems)) from None
