"""Takes a value apart, for the payloads that need more than msgspec's encoder: notes, models or a converter."""

import enum
import functools
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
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
from kvstore.runs.json_numbers import LongNumber
from kvstore.workflows.run_ids import RunId
from kvstore.workflows.values import hints, instances, snapshots
from kvstore.workflows.values.hints import Converter
from kvstore.workflows.values.instances import ClassLayout

STATE_BYTES_MAX = 64 * 1024  # in one payload. Further state is made again by its classes
_LEAVES = frozenset({datetime, date, time, timedelta, Decimal, bytearray, memoryview, msgspec.msgpack.Ext})
_ONLY_NAMED = frozenset({date, timedelta, Decimal, UUID})
_COLLECTIONS = (list, tuple, set, frozenset)
_SCALAR_BASES = {str: str.__str__, int: int.__int__, float: float.__float__, bytes: bytes.__bytes__}
_OWN_BASES = frozenset({*hints.STANDARD.values(), Counter, OrderedDict, frozendict})
_FACTORY_NAMES = {id(kind): name for name, kind in instances.FACTORIES.items()}
_PARTS = ""  # in `Note.remade`: what the instance's hooks add to nested instances


class _State(snapshots.Writer):
    """Stores what no hint describes, so the data names its classes."""

    def __init__(self, secrets: list[Any]) -> None:
        super().__init__(instances.STATE_PACKAGES, STATE_BYTES_MAX, 0)
        self.secrets = secrets
        self.remade: dict[int, set[str]] = {}  # by the id of each instance that the payload has so far
        self._fields: dict[str, Any] = {}  # of the instance that is being written

    def write(self, state: dict[str, Any], fields: dict[str, Any], remade: set[str]) -> bytes:
        """Adds to `remade` the names of the values that cannot be stored in full."""
        kept: dict[str, Any] = {}
        self._fields = fields
        for name, value in state.items():
            same = (field for field, one in fields.items() if one is value and field != name)
            if type(value) in (list, dict, set) and (field := next(same, None)):
                kept[name] = {instances.SAME_AS: field}
                continue
            lost, budget, data = self._lost, self.budget, self.part(value, name)
            if lost == self._lost:
                kept[name] = data
            else:
                self.budget = budget
                remade.add(name)
        return msgspec.msgpack.encode(kept) if kept else b""

    def _compound(self, value: Any, what: str) -> Any:
        is_attribute = what not in self._fields and what != instances.TYPED_EXTRAS
        if id(value) in self.remade and is_attribute:  # a copy would not be the same object
            self.remade[id(value)].add(_PARTS)
            raise ValueError
        return super()._compound(value, what)


