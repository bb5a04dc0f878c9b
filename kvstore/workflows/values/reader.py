"""Builds a hinted value from a decoded payload, where msgspec cannot: models, unions of classes, converters, zones.

Invariant: a value is validated once. An instance that was stored whole is only rebuilt. Other data, such as JSON, is
           validated, and the reader reports that, so that the outcome can be stored.
Invariant: a stored class name only chooses among the classes that the hint lists, their loaded subclasses, and a few
           standard ones.
Invariant: only the notes of release 0.7.0 and later override a hint, so earlier payloads are read as they were.
"""

import enum
import functools
import inspect
import itertools
import operator
import re
import sys
from collections import abc, defaultdict, deque
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from typing import Annotated, Any, get_args, get_origin
from zoneinfo import ZoneInfo

import msgspec

from kvstore.runs.envelope import Note
from kvstore.workflows.values import hints, instances, plans, snapshots
from kvstore.workflows.values.checks import Breach, notice, notice_restored
from kvstore.workflows.values.class_changes import LosesFields, LostMember, Renamed, check_layout, report_dropped
from kvstore.workflows.values.hints import Converter
from kvstore.workflows.values.instances import ClassLayout, plan_of
from kvstore.workflows.values.unstored import Unstored

TYPE_KEY = "$type"  # in JSON input: the name of a union's member
RETYPE = "Make its type hint name the classes that it has, or add a converter"
_NO_NOTE = Note()
_BY_HINT: Any = object()
_OPEN = (Any, object, abc.Hashable)
_MAPPINGS = (dict, frozendict, abc.Mapping, abc.MutableMapping)
_SETS = (set, abc.Set, abc.MutableSet)
_ARRAYS = (list, tuple, frozenset, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable, *_SETS)
_SINGLES = (*hints.SCALARS, *(one for one in hints.STANDARD.values() if one not in _ARRAYS))


class Keep(enum.Enum):
    """When a value keeps its standard class although its hint names another."""

    NEVER = enum.auto()  # the reader has asked for a type
    IF_IT_FITS = enum.auto()  # the hint selects among signals
    ALWAYS = enum.auto()


class Noted(msgspec.Struct, frozen=True):
    value: Any
    note: Note


def unwrap(node: Any) -> Any:
    return node.value if isinstance(node, Noted) else node


def _note(node: Any) -> Note:
    return node.note if isinstance(node, Noted) else _NO_NOTE


