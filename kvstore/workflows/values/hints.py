"""What a type hint asks of a payload, and whether it can be met. Never imports pydantic."""

import dataclasses
import enum
import functools
import inspect
import sys
import types
import typing
from abc import ABCMeta
from annotationlib import Format
from collections import Counter, OrderedDict, abc, defaultdict
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, Protocol, TypeVar, Union, get_args, get_origin
from uuid import UUID

import msgspec

_NEVER_STORED = (abc.Callable, abc.Iterator, abc.Generator, abc.AsyncIterator, abc.AsyncGenerator, type)
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
STANDARD: dict[str, Any] = {  # the classes that a note may name without a hint
    kind.__name__: kind for kind in (tuple, set, frozenset, bytearray, datetime, date, time, timedelta, Decimal, UUID)
}
LEAVES = SCALARS | {Decimal, UUID, date, datetime, time, timedelta}  # immutable, and without parts
MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (Counter, OrderedDict, defaultdict, frozendict)}
SECRETS = frozenset({"Secret", "SecretBytes", "SecretStr"})  # of pydantic
HOOKS = ("__post_init__", "__attrs_post_init__")
_DECODED = (*SCALARS, list, dict)
_CONTAINERS = (list, tuple, set, frozenset, dict)
_STANDARD_SINGLES = SCALARS.union(STANDARD.values()).difference(_CONTAINERS)
_DECLARATIONS = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields_set__", "__struct_fields__", "_fields")
_UNIONS = (Union, types.UnionType)


class Converter(Protocol):
    """Stores instances of classes that have no built-in support, wherever they occur in a value."""

    def handles(self, kind: type, /) -> bool:
        """Whether this converter stores instances of `kind`."""

    def encode(self, value: Any, /) -> Any:
        """Return a supported value, such as a string or a dict."""

    def decode(self, kind: Any, stored: Any, /) -> Any:
        """Return an instance of `kind`, the hinted class, from what `encode` returned."""


class Shape(NamedTuple):
    native: bool  # msgspec decodes it alone
    records: tuple[type, ...]  # the classes with fields that it mentions
    foreign: tuple[type, ...]  # those that need a converter
    problem: str  # why no converter can help
    active: bool  # decoding it may run hooks, validators or default factories
    converts: bool  # see `converts`
    named: dict[str, Any]  # the hints that it mentions, by the names of their classes
    labelled: bool  # it mentions an enum or a named tuple, whose stored form has no names

    @property
    def has_clocks(self) -> bool:
        return "datetime" in self.named or "time" in self.named

    @property
    def has_subclasses(self) -> bool:
        return any(map(type.__subclasses__, self.records))


def per_class[T](function: abc.Callable[[Any], T]) -> abc.Callable[[Any], T]:
    return functools.lru_cache(1024)(function)


def signature(function: abc.Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """An annotation may name what is not defined yet."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def is_model(kind: Any) -> bool:
    """A pydantic model or pydantic dataclass."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__") and "pydantic" in sys.modules


def is_record(kind: Any) -> bool:
    return isinstance(kind, type) and (
        dataclasses.is_dataclass(kind)
        or hasattr(kind, "__attrs_attrs__")
        or issubclass(kind, msgspec.Struct)
        or is_model(kind)
    )


is_record_class: abc.Callable[[Any], bool] = functools.lru_cache(1024)(is_record)  # a hint may be unhashable


def has_hooks(kind: Any) -> bool:
    """Whether creating an instance runs code that may change or refuse the fields."""
    checked = any(one.validator or one.converter for one in getattr(kind, "__attrs_attrs__", ()))
    return is_model(kind) or checked or any(hasattr(kind, hook) for hook in HOOKS)


def converts(kind: Any) -> bool:
    """Whether the class has attrs converters, which msgspec skips, or fields that it demands and a hook may set."""
    if is_model(kind) or issubclass(kind, msgspec.Struct):
        return False
    return any(getattr(one, "converter", None) or (not one.init and has_hooks(kind)) for one in declared_fields(kind))


