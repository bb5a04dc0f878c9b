"""Takes instances of dataclasses, attrs classes, structs and pydantic models apart, and puts them together."""

import dataclasses
import enum
import functools
import inspect
import operator
import sys
import types
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Annotated, Any, get_args

import msgspec

from kvstore.runs.envelope import Note
from kvstore.workflows.values import hints, snapshots

# The packages whose classes count as data in an instance's state.
STATE_PACKAGES = frozenset({"collections", "fractions", "ipaddress", "pydantic"})
SAME_AS = "same as"  # in the state, the key of a map that stands for a field's own container. No snapshot is a map
EXTRAS = "__pydantic_extra__"  # in the state: the extras that are named like fields
TYPED_EXTRAS = "typed extras"  # likewise those whose classes no hint names. Without it, they arrive as plain values
FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (list, dict, set, int, float, str, bool, Counter)}
_CACHED_HASH = "_attrs_cached_hash"  # differs between processes
_COPYING = ("__deepcopy__", "__getstate__", "__reduce__", "__reduce_ex__", "__setstate__")
_ACCESSORS = frozenset({*_COPYING, "__getattribute__", "__new__", "__slots__"})


class ClassLayout:
    """What the reader and the writer need to know about a class with fields."""

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.package = hints.package_of(kind)
        names = hints.field_names(kind)
        self.keys = dict(zip(names, getattr(kind, "__struct_encode_fields__", names), strict=True))  # in a stored map
        self.struct = getattr(kind, "__struct_config__", None)
        self.tag = {} if self.struct is None or self.struct.tag is None else {self.struct.tag_field: self.struct.tag}
        self.model = hints.is_model(kind)
        self.base_model = self.model and not dataclasses.is_dataclass(kind)
        self.root = bool(getattr(kind, "__pydantic_root_model__", False))
        self.private = frozenset(getattr(kind, "__private_attributes__", ()))
        self.allows_extras = self.base_model and kind.model_config.get("extra") == "allow"
        self.converted = [one.name for one in getattr(kind, "__attrs_attrs__", ()) if one.converter]
        self.has_code = hints.has_hooks(kind) or hints.has_own_init(kind)
        self.overriding = next((one.__name__ for one in kind.__mro__ if _overrides(one, names)), "")
        self._caches_hash = _CACHED_HASH in getattr(getattr(kind.__hash__, "__code__", None), "co_names", ())
        own = (one for one in kind.__mro__ if hints.package_of(one) not in ("pydantic", "builtins", "typing"))
        custom = any(not _ACCESSORS.isdisjoint(vars(one)) for one in own)
        # A model whose instances are no more than their `__dict__` and the names of the fields that were set.
        self.simple = self.base_model and not (self.root or self.private or self.allows_extras or custom)
        # Likewise a dataclass whose instances are no more than their `__dict__`.
        self.bare = snapshots.native_base(kind) is object and dataclasses.is_dataclass(kind) and not custom
        # A dataclass that runs no code when it is made from all its fields, and has no other slots.
        slots = {
            name for one in kind.__mro__ for name, slot in vars(one).items() if type(slot) is types.MemberDescriptorType
        }
        plain = snapshots.native_base(kind) is object and dataclasses.is_dataclass(kind) and slots <= self.keys.keys()
        self.inert = plain and not hints.is_active(kind)
        self._names = list(names)

    @functools.cached_property
    def _direct(self) -> list[frozenset[type]]:
        """For each field, classes whose instances all fit its hint."""
        members = (get_args(one) if hints.is_union(one) else (one,) for one in hints.fields(self.kind).values())
        return [frozenset(filter(_has_no_items, each)) for each in members]

    def is_plain(self, record: Any) -> bool:
        """Whether this is a simple model that holds only its fields, each with a value that fits its hint."""
        if not (self.simple and list(values := vars(record)) == self._names) or record.__pydantic_extra__:
            return False
        try:
            if all(map(operator.contains, self._direct, map(type, values.values()))):
                return True
            each = zip(values.values(), self._direct, hints.fields(self.kind).values(), strict=True)
            return all(type(value) in direct or hints.fits(value, hint) for value, direct, hint in each)
        except NameError:
            return False

    def has_only_fields(self, record: Any) -> bool:
        """Whether this is an instance of an inert dataclass, without other attributes."""
        return self.inert and not (self.kind.__dictoffset__ and vars(record).keys() - self.keys.keys())

    def from_all(self, values: dict[str, Any], given: set[str]) -> Any:
        """An instance of a simple model, which keeps both arguments."""
        record, store = object.__new__(self.kind), object.__setattr__
        store(record, "__dict__", values)
        store(record, "__pydantic_fields_set__", given)
        store(record, "__pydantic_extra__", None)
        store(record, "__pydantic_private__", None)
        return record

    def fields_of(self, record: Any) -> dict[str, Any]:
        """Those that are stored."""
        values = {name: one for name in self.keys if (one := getattr(record, name, msgspec.UNSET)) is not msgspec.UNSET}
        if self.struct and self.struct.omit_defaults and not self.struct.array_like:
            for field in msgspec.structs.fields(record):
                value = values.get(field.name)
                if value is field.default or (type(value) is field.default_factory in (list, dict, set) and not value):
                    values.pop(field.name, None)
        return values

    def attributes_of(self, record: Any) -> dict[str, Any]:
        """What the instance holds beside its fields, except for caches, which attrs keeps in slots."""
        slotted = not self.model and dataclasses.is_dataclass(self.kind)
        held = snapshots.fields_of(record) if slotted else getattr(record, "__dict__", {})
        if self.private:
            held = held | record.__pydantic_private__
        return {
            name: held[name]
            for name in sorted(held.keys() - self.keys.keys())
            if not name.startswith(("__", _CACHED_HASH))
            and not isinstance(inspect.getattr_static(self.kind, name, None), functools.cached_property)
        }

    def layout(self, values: dict[str, Any]) -> Any:
        """The same as msgspec's encoder gives."""
        if self.struct is None:
            return values
        if self.struct.array_like:
            return [*self.tag.values(), *values.values()]
        return self.tag | {self.keys[name]: value for name, value in values.items()}

    def aliases(self, name: str) -> list[str]:
        """The field's other keys: in data from outside, or as an earlier version of a model stored it."""
        alias = hints.attrs_aliases(self.kind).get(name)
        alias = self.kind.model_fields[name].validation_alias if self.base_model else alias
        return [one for one in getattr(alias, "choices", [alias]) if isinstance(one, str) and one not in self.keys]

    def migrate(self, data: dict[str, Any]) -> Any:
        """What a model's `mode="before"` validators make of the data. Its other validators do not run."""
        declared = self.kind.__pydantic_decorators__.model_validators.values() if self.base_model else ()
        steps = [sys.modules["pydantic"].BeforeValidator(one.func) for one in declared if one.info.mode == "before"]
        return validate(data, Annotated[dict, *steps]) if steps else data

    def blank(self) -> Any:
        """An instance that no code of its class has seen. A struct cannot be made in this way."""
        record = snapshots.native_base(self.kind).__new__(self.kind)
        if self.base_model and (self.private or not self.root):
            object.__setattr__(record, "__pydantic_private__", {} if self.private else None)
        if self._caches_hash:
            object.__setattr__(record, _CACHED_HASH, None)
        return record

    def fill(self, record: Any, values: dict[str, Any]) -> Any:
        """Set fields and attributes, without running the hooks of the class."""
        for name, value in values.items():
            if self.base_model:
                (record.__pydantic_private__ if name in self.private else vars(record))[name] = value
            elif self.struct:
                msgspec.structs.force_setattr(record, name, value)
            else:
                object.__setattr__(record, name, value)
        return record

    def own_mapping(self, name: str, items: dict[Any, Any], note: Note) -> dict[Any, Any]:
        """A field's mapping in the class that it had. A function cannot be stored, so it is taken from the default."""
        if note.classes[0] != "defaultdict":
            kind = {"Counter": Counter, "OrderedDict": OrderedDict}.get(note.classes[0])
            return kind(items) if kind else items
        if (factory := FACTORIES.get(note.factory)) is None:
            with suppress(Exception):  # it has no default, or not one of this kind
                fields = self.kind.model_fields.values() if self.base_model else hints.declared_fields(self.kind)
                field = dict(zip(self.keys, fields, strict=True))[name]
                factory = (make() if (make := hints.factory_of(field)) else field.default).default_factory
        return defaultdict(factory, items) if factory else items

    def with_defaults(self, found: dict[str, Any]) -> dict[str, Any]:
        """This runs the factories of the fields that `found` lacks. Raises ValueError if one is required."""
        if len(found) == len(self.keys):
            return found
        with preserving(found):
            record = self.construct(found) if self.base_model or self.struct else self._assemble(found, {})
        if absent := [name for name in self.keys if not hasattr(record, name)]:
            raise ValueError(f"Object missing required field `{absent[0]}`")
        return {name: found[name] if name in found else getattr(record, name) for name in self.keys}

    def construct(self, found: dict[str, Any], sent: Mapping[str, Any] | None = None) -> Any:
        """Run the hooks that follow `__init__`, which may itself convert its arguments, and no model's validators.

        With `sent`, attrs converters run too. It has their fields as they were before the hints applied.
        """
        if self.base_model:
            return self.kind.model_construct(**found)
        if self.struct:
            return self.kind(**found)
        record = self._assemble(found, sent)
        if hasattr(self.kind, "__attrs_attrs__"):
            sys.modules["attr"].validate(record)
        for hook in hints.HOOKS:
            getattr(record, hook, lambda: None)()
        return record

    def remake(self, found: dict[str, Any]) -> Any:
        """A new instance, for the sake of what only its class can give it. Its other fields are not to be trusted."""
        with suppress(Exception):  # validators and `__init__` need not accept their own output
            if self.model:
                return validate(found["root"] if self.root else found, self.kind)
            if hints.has_own_init(self.kind):
                return self.kind(**found)
        return self.construct(found)

    def _assemble(self, found: dict[str, Any], sent: Mapping[str, Any] | None) -> Any:
        record = self.blank()
        for field in hints.declared_fields(self.kind):
            if field.name in found:
                value = found[field.name]
            elif (factory := hints.factory_of(field)) is not None:
                value = factory(record) if getattr(field.default, "takes_self", False) else factory()
            else:
                value = getattr(field.default, "default", field.default) if self.model else field.default
                if value is dataclasses.MISSING or repr(value) in ("NOTHING", "PydanticUndefined"):
                    if sent is not None and not field.init:  # a hook may set it
                        continue
                    raise ValueError(f"Object missing required field `{field.name}`")
            if sent is not None and field.name in self.converted and (field.name in sent or field.name not in found):
                value = _convert(record, field, value, sent.get(field.name, value))
            object.__setattr__(record, field.name, value)
        return record