class Reader:
    """For `whole` and `clocks`, see `payload.Node`, and for `noted`, `Payloads`.

    Without `keep`, it ignores the notes that are new in release 0.7.0.
    """

    def __init__(
        self, converter: Converter | None, *, whole: bool, clocks: bool, noted: bool, keep: Keep | None
    ) -> None:
        self._keep = keep
        self.validated = False  # another reading may give another value, for example because validators have run
        self._converter = converter
        self._whole = whole
        self._clocks = clocks
        self._noted = noted
        self._enclosing: list[ClassLayout] = []  # of the instances that are being rebuilt
        self._packages: dict[str, set[str]] = {}  # those that have loaded a class, by its name

    def read(self, node: Any, hint: Any) -> Any:
        if (hint is Any or type(node) is hint) and type(node) in hints.SCALARS:
            return node
        if type(node) is Noted and (record := plans.build(node, hint)) is not None:
            return record
        rebuilds: object = False
        if self._keep and _overrides_hints(node):
            if (value := self._with_own_class(node, hint)) is not _BY_HINT:
                return value
            kind = hints.class_of(hint)
            rebuilds = hints.is_union(hints.bare(hint)) or hints.has_fields(kind) or isinstance(kind, enum.EnumType)
        if self._clocks and hint in (datetime, time):
            return _adjusted(msgspec.convert(unwrap(node), hint), _note(node))
        shape = hints.shape(hint)
        rebuilds = rebuilds or (
            self._whole and shape.records and (shape.active or self._enclosing or shape.has_subclasses)
        )
        if shape.native and not (rebuilds or (self._noted and shape.converts) or (self._clocks and shape.has_clocks)):
            self.validated |= shape.active
            return msgspec.convert(_strip(node, shape.records), hint, builtin_types=(bytes, bytearray))
        if (bare := hints.bare(hint)) is not hint:
            return self.read(node, bare)
        kind, value = hints.class_of(hint), unwrap(node)
        if hints.is_union(hint):
            return self._choose(node, get_args(hint))
        if hints.has_fields(kind):
            return self._record(node, hint)
        if isinstance(kind, enum.EnumType):
            return _member(kind, _strip(node), _note(node) if self._keep else _NO_NOTE)
        in_model = any(plan.model for plan in self._enclosing)  # pydantic reads the classes that nothing else knows
        if shape.problem and not in_model:
            raise TypeError(shape.problem)
        if kind not in shape.foreign and not shape.problem:
            return self._collection(value, kind, get_args(hint))
        if self._converter is not None and self._converter.handles(kind):
            return self._converter.decode(kind, _strip(node))
        if not in_model and kind in hints.MAPPINGS.values():
            return _mapping(kind, self._collection(value, dict, (*get_args(hint), Any, Any)), _note(node))
        if not (in_model or hints.is_secret(kind)):
            raise TypeError(f"{kind.__name__} needs a converter")
        self.validated |= not (in_model or isinstance(node, Noted))  # plain data becomes a secret
        value, setting = self._as_stored(value, tuple.__class_getitem__(get_args(hint))), _note(node).setting
        if setting is not None:
            value = deque(value, setting) if isinstance(value, list) else re.compile(value, setting)
        return instances.validate(value, hint)

    def _with_own_class(self, node: Any, hint: Any) -> Any:
        """A standard value or a container, under a hint that is open or standard too. Otherwise `_BY_HINT`."""
        kind, note, value = hint if isinstance(hint, type) else hints.class_of(hint), _note(node), unwrap(node)
        is_open = kind in _OPEN
        if is_open and note.base and note.base != note.classes[0]:
            notice(Breach("", f"changes: {note.classes[0]} has no hint, and arrives as {note.base}", RETYPE))
        if note.base in hints.SECRETS:
            if not (is_open and (pydantic := sys.modules.get("pydantic"))):
                return _BY_HINT
            notice_restored()
            return getattr(pydantic, note.base)(self.read(value, Any))
        if not isinstance(value, dict | list | tuple):
            own = hints.STANDARD.get(note.base)
            if own is None or own is kind or not (is_open or (kind in _SINGLES and self._keep is not Keep.NEVER)):
                return _BY_HINT
            if self._keep is Keep.IF_IT_FITS:
                msgspec.convert(value, hint, builtin_types=(bytes, bytearray))
            if type(value) is not own:
                notice_restored()
            return _adjusted(msgspec.convert(value, own), note)
        if not (is_open or kind in (_MAPPINGS if isinstance(value, dict) else _ARRAYS)):
            return _BY_HINT
        if get_origin(hint) is Annotated and (shape := hints.shape(hint)).native and not shape.active:
            msgspec.convert(_strip(node), hint, builtin_types=(bytes, bytearray))  # for its constraints
        arguments, keeps = get_args(hints.bare(hint)), is_open or self._keep is not Keep.NEVER
        if isinstance(value, dict):
            items = self._collection(value, dict, arguments or (Any, Any))
            if note.base in ("", "dict") or not (keeps or (kind is frozendict) == (note.base == "frozendict")):
                return frozendict(items) if kind is frozendict else items
            notice_restored()
            return _mapping(hints.MAPPINGS[note.base], items, note)
        hinted = kind if kind in (tuple, frozenset) else set if kind in _SETS else type(value)
        own = hints.STANDARD.get(note.base, hinted)
        if not (keeps or issubclass(own, kind)):
            own = hinted
        if own is not hinted:
            notice_restored()
        return own(self._collection(value, tuple if kind is tuple else list, arguments or (Any, ...)))

    def _as_stored(self, node: Any, hint: Any) -> Any:
        """The value with the classes that it had, as far as they are standard or the hint mentions them."""
        value, kind = unwrap(node), None
        if isinstance(node, Noted):
            name, named = node.note.classes[0], hints.shape(hint).named
            kind = hints.STANDARD.get(name) or named.get(name) or self._hint_among(named, node)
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
            if arguments[0] in (Any, str) and arguments[1] is Any and {str}.issuperset(map(type, value)):
                return {key: one if type(one) in hints.SCALARS else self.read(one, Any) for key, one in items}
            return {self.read(key, arguments[0]): self.read(one, arguments[1]) for key, one in items}
        value = _expect(value, list, tuple)
        if kind is tuple and arguments[-1] is not Ellipsis:
            if len(value) != len(arguments):
                raise ValueError(f"Expected an array of length {len(arguments)}, got {len(value)}")
            return tuple(map(self.read, value, arguments))
        build: Any = kind if kind in (tuple, frozenset) else set if issubclass(kind, abc.Set) else list
        return build(self.read(one, arguments[0]) for one in value)

    def _record(self, node: Any, hint: Any) -> Any:
        hint = self._own_class(note := _note(node), hint)
        plan = plan_of(hints.class_of(hint))
        if plan.has_code and self._keep not in (None, Keep.NEVER):  # that code relies on the hints of the fields
            keep, self._keep = self._keep, Keep.NEVER
            try:
                return self._instance(node, hint, plan, note)
            finally:
                self._keep = keep
        return self._instance(node, hint, plan, note)

    def _instance(self, node: Any, hint: Any, plan: ClassLayout, note: Note) -> Any:
        if not plan.root:
            _check_subclass(node, (plan.kind,))
        if note.whole and (_is_instance(note, plan.kind) or self._was_renamed(node, plan)):
            return self._rebuild(node, hint, plan)
        if plan.model:
            if plan.kind.__name__ in note.classes and not _revalidated_by_0_4(plan):
                with suppress(Exception):
                    return self._rebuild(node, hint, plan)
            self.validated = True
            _keep_unset(node, model := instances.validate(self._unvalidated(unwrap(node), plan.kind), hint))
            return model
        stored, others = _by_field(node, plan)
        if self._keep and note.fields and issubclass(plan.kind, tuple):
            stored = _by_name(node, stored, plan)
        elif self._keep and others and plan.struct and plan.struct.forbid_unknown_fields:
            raise ValueError(f"Object contains unknown field `{next(iter(others))}`")
        if hints.is_record(plan.kind):
            _check_layout(node, (plan.kind,))
            self.validated |= hints.is_active(plan.kind)
            return self._construct(stored, hint, plan)
        found = self._fields(stored, hint, plan, _NO_NOTE)[0]
        if missing := sorted(getattr(plan.kind, "__required_keys__", set()) - found.keys()):
            raise ValueError(f"Object missing required field `{missing[0]}`")
        if issubclass(plan.kind, tuple) and note.classes:
            own = next((one for one in snapshots.subclasses(plan.kind) if one.__name__ == note.classes[0]), plan.kind)
            if own is not plan.kind:
                return own._make(plan.kind(**found))
        return plan.kind(**found)

    def _construct(self, stored: dict[str, Any], hint: Any, plan: ClassLayout) -> Any:
        """A value that its hint refuses goes to the field's attrs converter, which must make something else of it."""
        sent = {name: _strip(stored[name]) for name in plan.converted if name in stored and self._noted}
        found = self._fields({name: one for name, one in stored.items() if name not in sent}, hint, plan, _NO_NOTE)[0]
        declared, refusals = hints.fields(hint), {}
        for name, value in sent.items():
            try:
                found[name] = self.read(stored[name], declared[name])
            except (msgspec.ValidationError, TypeError, ValueError) as error:
                found[name], refusals[name] = value, error
        record = plan.construct(found, sent if self._noted else None)
        for name, refusal in refusals.items():
            if type(made := getattr(record, name)) is type(sent[name]) and not hints.fits(made, declared[name]):
                raise ValueError(f"field `{name}`: {refusal}")
        return record

    def _own_class(self, note: Note, hint: Any) -> Any:
        """An instance of a subclass keeps its class, if this process has that. Type arguments come from the hint."""
        base = hints.generic_parts(hint)[0]
        name, *bases = (one.partition("[")[0] for one in note.classes or ("",))
        if not note.whole or name == base.__name__ or base.__name__ not in bases:
            return hint
        loaded = [one for one in snapshots.subclasses(base) if one.__name__ == name]
        # The script that started a run is `__main__` there, and a module in the worker.
        if own := min(loaded, key=lambda one: hints.package_of(one) != note.package, default=None):
            return hints.specialized(own, hint)
        if note.overriding and note.overriding in (name, *bases[: bases.index(base.__name__)]):
            raise LosesFields(f"{name} would lose its own members as a {base.__name__}: import it at module level")
        self.validated = True  # another worker may have loaded it
        return hint

    def _was_renamed(self, node: Noted, plan: ClassLayout) -> bool:
        """Whether the instance has the fields of this class, and the application no longer has its own class."""
        if not hints.is_record(plan.kind) or plan.root != (node.note.root is not None):
            return False
        try:
            stored, others = _by_field(node, plan)
        except TypeError, ValueError:
            return False
        if (others and not plan.allows_extras) or _gained(stored, plan, node.note):
            return False
        if (name := node.note.classes[0]) not in self._packages:
            namesakes = (one for one in snapshots.subclasses(object) if one.__name__ == name)
            self._packages[name] = {hints.package_of(one) for one in namesakes}
        renamed = self._packages[name].isdisjoint((node.note.package, plan.package))
        self.validated |= renamed  # another worker may have loaded other classes
        return renamed

    def _hint_among(self, named: dict[str, Any], node: Any) -> Any:
        """The hint for an instance that was stored whole, or None."""
        if not _note(node).whole:
            return None
        if listed := [named[name] for name in node.note.classes if name in named]:
            return listed[0]
        records = [one for one in named.values() if hints.is_record(hints.class_of(one))]
        renamed = [one for one in records if self._was_renamed(node, plan_of(hints.class_of(one)))]
        return renamed[0] if len(renamed) == 1 else None

    def _unvalidated(self, node: Any, model: Any) -> Any:
        """Data for the model to validate. The instances within it are rebuilt, so that pydantic leaves them alone."""
        if isinstance(node, Noted) and (hint := self._hint_among(hints.within(model), node)) is not None:
            return self.read(node, hint)
        if self._keep and type(node) is Noted and (own := hints.STANDARD.get(node.note.base)) in _SINGLES:
            notice_restored()
            return self.read(node, own)
        if isinstance(value := unwrap(node), dict):
            return {_strip(key): self._unvalidated(one, model) for key, one in value.items()}
        return [self._unvalidated(one, model) for one in value] if isinstance(value, list) else value

    def _rebuild(self, node: Noted, hint: Any, plan: ClassLayout) -> Any:
        note, (stored, others) = node.note, _by_field(node, plan)
        if gained := _gained(stored, plan, note):
            self.validated = True
            if others and note.whole:
                _migrate(stored, others, gained, plan)
        elif others and note.whole and not plan.allows_extras:
            report_dropped(plan.kind.__name__, next(iter(others)))
        self._enclosing.append(plan)
        try:
            found, unread = self._fields(stored, hint, plan, note)
        finally:
            self._enclosing.pop()
        if unread:
            model = instances.validate(_strip(node), hint)
            found |= {name: getattr(model, name) for name in unread}
        state, remade = self._state(note, plan, found)
        extras = state.pop(instances.EXTRAS, {}) | state.pop(instances.TYPED_EXTRAS, {})
        given, found = found.keys() - note.unset, plan.with_defaults(found)
        if remade := remade.difference(unread, [instances.TYPED_EXTRAS]):
            with instances.preserving(found):
                record = plan.remake(found)
            made = {name: getattr(record, name) for name in remade & found.keys()}
            found |= {name: one for name, one in made.items() if type(found[name]) is not defaultdict}
        elif plan.struct or (plan.base_model and not note.whole):
            with instances.preserving(found):
                record = plan.construct(found)
        else:
            record = plan.blank()
        if plan.allows_extras:
            extras = {key: self._as_stored(one, hints.extras(plan.kind)) for key, one in others.items()} | extras
        if plan.base_model:
            object.__setattr__(record, "__pydantic_fields_set__", given | extras.keys())
            if not plan.root:
                object.__setattr__(record, "__pydantic_extra__", extras if plan.allows_extras else None)
        return plan.fill(record, found | state)

    def _state(self, note: Note, plan: ClassLayout, found: dict[str, Any]) -> tuple[dict[str, Any], set[str]]:
        """The values that no hint describes, and the names of those that the class must make."""
        state, lacking = {}, set(plan.private.difference(note.remade, note.unset))
        for name, data in msgspec.msgpack.decode(note.state).items() if note.state else ():
            if isinstance(data, dict):
                value = found.get(data[instances.SAME_AS], Unstored(name))
            else:
                value = snapshots.Reader(instances.STATE_PACKAGES).read(data)
            if type(value) is Unstored:  # this process does not have its class
                lacking.add(name)
            else:
                state[name] = value
        lacking -= state.keys()
        self.validated |= bool(lacking)
        if instances.EXTRAS in (remade := lacking.union(note.remade)):
            raise ValueError("an extra that is named like a field cannot be restored")
        return state, remade

    def _fields(
        self, stored: dict[str, Any], hint: Any, plan: ClassLayout, note: Note
    ) -> tuple[dict[str, Any], list[str]]:
        """Also returns the fields that only their model can read, or tell what is wrong with. Those are left None."""
        found, unread = dict[str, Any](), []
        for name, declared in hints.fields(hint).items():
            if name not in stored:
                continue
            if type(stored[name]) is declared and declared in hints.SCALARS and name not in note.remade:
                found[name] = stored[name]
                continue
            try:
                if name in note.loose:
                    found[name] = self._as_stored(stored[name], declared)
                elif name in note.remade:
                    raise TypeError("it was stored by its model's serializer")
                else:
                    found[name] = self.read(stored[name], declared)
                if note.whole and isinstance(found[name], dict) and isinstance(stored[name], Noted):
                    found[name] = plan.own_mapping(name, found[name], stored[name].note)
            except LosesFields:
                raise
            except Exception as error:  # from the converter and pydantic, too
                if not (plan.model and note.whole):
                    raise ValueError(f"field `{plan.keys[name]}`: {error}") from None
                found[name] = None
                unread.append(name)
        return found, unread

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
        others: list[tuple[int, Any]] = []
        for member in members:
            try:
                result = self.read(node, member)
            except Exception as error:  # from the user's validators and converter, too
                if isinstance(error, LosesFields) and len(members) == 1:
                    raise
                errors.append(str(error) if len(members) == 1 else f"as {_listed([member])}: {error}")
                continue
            if isinstance(value, dict) and hints.has_fields(kind := hints.class_of(member)):
                keys = set(plan_of(kind).keys.values())
                fits.setdefault((len(value.keys() - keys), len(keys - value.keys())), []).append((member, result))
            elif len(members) > 1 and isinstance(value, dict | list) and (changes := _changes(node, result)):
                others.append((changes, result))
            else:
                return result
        if others:
            return min(others, key=lambda one: one[0])[1]
        if not fits:
            raise ValueError("; ".join(errors))
        if len(best := fits[min(fits)]) > 1:
            if isinstance(node, Noted) and len({hints.class_of(one) for one, _ in best}) == 1:  # a generic class
                return min((result for _, result in best), key=functools.partial(_changes, node))
            raise ValueError(f"it fits each of {_listed([one for one, _ in best])}: name one in the key `{TYPE_KEY}`")
        return best[0][1]