def has_own_init(kind: Any) -> bool:
    """Whether a dataclass or attrs class is initialized by more than the code that its decorator has generated."""
    code = getattr(kind.__init__, "__code__", None)
    written = code is not None and not code.co_filename.startswith(("<string>", "<attrs"))
    return written or hasattr(kind, "__attrs_pre_init__")


@functools.lru_cache(1024)
def is_active(kind: Any) -> bool:
    """Whether two instances that are made from the same data may differ."""
    if has_hooks(kind) or has_own_init(kind):
        return True
    if issubclass(kind, msgspec.Struct):
        declared = [getattr(one, "factory", None) for one in kind.__struct_defaults__]
    else:
        declared = list(map(factory_of, declared_fields(kind)))
    return any(one not in (None, list, dict, set) for one in declared)


def declared_fields(kind: Any) -> tuple[Any, ...]:
    """Of a dataclass or an attrs class."""
    return dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else tuple(kind.__attrs_attrs__)


def attrs_aliases(kind: Any) -> dict[str, str]:
    """The arguments of `__init__` that differ from their fields, by field. msgspec knows nothing of them."""
    declared = getattr(kind, "__attrs_attrs__", ())
    names = ((one.name, getattr(one, "alias", None) or one.name.lstrip("_")) for one in declared)
    return {name: alias for name, alias in names if alias != name or name.startswith("_")}


def factory_of(field: Any) -> Any:
    """The default factory of a field of a dataclass, an attrs class or a pydantic dataclass, or None."""
    places = (field, "default_factory"), (field.default, "factory"), (field.default, "default_factory")
    return next(filter(callable, (getattr(holder, name, None) for holder, name in places)), None)


def is_abstract(kind: type) -> bool:
    """Whether a value with this hint may well belong to another class, which can be stored."""
    derived: list[type] = type.__subclasses__(kind)
    return isinstance(kind, ABCMeta) or any(is_record(one) or is_abstract(one) for one in derived)


@per_class
def declares_fields(kind: type) -> bool:
    """Whether this is a dataclass, a named tuple, or a class of attrs, pydantic or msgspec."""
    return any(hasattr(kind, name) for name in _DECLARATIONS)


def package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def has_fields(kind: Any) -> bool:
    return isinstance(kind, type) and _has_fields(kind)


@functools.lru_cache(1024)
def _has_fields(kind: type) -> bool:
    return is_record(kind) or is_named_tuple(kind) or is_typed_dict(kind)