class Writer:
    """`typed` notes the names in enums and named tuples, and `bases` the classes that are to arrive under any hint.

    Invariant: values are counted in the order in which `envelope.decode` visits them.
    """

    def __init__(
        self, converter: Converter | None, secrets: list[Any], *, zones: bool, classes: bool, typed: bool, bases: bool
    ) -> None:
        self._secrets = secrets  # it appends those that the payload holds
        self._typed = typed
        self._bases = bases
        self._converter = converter
        self._zones = zones
        self._classes = classes
        self._notes: dict[int, Note] = {}
        self._count = 0
        self._in_model = False
        self._state = _State(secrets)
        self._maker: set[str] = set()  # `remade` of the innermost enclosing instance whose class has code

    def write(self, value: object) -> bytes:
        body = msgspec.msgpack.encode(self._visit(value))
        return envelope.join(body, envelope.pack(self._notes) if self._notes else b"")

    def _visit(self, value: Any) -> Any:
        kind: Any = type(value)
        place = self._count
        self._count += 1
        if kind in hints.SCALARS:
            return value
        if self._classes and kind is not list and kind is not dict and hints.is_record_class(kind):
            return self._record(value, place)
        if kind is RunId:
            return str(value)
        if kind is LongNumber:
            self._notes[place] = value.note
            return value.value
        if kind is list and hints.SCALARS.issuperset(map(type, value)):
            self._count += len(value)
            return value
        if kind is not list and kind is not dict:
            if hints.is_secret(kind):
                self._secrets.append(value)
            handled = self._converter is not None and hints.needs_converter(kind) and self._converter.handles(kind)
            if self._classes and place not in self._notes:
                self._notes[place] = self._note(value, bases=self._bases and not handled)
            if kind in (datetime, time) and self._zones:
                self._note_zone(value, place)
            if kind in _LEAVES or isinstance(value, UUID):
                return value
            if handled and self._converter is not None:
                return self._instead(self._converter.encode(value), place)
        if isinstance(value, dict) or (kind is frozendict and self._typed):
            if {str}.issuperset(map(type, value)):
                return self._visit_values(value)
            items = {self._visit(key): self._visit(one) for key, one in value.items()}
            kinds = set(map(type, items))
            mixed = len(kinds) > 1 or tuple in kinds  # a date, for example, is stored as a string
            if len(set(map(msgspec.msgpack.encode, items)) if mixed else items) != len(value):
                raise ValueError("two keys of a dict have the same stored form")
            return items
        if isinstance(value, _COLLECTIONS) or (kind is deque and self._in_model):
            return tuple(map(self._visit, value))
        return self._instead(self._simplify(value), place)

    def _visit_values(self, value: Mapping[str, Any], model: Any = None) -> dict[str, Any]:
        """With a `model`, the values are its fields."""
        items = dict(value.items())
        for key, one in items.items():
            kind: Any = type(one)
            if kind in hints.SCALARS:
                self._count += 2
            elif self._classes and _is_only_named(one):
                self._notes[self._count + 1] = _note_of_class(kind, self._typed, self._bases)
                self._count += 2
            else:
                self._count += 1
                items[key] = self._visit(one) if model is None else self._field(model, key, one, set())
        return items

    def _note(self, value: Any, *, bases: bool) -> Note:
        kind: Any = type(value)
        note = _note_of_class(kind, self._typed, bases)
        if kind is deque or kind is re.Pattern:
            return replace(note, setting=value.maxlen if kind is deque else value.flags)
        if kind is defaultdict and (factory := _FACTORY_NAMES.get(id(value.default_factory))):
            return replace(note, factory=factory, base=note.base and kind.__name__)
        return _member_note(note, value._name_ or "") if self._typed and isinstance(value, enum.Enum) else note

    def _note_zone(self, value: datetime | time, place: int) -> None:
        note = self._notes.get(place, Note())
        zone = (value.tzinfo.key or "") if isinstance(value.tzinfo, ZoneInfo) else ""
        if type(value) is datetime and value.tzinfo is not UTC and (offset := value.utcoffset()) is not None:
            self._notes[place] = replace(note, offset=offset.total_seconds(), zone=zone)
        elif zone or value.fold:
            self._notes[place] = replace(note, classes=_names(type(value)), zone=zone, fold=value.fold)

    def _instead(self, value: Any, place: int) -> Any:
        """Store the value in the place of the one that it stands for."""
        self._count = place
        return self._visit(value)

    def _simplify(self, value: Any) -> Any:
        kind = type(value)
        if isinstance(value, enum.Enum):
            return value.value
        if hints.is_record(kind):
            plan = instances.plan_of(kind)
            return plan.layout(plan.fields_of(value))
        if kind is msgspec.Raw:
            return msgspec.msgpack.decode(value)
        if hints.is_secret(kind) or (self._in_model and hasattr(value, "get_secret_value")):
            return value.get_secret_value()  # pydantic would store asterisks
        if self._in_model:
            if kind is re.Pattern:
                return value.pattern
            if (simple := sys.modules["pydantic_core"].to_jsonable_python(value)) is not value:
                return simple
        if self._typed and (base := next((one for one in _SCALAR_BASES if isinstance(value, one)), None)):
            return _SCALAR_BASES[base](value)  # type: ignore[operator]
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")

    def _record(self, record: Any, place: int) -> Any:
        """Stores the instance as it is, so that the reader need not run validators on their own output."""
        plan, outer = instances.plan_of(type(record)), (self._in_model, self._maker)
        remade = self._state.remade[id(record)] = set()
        is_plain = place not in self._notes and plan.is_plain(record)
        if is_plain and hints.SCALARS.issuperset(map(type, (fields := vars(record)).values())):
            self._notes[place] = _plain_note(plan, frozenset(record.__pydantic_fields_set__), self._typed)
            self._count += 2 * len(fields)
            return fields
        fields, converted = vars(record) if is_plain else plan.fields_of(record), self._notes.pop(place, None)
        dumped: set[str] = set()
        self._in_model |= plan.model
        self._maker = remade if plan.has_code else self._maker
        try:
            if plan.root:
                self._count = place
                stored = self._field(record, "root", record.root, dumped)
            elif is_plain:
                stored = self._visit_values(fields, record)
            elif plan.model:
                extras = getattr(record, "__pydantic_extra__", None)
                values = fields | {key: one for key, one in extras.items() if key not in fields} if extras else fields
                stored = {self._visit(name): self._field(record, name, one, dumped) for name, one in values.items()}
            else:
                stored = self._instead(plan.layout(fields), place)
            if is_plain and not remade:
                note = _plain_note(plan, frozenset(record.__pydantic_fields_set__), self._typed)
            else:
                note = converted or self._describe(record, plan, fields, dumped, remade)
        finally:
            self._in_model, self._maker = outer
        if plan.root:
            root = self._notes.get(place, Note())
            note = replace(note, root=root, offset=root.offset, zone=root.zone, fold=root.fold)
        self._notes[place] = note
        return stored

    def _describe(
        self, record: Any, plan: ClassLayout, fields: dict[str, Any], dumped: set[str], remade: set[str]
    ) -> Note:
        if not (remade or self._in_model) and len(fields) == len(plan.keys) and plan.has_only_fields(record):
            return _inert_note(plan, self._typed)
        state, loose = plan.attributes_of(record), set[str]()
        if extras := plan.allows_extras and record.__pydantic_extra__:
            hidden = {name: one for name, one in extras.items() if name in fields}
            typed = {name: one for name, one in extras.items() if not hints.is_named(one, hints.extras(plan.kind))}
            state |= {key: one for key, one in ((instances.EXTRAS, hidden), (instances.TYPED_EXTRAS, typed)) if one}
        with suppress(NameError):  # the reader reports a hint that cannot be resolved
            declared = hints.fields(plan.kind)
            for name, value in fields.items() if self._in_model or plan.has_code else ():
                if not hints.fits(value, declared[name]):
                    (remade if name in dumped else loose).add(name)
                    if not hints.is_named(value, declared[name]):
                        state[name] = value
        stored = self._state.write(state, fields, remade) if state else b""
        remade.discard(instances.TYPED_EXTRAS)
        if remade and not plan.has_code:  # an enclosing instance has set those attributes
            self._maker.add(_PARTS)
        unset = plan.keys.keys() - getattr(record, "__pydantic_fields_set__", fields)
        if plan.private:
            unset |= plan.private - record.__pydantic_private__.keys()
        return Note(
            _names(plan.kind),
            tuple(sorted(unset)),
            whole=self._in_model or bool(state) or hints.is_active(plan.kind) or len(_names(plan.kind)) > 1,
            package=plan.package,
            overriding=plan.overriding,
            loose=tuple(sorted(loose)),
            state=stored,
            remade=tuple(sorted(remade)),
            typed=self._typed,
        )

    def _field(self, model: Any, name: str, value: Any, dumped: set[str]) -> Any:
        place, noted = self._count, len(self._notes)
        try:
            return self._visit(value)
        except TypeError, ValueError:  # it has a type that only the model's own serializer knows
            while len(self._notes) > noted:
                self._notes.popitem()
            dumped.add(name)
            root = instances.plan_of(type(model)).root
            options = {"mode": "json", "by_alias": False, "round_trip": True, "include": None if root else {name}}
            data = model.__pydantic_serializer__.to_python(model, **options)
            return self._instead(data if root else data[name], place)