def _keep_unset(node: Any, result: Any) -> None:
    """A field that the sender's own model has not set stays unset, so that a partial update does not erase it."""
    value = unwrap(node)
    if hints.is_record(type(result)):
        plan = plan_of(type(result))
        if plan.base_model and _note(node).whole:
            result.__pydantic_fields_set__.difference_update(node.note.unset)
        with suppress(TypeError, ValueError):  # a validator has made it from data of another form
            for name, one in _by_field(node, plan)[0].items():
                _keep_unset(one, getattr(result, name, None))
    elif isinstance(value, dict | list) and isinstance(result, dict | list | tuple) and len(value) == len(result):
        for pair in zip(*(one.values() if isinstance(one, dict) else one for one in (value, result)), strict=True):
            _keep_unset(*pair)


def _changes(node: Any, result: Any) -> int:
    """How many parts of a value have another class than was sent, or have been dropped."""
    value, kind = unwrap(node), type(result)
    changed = kind.__name__ != (*_note(node).classes, type(value).__name__)[0]
    if hints.has_fields(kind):
        if not isinstance(value, dict):
            return changed
        keys = plan_of(kind).keys
        if isinstance(node, Noted):
            fields = [(value[key], getattr(result, name, None)) for name, key in keys.items() if key in value]
            return changed + sum(itertools.starmap(_changes, fields))
        return len(value.keys() - {TYPE_KEY, *keys.values()}) + int(value.get(TYPE_KEY, kind.__name__) != kind.__name__)
    if isinstance(value, dict) and isinstance(result, dict):
        return changed + sum(map(_changes, [*value, *value.values()], [*result, *result.values()]))
    if isinstance(value, list | tuple) and isinstance(result, abc.Collection):
        return changed + sum(map(_changes, value, result))
    return changed