def is_named_tuple(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


def is_typed_dict(kind: Any) -> bool:
    return hasattr(kind, "__required_keys__")


def is_labelled(kind: Any) -> bool:
    return isinstance(kind, enum.EnumType) or is_named_tuple(kind)


@per_class
def is_secret(kind: type) -> bool:
    return any(one.__name__ in SECRETS and package_of(one) == "pydantic" for one in kind.__mro__)


def is_union(hint: Any) -> bool:
    return get_origin(hint) in _UNIONS


def bare(hint: Any) -> Any:
    """Without Annotated, NewType, aliases and the like."""
    while not isinstance(hint, type):
        if get_origin(hint) in (Annotated, typing.Final, typing.Required, typing.NotRequired):
            hint = get_args(hint)[0]
        elif isinstance(hint, typing.NewType):
            hint = hint.__supertype__
        elif hint is typing.LiteralString:
            hint = str
        elif isinstance(hint, TypeVar):
            hint = hint.__bound__ or Any
        elif type(hint).__name__ == "TypeAliasType":
            hint = hint.__value__
        elif type(alias := get_origin(hint)).__name__ == "TypeAliasType":
            hint = _substitute(alias.__value__, dict(zip(alias.__type_params__, get_args(hint), strict=False)))
        else:
            break
    return hint


def class_of(hint: Any) -> Any:
    hint = bare(hint)
    return get_origin(hint) or hint


@functools.lru_cache(1024)
def field_names(kind: Any) -> tuple[str, ...]:
    if dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__"):
        return tuple(field.name for field in declared_fields(kind))
    if is_model(kind):
        return tuple(kind.model_fields)
    return tuple(getattr(kind, "__struct_fields__", None) or getattr(kind, "_fields", None) or kind.__annotations__)


@functools.lru_cache(1024)
def fields(hint: Any) -> dict[str, Any]:
    """The hints of a class's fields."""
    kind = class_of(hint)
    if is_model(kind):
        declared = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})
        hints = {name: field.annotation for name, field in declared.items()}
    else:
        hints = typing.get_type_hints(kind, include_extras=True)
    given = dict(zip(getattr(kind, "__parameters__", ()), get_args(hint), strict=False))
    found = {name: _substitute(hints.get(name, Any), given) for name in field_names(kind)}
    for base in () if is_model(kind) else vars(kind).get("__orig_bases__", kind.__bases__):
        if is_record(class_of(base)) and issubclass(class_of(base), typing.Generic):
            unbound = typing.get_type_hints(class_of(base), include_extras=True)
            inherited = [name for name in found if name in unbound and hints[name] == unbound[name]]
            found |= {name: one for name, one in fields(_substitute(base, given)).items() if name in inherited}
    return found


def generic_parts(hint: Any) -> tuple[Any, tuple[Any, ...], tuple[Any, ...]]:
    """The class without type arguments, those arguments, and the parameters that are still open."""
    if known := getattr(hint, "__pydantic_generic_metadata__", None):
        return known["origin"] or hint, known["args"], known["parameters"]
    return class_of(hint), get_args(hint), getattr(hint, "__parameters__", ())


def specialized(own: Any, hint: Any) -> Any:
    """A subclass of the hint's class, with the type arguments that follow from the hint's."""
    (base, arguments, _), found = generic_parts(hint), {}
    pairs = list(zip(_base_arguments(own, base), arguments, strict=False))
    for pattern, given in pairs:
        if isinstance(pattern, TypeVar):
            found[pattern] = given
        else:
            pairs += zip(generic_parts(pattern)[1], generic_parts(given)[1], strict=False)
    parameters = generic_parts(own)[2]
    return own[tuple(found.get(one, Any) for one in parameters)] if found.keys() & set(parameters) else own


def _base_arguments(kind: Any, base: Any) -> tuple[Any, ...]:
    """What a class passes to one of its generic bases, in terms of its own parameters."""
    for parent in () if kind is base else vars(kind).get("__orig_bases__", kind.__bases__):
        origin, arguments, _ = generic_parts(parent)
        if base in getattr(origin, "__mro__", ()):
            given = dict(zip(generic_parts(origin)[2], arguments, strict=False))
            return tuple(_substitute(one, given) for one in _base_arguments(origin, base))
    return generic_parts(base)[2]


@functools.lru_cache(1024)
def extras(kind: Any) -> Any:
    """The hint of a model's `__pydantic_extra__`, if it has one that can be resolved."""
    with suppress(Exception):
        base = next(one for one in kind.__mro__ if "__pydantic_extra__" in inspect.get_annotations(one))
        holder = types.SimpleNamespace(__annotations__={"hint": inspect.get_annotations(base)["__pydantic_extra__"]})
        shape(hint := typing.get_type_hints(holder, vars(sys.modules[base.__module__]))["hint"])
        return hint
    return Any


@functools.lru_cache(1024)
def within(kind: Any) -> dict[str, Any]:
    """The hints of the classes with fields that a model's fields mention, at any depth, by name."""
    found: dict[str, Any] = {}
    reached = [*fields(kind).values(), extras(kind)]
    for outer in reached:
        with suppress(NameError):
            for name, hint in shape(outer).named.items():
                if name not in found and is_record(class_of(hint)):
                    found[name] = hint
                    reached += fields(hint).values()
                elif needs_converter(class_of(hint)):  # `shape` does not look inside it, as for a deque
                    reached += [one for one in get_args(hint) if one not in reached]
    return found