def _is_only_named(value: Any) -> bool:
    """Whether it is stored as it is, with a note that depends only on its class."""
    return (kind := type(value)) in _ONLY_NAMED or (kind is datetime and value.tzinfo is UTC and not value.fold)


@functools.lru_cache(1024)
def _plain_note(plan: ClassLayout, given: frozenset[str], typed: bool) -> Note:
    unset = tuple(sorted(plan.keys.keys() - given))
    return Note(_names(plan.kind), unset, whole=True, package=plan.package, overriding=plan.overriding, typed=typed)


@functools.lru_cache(1024)
def _inert_note(plan: ClassLayout, typed: bool) -> Note:
    names = _names(plan.kind)
    return Note(names, whole=len(names) > 1, package=plan.package, overriding=plan.overriding, typed=typed)


@functools.lru_cache(1024)
def _member_note(of_class: Note, name: str) -> Note:
    return replace(of_class, member=name)


@functools.lru_cache(1024)
def _note_of_class(kind: Any, typed: bool, bases: bool) -> Note:
    derived = (one for one in (UUID, dict, *_COLLECTIONS, *_SCALAR_BASES) if issubclass(kind, one))
    base = (
        kind
        if kind in _OWN_BASES or (hints.is_secret(kind) and hints.package_of(kind) == "pydantic")
        else next(derived, None)
    )
    base = bytes if kind is memoryview else base
    fields = tuple(kind._fields) if typed and hints.is_named_tuple(kind) else ()
    return Note(_names(kind), typed=typed, base=base.__name__ if bases and base else "", fields=fields)


@hints.per_class
def _names(kind: type) -> tuple[str, ...]:
    listed = hints.needs_converter if hints.needs_converter(kind) else hints.is_record  # a PosixPath is a Path
    return (kind.__name__, *(base.__name__ for base in kind.__mro__[1:-1] if listed(base)))