def _adjusted(value: datetime | time, note: Note) -> datetime | time:
    if not note.adjusts_text:
        return value
    return value.replace(tzinfo=ZoneInfo(note.zone) if note.zone else value.tzinfo, fold=note.fold)


def _mapping(kind: Any, items: dict[Any, Any], note: Note) -> Any:
    if kind is defaultdict and note.factory not in instances.FACTORIES:
        raise TypeError("a defaultdict needs a built-in class as its factory, the hint `dict`, or a converter")
    return defaultdict(instances.FACTORIES[note.factory], items) if kind is defaultdict else kind(items)


def _overrides_hints(node: Any) -> bool:
    """Whether a part has a note that counts for more than its hint."""
    if type(node) is Noted:
        if (note := node.note).base or note.member or note.fields or note.root is not None:
            return True
        node = node.value
    if type(node) is dict:
        return _overrides_hints([*node.values(), *node])
    if type(node) not in (list, tuple):
        return False
    return any(_overrides_hints(one) for one in node if type(one) not in hints.SCALARS)


def _by_name(node: Noted, by_position: dict[str, Any], plan: ClassLayout) -> dict[str, Any]:
    """The items of a named tuple. A sender's own class, with other names, is read by position."""
    stored = dict(zip(node.note.fields, node.value, strict=True))
    if lost := [name for name in stored if name not in plan.keys]:
        if node.note.classes[0] != plan.kind.__name__ and len(lost) == len(stored):
            return by_position
        if gained := [name for name in plan.keys if name not in stored]:
            raise Renamed(plan, lost[0], gained[0])
        report_dropped(plan.kind.__name__, lost[0])
    if list(stored) != list(by_position):
        notice_restored()
    return stored