def reaches(hint: Any, test: abc.Callable[[Any], bool]) -> bool:
    """Whether the hint mentions such a class at any depth, even within a model. False if it cannot be resolved."""
    try:
        return _reaches(hint, test)
    except TypeError:  # Annotated with metadata that cannot be hashed
        return _reaches.__wrapped__(hint, test)
    except NameError:
        return False


@functools.lru_cache(1024)
def _reaches(root: Any, test: abc.Callable[[Any], bool]) -> bool:
    reached = [root]
    for hint in reached:
        for kind in map(class_of, shape(hint).named.values()):
            if test(kind):
                return True
        for model in filter(is_model, shape(hint).records):
            declared = list(fields(model).values())
            if private := getattr(model, "__private_attributes__", ()):
                with suppress(NameError):
                    declared += [one for name, one in typing.get_type_hints(model).items() if name in private]
            reached += [one for one in declared if one not in reached]
    return False


def is_plain(value: Any) -> bool:
    """Whether it arrives as it is without a hint."""
    if (kind := type(value)) is dict:
        if not SCALARS.issuperset(map(type, value)):
            return False
        value = value.values()
    elif kind is not list:
        return kind in SCALARS
    return SCALARS.issuperset(map(type, value)) or all(map(is_plain, value))


def is_standard(value: Any) -> bool:
    """Whether it consists only of plain data and standard classes."""
    if (kind := type(value)) in _CONTAINERS:
        parts = [*value, *value.values()] if kind is dict else value
        return _STANDARD_SINGLES.issuperset(map(type, parts)) or all(map(is_standard, parts))
    return kind in _STANDARD_SINGLES


def is_named(value: Any, hint: Any) -> bool:
    """Whether all classes in the value are standard, or mentioned by the hint."""
    kind = type(value)
    if kind in _CONTAINERS:
        return all(is_named(one, hint) for one in (value.items() if kind is dict else value))
    return (
        kind in SCALARS or kind in STANDARD.values() or any(base.__name__ in shape(hint).named for base in _bases(kind))
    )


def _bases(kind: type) -> tuple[type, ...]:
    """Those that can stand for the class in a hint. A `dict` hint would not bring back a `Counter`."""
    return tuple(base for base in kind.__mro__[:-1] if base is kind or base.__module__ != "builtins")


def fits(value: Any, hint: Any) -> bool:
    """Whether the value has the classes that the hint names, so that reading it by the hint does not change it."""
    if type(value) is hint and hint not in _CONTAINERS:
        return True
    kind, arguments = class_of(hint := bare(hint)), get_args(hint)
    if kind in _UNIONS:
        return any(fits(value, one) for one in arguments)
    if type(value) is kind and kind in _CONTAINERS:
        return _items_fit(value, arguments)
    if kind is typing.Literal:
        return any(type(one) is type(value) and one == value for one in arguments)
    if hint is Any or not isinstance(kind, type):  # such as the reference in a recursive alias
        return hint is Any and is_plain(value)
    if hasattr(kind, "__required_keys__"):
        return type(value) is dict and all(
            key in fields(hint) and fits(one, fields(hint)[key]) for key, one in value.items()
        )
    own: Any = type(value)
    if has_fields(kind):
        return kind in own.__mro__
    if needs_converter(kind) and not _describes_plain_values(kind):  # `IPvAnyAddress` stands for other classes
        return kind in own.__mro__ or needs_converter(own)
    return own is kind


