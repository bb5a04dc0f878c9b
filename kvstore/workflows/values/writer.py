"""Takes a value apart, for the payloads that need more than msgspec's encoder: notes, models or a converter."""

from __future__ import annotations

import enum
import functools
import sys
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from kvstore.runs import envelope
from kvstore.runs.envelope import Note
from kvstore.workflows.values.hints import Converter, field_names, is_model, is_record, needs_converter, stored_names

_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_LEAVES = frozenset({datetime, date, time, timedelta, Decimal, bytearray, memoryview, msgspec.msgpack.Ext})


class Writer:
    """Invariant: values are counted in the order in which `envelope.load` visits them."""

    def __init__(self, converter: Converter | None, *, zones: bool, classes: bool) -> None:
        self._converter = converter
        self._zones = zones
        self._classes = classes
        self._notes: dict[int, Note] = {}
        self._count = 0
        self._models = 0  # that enclose the current value

    def write(self, value: object) -> bytes:
        body = msgspec.msgpack.encode(self._visit(value))
        return envelope.join(body, envelope.pack(self._notes) if self._notes else b"")

    def _visit(self, value: Any) -> Any:
        kind: Any = type(value)
        place = self._count
        self._count += 1
        if kind in _PLAIN:
            return value
        if is_model(kind):
            return self._model(value, place)
        if (self._classes or self._models) and kind not in (list, dict) and place not in self._notes:
            self._notes[place] = Note(_names(kind))
        if kind is datetime and self._zones and value.tzinfo is not UTC and (offset := value.utcoffset()) is not None:
            zone = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
            classes = self._notes.get(place, Note()).classes
            self._notes[place] = Note(classes, offset=offset.total_seconds(), zone=zone or "")
        if kind in _LEAVES or isinstance(value, UUID):
            return value
        if self._converter is not None and needs_converter(kind) and self._converter.handles(kind):
            self._count = place
            return self._visit(self._converter.encode(value))
        if isinstance(value, dict):
            items = {self._visit(key): self._visit(one) for key, one in value.items()}
            if len(items) != len(value):
                raise ValueError("two keys of a dict have the same stored form")
            return items
        if isinstance(value, list | tuple | set | frozenset):
            return tuple(map(self._visit, value))
        self._count = place
        return self._visit(self._simplify(value))

    def _simplify(self, value: Any) -> Any:
        kind = type(value)
        if isinstance(value, enum.Enum):
            return value.value
        if isinstance(value, msgspec.Struct):
            return _struct(value)
        if is_record(kind):
            return _fields(value)
        if kind is msgspec.Raw:
            return msgspec.msgpack.decode(value)
        if self._models:
            if hasattr(value, "get_secret_value"):  # pydantic would store asterisks
                return value.get_secret_value()
            if (simple := sys.modules["pydantic_core"].to_jsonable_python(value)) is not value:
                return simple
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")

    def _model(self, model: Any, place: int) -> Any:
        """Stores the fields as they are, so that the reader need not run validators on their own output."""
        kind: Any = type(model)
        given = getattr(model, "model_fields_set", field_names(kind))
        unset = tuple(name for name in field_names(kind) if name not in given)
        self._notes.setdefault(place, Note(_names(kind), unset))
        self._models += 1
        if getattr(kind, "__pydantic_root_model__", False):
            self._count = place
            stored = self._field(model, None, model.root)
        else:
            values = _fields(model) | (getattr(model, "__pydantic_extra__", None) or {})
            stored = {self._visit(name): self._field(model, name, value) for name, value in values.items()}
        self._models -= 1
        return stored

    def _field(self, model: Any, name: str | None, value: Any) -> Any:
        place, noted, models = self._count, len(self._notes), self._models
        try:
            return self._visit(value)
        except (TypeError, ValueError):  # it has a type that only the model's own serializer knows
            while len(self._notes) > noted:
                self._notes.popitem()
            self._count, self._models = place, models
            options = {"mode": "json", "by_alias": False, "round_trip": True, "include": name and {name}}
            dumped = model.__pydantic_serializer__.to_python(model, **options)
            return self._visit(dumped[name] if name else dumped)


@functools.lru_cache(1024)
def _names(kind: type) -> tuple[str, ...]:
    return (kind.__name__, *(base.__name__ for base in kind.__mro__[1:] if is_record(base)))


def _fields(record: Any) -> dict[str, Any]:
    kind: Any = type(record)
    values = ((name, getattr(record, name, msgspec.UNSET)) for name in field_names(kind))
    return {name: value for name, value in values if value is not msgspec.UNSET}


def _struct(struct: msgspec.Struct) -> Any:
    """The same layout as msgspec's encoder."""
    config, values, keys = struct.__struct_config__, _fields(struct), stored_names(type(struct))
    tag = {} if config.tag is None else {config.tag_field: config.tag}
    if config.array_like:
        return [*tag.values(), *values.values()]
    for field in msgspec.structs.fields(struct) if config.omit_defaults else ():
        value = values.get(field.name)
        if value is field.default or (type(value) is field.default_factory in (list, dict, set) and not value):
            values.pop(field.name, None)
    return tag | {keys[name]: value for name, value in values.items()}