def _member(kind: Any, stored: Any, note: Note) -> Any:
    """By its name, unless it belongs to a sender's own class that has other names."""
    if note.member:
        names = note.member.split("|") if issubclass(kind, enum.Flag) else [note.member]
        if not (lost := [name for name in names if name not in kind.__members__]):
            member = functools.reduce(operator.or_, map(kind.__members__.get, names))
            if member.value != stored and msgspec.msgpack.encode(member) != msgspec.msgpack.encode(stored):
                notice_restored()
            return member
        if note.classes[0] == kind.__name__ and lost[0].isidentifier():  # a flag's other bits have no name
            raise LostMember(kind, lost[0])
    # msgspec reads only the enums whose values are all strings or all integers.
    for member in kind:
        with suppress(TypeError):
            if msgspec.msgpack.decode(msgspec.msgpack.encode(member)) == stored:
                return member
    return kind(stored)


def with_typed_keys(node: Any, hint: Any) -> Any:
    """The keys of JSON are strings. Converts those for which the hint names another type, such as int."""

    def change(value: Any, hint: Any) -> Any:
        if isinstance(value, dict) and len(arguments := get_args(hint)) == 2:
            with suppress(msgspec.ValidationError, TypeError):
                keys = [_typed_key(key, arguments[0]) if isinstance(key, str) else key for key in value]
                if len(set(keys)) == len(keys):  # "1" and "1.0" must not become one entry
                    return dict(zip(keys, value.values(), strict=True))
        return value

    return _along_hint(change, node, hint)


