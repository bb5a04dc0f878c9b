"""Builds a hinted value from a decoded payload, where msgspec cannot: models, unions of classes, converters, zones.

Invariant: a value is validated once. An instance that was stored whole is only rebuilt. Other data, such as JSON, is
           validated, and the reader reports that, so that the outcome can be stored.
Invariant: a stored class name only chooses among the classes that the hint lists, and a few standard ones.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections import abc
from contextlib import suppress
from typing import Any, get_args

import msgspec

from kvstore.runs.envelope import Note
from kvstore.workflows.values import hints, instances
from kvstore.workflows.values.hints import Converter

TYPE_KEY = "$type"  # in JSON input: the name of a union's member


@dataclasses.dataclass(frozen=True, slots=True)
class Noted:
    value: Any
    note: Note


def unwrap(node: Any) -> Any:
    return node.value if isinstance(node, Noted) else node


class _LosesFields(ValueError):
    """Reading a subclass by the hint of its base would drop data."""


class Reader:
    """`whole` is whether the payload has instances that were stored whole."""

    def __init__(self, converter: Converter | None, *, whole: bool) -> None:
        self.validated = False  # hooks, validators or default factories may have run
        self._converter = converter
        self._whole = whole
        self._enclosing: list[Any] = []  # the classes that are being rebuilt

    def read(self, node: Any, hint: Any) -> Any:
        shape = hints.shape(hint)
        if shape.native and not (self._whole and shape.records and (shape.active or self._enclosing)):
            self.validated |= shape.active
            return msgspec.convert(_strip(node, shape.records), hint, builtin_types=(bytes, bytearray))
        if (bare := hints.bare(hint)) is not hint:
            return self.read(node, bare)
        kind, value = hints.class_of(hint), unwrap(node)
        if hints.is_union(hint):
            return self._choose(node, get_args(hint))
        if hints.has_fields(kind):
            return self._record(node, hint)
        in_model = any(map(hints.is_model, self._enclosing))  # pydantic reads the classes that nothing else knows
        if shape.problem and not in_model:
            raise TypeError(shape.problem)
        if kind not in shape.foreign and not shape.problem:
            return self._collection(value, kind, get_args(hint))
        if self._converter is not None and self._converter.handles(kind):
            return self._converter.decode(kind, _strip(node))
        if in_model:
            return instances.validate(self._as_stored(value, tuple.__class_getitem__(get_args(hint))), hint)
        raise TypeError(f"{kind.__name__} needs a converter")

    def _as_stored(self, node: Any, hint: Any = Any) -> Any:
        """The value with the classes that it had, as far as they are standard or the hint mentions them."""
        value, name = unwrap(node), node.note.classes[0] if isinstance(node, Noted) else ""
        kind = hints.STANDARD.get(name) or hints.shape(hint).named.get(name)
        if kind is not None and kind not in (tuple, set, frozenset):
            return self.read(node, kind)
        if isinstance(value, dict):
            return {self._as_stored(key, hint): self._as_stored(one, hint) for key, one in value.items()}
        if isinstance(value, list | tuple):
            return (kind or type(value))(self._as_stored(one, hint) for one in value)
        return value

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

    def _record(self, node: Any, hint: Any) -> Any:
        kind = hints.class_of(hint)
        note = node.note if isinstance(node, Noted) and _is_instance(node.note, kind) else None
        if not hints.is_root_model(kind):
            _check_subclass(node, (kind,))
        if note and note.whole:
            return self._rebuild(node, hint)
        if hints.is_model(kind):
            if note and not _revalidated_by_0_4(kind):
                with suppress(Exception):
                    return self._rebuild(node, hint)
            self.validated = True
            return instances.validate(self._unvalidated(unwrap(node), kind), hint)
        found = self._fields(unwrap(node), hint, Note())
        if hints.is_record(kind):
            self.validated |= hints.is_active(kind)
            return instances.construct(kind, found)
        if missing := sorted(getattr(kind, "__required_keys__", set()) - found.keys()):
            raise ValueError(f"Object missing required field `{missing[0]}`")
        return kind(**found)

    def _unvalidated(self, node: Any, model: Any) -> Any:
        """Data for the model to validate. The instances within it are rebuilt, so that pydantic leaves them alone."""
        if isinstance(node, Noted) and node.note.whole:
            known = hints.within(model)
            if (hint := next(filter(None, map(known.get, node.note.classes)), None)) is not None:
                return self.read(node, hint)
        if isinstance(value := unwrap(node), dict):
            return {_strip(key): self._unvalidated(one, model) for key, one in value.items()}
        return [self._unvalidated(one, model) for one in value] if isinstance(value, list) else value

    def _rebuild(self, node: Noted, hint: Any) -> Any:
        kind, value, note = hints.class_of(hint), node.value, node.note
        if hints.is_root_model(kind):
            value = {"root": Noted(value, note.root) if note.root and note.root.classes else value}
        unread: list[str] = []
        self._enclosing.append(kind)
        try:
            found = self._fields(value, hint, note, unread if hints.is_model(kind) and note.whole else None)
        finally:
            self._enclosing.pop()
        if unread:  # only the model itself can read these fields, or tell what is wrong with them
            made = instances.validate(_strip(node), hint)
            found |= {name: getattr(made, name) for name in unread}
        attributes, unreadable = instances.read_attributes(note.attributes, found)
        added = instances.defaults(kind, found)  # the class has gained fields, or the struct omits defaults
        self.validated |= bool(added) and not (
            issubclass(kind, msgspec.Struct) and kind.__struct_config__.omit_defaults
        )
        given, found = found.keys() - note.unset, found | added
        gained = getattr(kind, "__private_attributes__", {}).keys() - attributes.keys() - {*note.remade, *note.unset}
        self.validated |= bool(gained or unreadable)
        if gained or unreadable or note.rerun or set(note.remade) - found.keys():
            with instances.preserving(found):
                record = instances.remake(kind, found)
            found |= {name: getattr(record, name) for name in (*note.rerun, *unreadable) if name in found}
        elif issubclass(kind, msgspec.Struct) or (not note.whole and hints.is_base_model(kind)):
            with instances.preserving(found):
                record = instances.construct(kind, found)
        else:
            record = instances.blank(kind)
        if hints.is_base_model(kind):
            allowed = kind.model_config.get("extra") == "allow"
            extra = {
                key: self._as_stored(one, hints.extras(kind))
                for key, one in value.items()
                if allowed and key not in found
            }
            object.__setattr__(record, "__pydantic_fields_set__", given | extra.keys())
            if not hints.is_root_model(kind):
                object.__setattr__(record, "__pydantic_extra__", extra if allowed else None)
        return instances.fill(record, {name: found[name] for name in hints.fields(hint) if name in found} | attributes)

    def _fields(self, value: Any, hint: Any, note: Note, unread: list[str] | None = None) -> dict[str, Any]:
        """With `unread`, a field that cannot be read is listed there instead of raising."""
        kind, declared, found = hints.class_of(hint), hints.fields(hint), {}
        keys, config = hints.stored_names(kind), getattr(kind, "__struct_config__", None)
        if issubclass(kind, tuple) or (config and config.array_like):
            tagged = config is not None and config.tag is not None
            value = dict(zip(keys.values(), _expect(value, list, tuple)[tagged:], strict=False))
        elif config and config.tag is not None and _expect(value, dict).get(config.tag_field, config.tag) != config.tag:
            raise ValueError(f"Expected the tag {config.tag!r}")
        for name, key in keys.items():
            if key not in _expect(value, dict):  # it may have been renamed
                key = next((one for one in instances.former_names(kind, name) if one in value), key)
            if key not in value:
                continue
            try:
                if name in note.remade and name in note.loose:
                    raise TypeError("it was stored by its model's serializer")
                found[name] = (self._as_stored if name in note.loose else self.read)(value[key], declared[name])
            except _LosesFields:
                raise
            except Exception as error:  # from the converter and pydantic, too
                if unread is None:
                    raise ValueError(f"field `{key}`: {error}") from None
                unread.append(name)
        return found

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
                if isinstance(error, _LosesFields) and len(members) == 1:
                    raise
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
                raise _LosesFields(f"{own} would lose `{lost[0]}` as a {kind.__name__}: add {own} to the hint")


def _is_instance(note: Note, kind: Any) -> bool:
    """An instance of the generic model `Page` also counts as one of `Page[Item]`."""
    return kind.__name__ in note.classes or (note.whole and kind.__name__.partition("[")[0] == note.classes[0])


def _revalidated_by_0_4(kind: Any) -> bool:
    """That release stored no private attributes. Its runs keep the values that they have seen."""
    config = getattr(kind, "model_config", {})
    lossy = getattr(kind, "__private_attributes__", None) or config.get("use_enum_values")
    return bool(lossy) and not hints.is_root_model(kind)