plan_of: Callable[[Any], ClassLayout] = functools.lru_cache(1024)(ClassLayout)


def _has_no_items(hint: Any) -> bool:
    return isinstance(hint, type) and (hint in hints.LEAVES or hints.is_record(hint) or issubclass(hint, enum.Enum))


def _convert(record: Any, field: Any, hinted: Any, sent: Any) -> Any:
    """A converter may expect the hinted class, as `datetime.astimezone` does, or make it, as `fromisoformat` does."""
    convert, others = field.converter, []
    if hasattr(convert, "takes_self"):  # an attrs.Converter
        convert, others = convert.converter, [record] * convert.takes_self + [field] * convert.takes_field
    if hinted is not sent:
        with suppress(TypeError, AttributeError, LookupError):
            return convert(hinted, *others)
    return convert(sent, *others)


def _overrides(kind: type, fields: tuple[str, ...]) -> bool:
    """Whether the class replaces a public method, property or constant. Validators are class methods, and have run."""
    own = (name for name, member in vars(kind).items() if not isinstance(member, classmethod) and name not in fields)
    public = [name for name in own if not name.startswith(("_", "model_"))]
    return hints.is_record(kind) and any(name in vars(base) for base in kind.__mro__[1:] for name in public)


@contextmanager
def preserving(found: dict[str, Any]) -> Iterator[None]:
    """Undo what hooks do to the containers among the fields. They stay the same objects, to which hooks may refer."""
    saved = [(one, one.copy()) for one in found.values() if type(one) in (list, dict, set)]
    yield
    for container, contents in saved:
        container.clear()
        (container.extend if type(container) is list else container.update)(contents)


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
        if any(one["type"] == "is_instance_of" for one in error.errors()):
            problems.append("a class under `arbitrary_types_allowed` needs a converter")
        raise ValueError("; ".join(problems)) from None