def _items_fit(value: Any, arguments: tuple[Any, ...]) -> bool:
    if type(value) is dict:
        key_hint, item_hint = arguments or (Any, Any)
        return all(fits(key, key_hint) and fits(one, item_hint) for key, one in value.items())
    if type(value) is tuple and arguments and arguments[-1] is not Ellipsis:
        return len(value) == len(arguments) and all(map(fits, value, arguments))
    item_hint = arguments[0] if arguments else Any
    is_class = isinstance(item_hint, type) and item_hint not in _CONTAINERS
    return (is_class and {item_hint}.issuperset(map(type, value))) or all(fits(one, item_hint) for one in value)


def _substitute(hint: Any, given: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    if given and get_origin(hint) and (open_ := getattr(hint, "__parameters__", ())):
        return hint[tuple(given.get(one, one) for one in open_)]
    return hint


def shape(hint: Any) -> Shape:
    """Raises NameError if a field's hint names a class that is not defined yet."""
    try:
        return _cached_shape(hint)
    except TypeError:  # Annotated with metadata that cannot be hashed
        return _shape(hint)


def _shape(root: Any) -> Shape:
    seen: list[Any] = []
    records: list[type] = []
    foreign: list[type] = []
    pending, problem, native = [root], "", _accepted(root)
    while pending:
        if (hint := bare(pending.pop())) in seen or hint is Any or hint is Ellipsis:
            continue
        seen.append(hint)
        kind = class_of(hint)
        records += [kind] * is_record(kind)
        if is_record(kind) and (reason := _cannot_be_built(kind)):
            problem = reason
        elif is_model(kind):  # pydantic has checked its fields
            native = False
        elif has_fields(kind):
            pending += fields(hint).values()
            native &= not (attrs_aliases(kind) or (issubclass(kind, tuple) and kind.__subclasses__()))
        elif is_union(hint):
            pending += get_args(hint)
        elif kind in _NEVER_STORED or not (isinstance(kind, type) or _accepted(hint)):
            problem = f"{inspect.formatannotation(hint)} cannot be stored"
        elif not needs_converter(kind):
            pending += get_args(hint) if isinstance(kind, type) else ()
        elif _describes_plain_values(kind):
            native &= not get_args(hint) or kind not in (abc.Iterable, abc.Reversible)
            pending += get_args(hint)
        else:
            foreign.append(kind)
    named = {kind.__name__: hint for hint in reversed(seen) if isinstance(kind := class_of(hint), type)}
    return Shape(
        native and not (foreign or problem),
        tuple(records),
        tuple(foreign),
        problem,
        any(map(is_active, records)),
        any(map(converts, records)),
        named,
        any(is_labelled(class_of(hint)) for hint in seen),
    )


_cached_shape = functools.lru_cache(1024)(_shape)


def _cannot_be_built(kind: Any) -> str:
    if (kind.__module__, kind.__name__) == ("pydantic.main", "BaseModel"):
        return "BaseModel has no fields: name the model, or a union of models"
    declared = getattr(kind, "__dataclass_fields__", {}).values()
    if not is_model(kind) and any(isinstance(one.type, dataclasses.InitVar) for one in declared):
        return f"{kind.__name__} has an InitVar, which is not stored"
    if issubclass(kind, dict | list | set) and has_hooks(kind):  # msgspec would run them on an uninitialized container
        return f"{kind.__name__} has hooks and derives from a container, whose items are not stored"
    return ""


def _accepted(hint: Any) -> bool:
    try:
        msgspec.msgpack.Decoder(hint)
    except TypeError, NotImplementedError:
        return False
    return True


@functools.lru_cache(1024)
def needs_converter(kind: Any) -> bool:
    if not isinstance(kind, type) or has_fields(kind) or issubclass(kind, enum.Enum):
        return False
    return isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType)


def _describes_plain_values(kind: type) -> bool:
    """Such as `object` and `Iterable`."""
    try:
        return any(issubclass(one, kind) for one in _DECODED)
    except TypeError:  # a protocol that cannot be checked
        return False