def with_digits(node: Any, hint: Any) -> Any:
    """JSON without its notes, in which the long numbers that are hinted as `Decimal` have all their digits."""
    return _strip(_along_hint(lambda one, hint: (hint is Decimal and _note(one).digits) or one, node, hint))


def _along_hint(change: abc.Callable[[Any, Any], Any], node: Any, hint: Any) -> Any:
    """Applies `change` to the mappings and single values in JSON, each with its own hint."""
    visit = functools.partial(_along_hint, change)
    kind, arguments = hints.class_of(hint := hints.bare(hint)), get_args(hint)
    if hints.is_union(hint):
        return functools.reduce(visit, arguments, node)
    if hints.has_fields(kind):
        plan, declared = plan_of(kind), hints.fields(hint)
        if plan.root:
            return visit(node, declared["root"])
        if isinstance(node, dict):
            by_key = {key: declared[name] for name, own in plan.keys.items() for key in (own, *plan.aliases(name))}
            return {key: visit(one, by_key.get(key, Any)) for key, one in node.items()}
        kind, arguments = tuple, (*map(type, plan.tag.values()), *declared.values())
    if isinstance(node, list) and arguments:
        positional = kind is tuple and arguments[-1] is not Ellipsis
        item_hints = itertools.chain(arguments if positional else (), itertools.repeat(arguments[0]))
        return list(map(visit, node, item_hints))
    if isinstance(node, dict) and len(arguments) == 2:
        node = {key: visit(one, arguments[1]) for key, one in node.items()}
    return change(node, hint)


