"""Takes a value apart, for the payloads that need more than msgspec's encoder: notes, models or a converter."""

from __future__ import annotations

import enum
import functools
import sys
from collections import deque
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from msgspec.structs import replace

from kvstore.runs import envelope
from kvstore.runs.envelope import Note
from kvstore.workflows.values import hints, instances, snapshots
from kvstore.workflows.values.hints import Converter

ATTRIBUTE_BYTES_MAX = 64 * 1024  # in one payload. Further attributes are made again by their classes
_LEAVES = frozenset({datetime, date, time, timedelta, Decimal, bytearray, memoryview, msgspec.msgpack.Ext})
_COLLECTIONS = (list, tuple, set, frozenset)


class _Attributes(snapshots.Writer):
    """Stores what instances hold beside their fields. No hints describe that, so the data names its classes."""

    def __init__(self) -> None:
        super().__init__(instances.ATTRIBUTE_PACKAGES, ATTRIBUTE_BYTES_MAX, 0)
        self.records: set[int] = set()  # that the payload has so far
        self.referred: set[int] = set()  # those of them that an attribute refers to
        self._fields: dict[str, Any] = {}  # of the instance that is being written

    def write(self, record: Any, values: dict[str, Any], unstored: list[str]) -> bytes:
        kept: dict[str, Any] = {}
        self._fields = instances.fields_of(record)
        for name, value in values.items():
            same = (field for field, one in self._fields.items() if one is value and field != name)
            if type(value) in (list, dict, set) and (field := next(same, None)):
                kept[name] = {instances.SAME_AS: field}
                continue
            lost, budget, data = self._lost, self.budget, self.part(value, name)
            if lost == self._lost:
                kept[name] = data
            else:
                self.budget = budget
                unstored.append(name)
        return msgspec.msgpack.encode(kept) if kept else b""

    def _compound(self, value: Any, what: str) -> Any:
        if id(value) in self.records and what not in self._fields:  # a copy would not be the same object
            self.referred.add(id(value))
            raise ValueError
        return super()._compound(value, what)