def _typed_key(key: str, hint: Any) -> Any:
    return msgspec.to_builtins(msgspec.convert(key, hint, strict=False), builtin_types=(bytes,))


def _by_field(node: Any, plan: ClassLayout) -> tuple[dict[str, Any], dict[Any, Any]]:
    """The stored values by the names of their fields, and those that belong to no field by their keys."""
    value, root = unwrap(node), _note(node).root
    if plan.root:
        return {"root": Noted(value, root) if root and root.classes else value}, {}
    if issubclass(plan.kind, tuple) or (plan.struct and plan.struct.array_like):
        return dict(zip(plan.keys, _expect(value, list, tuple)[len(plan.tag) :], strict=False)), {}
    stored, others = {}, dict(_expect(value, dict))
    for key, tag in plan.tag.items():
        if others.pop(key, tag) != tag:
            raise ValueError(f"Expected the tag {tag!r}")
    for name, key in plan.keys.items():
        if key not in others:
            key = next((one for one in plan.aliases(name) if one in others), key)
        if key in others:
            stored[name] = others.pop(key)
    return stored, others


def _gained(stored: dict[str, Any], plan: ClassLayout, note: Note) -> list[str]:
    """The fields that the class did not have when the instance was stored."""
    return [name for name in plan.keys if name not in stored and name not in note.unset]


def _migrate(stored: dict[str, Any], others: dict[Any, Any], gained: list[str], plan: ClassLayout) -> None:
    """Invariant: a default never takes the place of a stored value whose field may have been renamed."""
    with suppress(Exception):  # validators need not accept their own output
        moved = _by_field(plan.migrate(_strip(stored | others)), plan)[0]
        for name in moved.keys() & gained:  # a value that has only moved keeps its notes, and is not validated again
            stored[name] = next((one for one in others.values() if _strip(one) == moved[name]), moved[name])
    if stored.keys().isdisjoint(gained) and not plan.allows_extras:
        raise Renamed(plan, next(iter(others)), gained[0])


def _listed(members: abc.Sequence[Any]) -> str:
    return ", ".join(getattr(hints.class_of(one), "__name__", str(one)) for one in members)


def _expect(value: Any, *kinds: type) -> Any:
    if not isinstance(value, kinds):
        raise TypeError(f"Expected `{kinds[0].__name__}`, got `{type(value).__name__}`")
    return value


def _strip(node: Any, records: tuple[type, ...] = ()) -> Any:
    if records and isinstance(node, Noted):
        _check_subclass(node, records)
        _check_layout(node, records)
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
            plan = plan_of(kind)
            if lost := sorted(map(str, node.value.keys() - {*plan.tag, *plan.keys.values()})):
                raise LosesFields(
                    f"{own} would lose `{lost[0]}` as a {kind.__name__}: import {own}, or add it to the hint"
                )


def _check_layout(node: Any, records: tuple[type, ...]) -> None:
    """For an instance that is not rebuilt."""
    if _note(node).package and isinstance(node.value, dict):
        check_layout(node.note.classes[0], [*node.value, *node.note.unset], records)


def _is_instance(note: Note, kind: Any) -> bool:
    """An instance of the generic model `Page` also counts as one of `Page[Item]`."""
    return kind.__name__ in note.classes or kind.__name__.partition("[")[0] == note.classes[0]


def _revalidated_by_0_4(plan: ClassLayout) -> bool:
    """That release stored no private attributes. Its runs keep the values that they have seen."""
    lossy = plan.private or getattr(plan.kind, "model_config", {}).get("use_enum_values")
    return bool(lossy) and not plan.root