class Writer:
    """Invariant: values are counted in the order in which `envelope.load` visits them."""

    def __init__(self, converter: Converter | None, *, zones: bool, classes: bool) -> None:
        self._converter = converter
        self._zones = zones
        self._classes = classes
        self._notes: dict[int, Note] = {}
        self._count = 0
        self._in_model = False
        self._attributes = _Attributes()
        self._orphans = 0  # instances without hooks whose attributes were not stored. An enclosing one has set those

    def write(self, value: object) -> bytes:
        body = msgspec.msgpack.encode(self._visit(value))
        return envelope.join(body, envelope.pack(self._notes) if self._notes else b"")

    def _visit(self, value: Any) -> Any:
        kind: Any = type(value)
        place = self._count
        self._count += 1
        if kind in hints.SCALARS:
            return value
        if hints.is_record(kind) and (self._classes or self._in_model):
            return self._record(value, place)
        if (self._classes or self._in_model) and kind not in (list, dict) and place not in self._notes:
            self._notes[place] = Note(_names(kind))
        if kind is datetime and self._zones and value.tzinfo is not UTC and (offset := value.utcoffset()) is not None:
            zone = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
            classes = self._notes.get(place, Note()).classes
            self._notes[place] = Note(classes, offset=offset.total_seconds(), zone=zone or "")
        if kind in _LEAVES or isinstance(value, UUID):
            return value
        if self._converter is not None and hints.needs_converter(kind) and self._converter.handles(kind):
            self._count = place
            return self._visit(self._converter.encode(value))
        if isinstance(value, dict):
            items = {self._visit(key): self._visit(one) for key, one in value.items()}
            if len(items) != len(value):
                raise ValueError("two keys of a dict have the same stored form")
            return items
        if isinstance(value, _COLLECTIONS) or (kind is deque and self._in_model):
            return tuple(map(self._visit, value))
        self._count = place
        return self._visit(self._simplify(value))

    def _simplify(self, value: Any) -> Any:
        kind = type(value)
        if isinstance(value, enum.Enum):
            return value.value
        if hints.is_record(kind):
            return _layout(value)
        if kind is msgspec.Raw:
            return msgspec.msgpack.decode(value)
        if self._in_model:
            if hasattr(value, "get_secret_value"):  # pydantic would store asterisks
                return value.get_secret_value()
            if (simple := sys.modules["pydantic_core"].to_jsonable_python(value)) is not value:
                return simple
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")

    def _record(self, record: Any, place: int) -> Any:
        """Stores the instance as it is, so that the reader need not run validators on their own output."""
        kind: Any = type(record)
        outer, self._in_model = self._in_model, self._in_model or hints.is_model(kind)
        converted, remade = self._notes.pop(place, None), list[str]()
        self._attributes.records.add(id(record))
        orphans = self._orphans
        if hints.is_root_model(kind):
            self._count = place
            stored = self._field(record, "root", record.root, remade)
        elif hints.is_model(kind):
            values = instances.fields_of(record)
            values |= {
                key: one
                for key, one in (getattr(record, "__pydantic_extra__", None) or {}).items()
                if key not in values
            }
            stored = {self._visit(name): self._field(record, name, one, remade) for name, one in values.items()}
        else:
            self._count = place
            stored = self._visit(_layout(record))
        if id(record) in self._attributes.referred or (self._orphans > orphans and hints.has_hooks(kind)):
            remade.append("")  # its hooks have added to its parts, and must do so again
            self._orphans = orphans
        root = self._notes.get(place)
        note = converted or self._describe(record, remade)
        self._notes[place] = replace(note, root=root, offset=root.offset, zone=root.zone) if root else note
        self._in_model = outer
        return stored

    def _describe(self, record: Any, remade: list[str]) -> Note:
        kind: Any = type(record)
        held, unstored, hooks = instances.attributes_of(record), list[str](), hints.has_hooks(kind)
        if not (self._in_model or hooks or held):
            return Note(_names(kind), whole=hints.is_active(kind))
        given = getattr(record, "model_fields_set", hints.field_names(kind))
        unset = tuple(name for name in hints.field_names(kind) if name not in given)
        private = getattr(kind, "__private_attributes__", {})
        unset += tuple(name for name in private if name not in record.__pydantic_private__)
        loose: dict[str, Any] = {}
        unnamed: dict[str, Any] = {}  # these are stored like attributes too
        with suppress(NameError):  # the reader reports a hint that cannot be resolved
            declared = hints.fields(kind)
            checked = instances.fields_of(record) if self._in_model or hooks else {}
            loose = {name: one for name, one in checked.items() if not hints.fits(one, declared[name])}
            unnamed = {name: one for name, one in loose.items() if not hints.is_named(one, declared[name])}
        attributes = self._attributes.write(record, held | unnamed, unstored)
        rerun = tuple(name for name in unstored if name in unnamed and name not in remade)
        remade += (name for name in unstored if name in held)
        self._orphans += bool(unstored) and not hooks
        return Note(
            _names(kind),
            unset,
            whole=True,
            loose=tuple(loose),
            attributes=attributes,
            remade=tuple(remade),
            rerun=rerun,
        )

    def _field(self, model: Any, name: str, value: Any, remade: list[str]) -> Any:
        place, noted, in_model = self._count, len(self._notes), self._in_model
        try:
            return self._visit(value)
        except (TypeError, ValueError):  # it has a type that only the model's own serializer knows
            while len(self._notes) > noted:
                self._notes.popitem()
            self._count, self._in_model = place, in_model
            remade.append(name)
            root = hints.is_root_model(type(model))
            options = {"mode": "json", "by_alias": False, "round_trip": True, "include": None if root else {name}}
            dumped = model.__pydantic_serializer__.to_python(model, **options)
            return self._visit(dumped if root else dumped[name])


@functools.lru_cache(1024)
def _names(kind: type) -> tuple[str, ...]:
    listed = hints.needs_converter if hints.needs_converter(kind) else hints.is_record  # a PosixPath is a Path
    return (kind.__name__, *(base.__name__ for base in kind.__mro__[1:-1] if listed(base)))


def _layout(record: Any) -> Any:
    """The same as msgspec's encoder gives."""
    values = instances.fields_of(record)
    if not isinstance(record, msgspec.Struct):
        return values
    config, keys = record.__struct_config__, hints.stored_names(type(record))
    tag = {} if config.tag is None else {config.tag_field: config.tag}
    if config.array_like:
        return [*tag.values(), *values.values()]
    for field in msgspec.structs.fields(record) if config.omit_defaults else ():
        value = values.get(field.name)
        if value is field.default or (type(value) is field.default_factory in (list, dict, set) and not value):
            values.pop(field.name, None)
    return tag | {keys[name]: value for name, value in values.items()}
