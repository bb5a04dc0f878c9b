"""One plan for each hint, for the values that have exactly the hinted classes. Most values have.

Invariant: such a value reads back as it is. It needs no notes of its classes, and no reading to check it.
Invariant: a plan builds only what the reader would, and leaves to the reader whatever it might convert or report.
"""

import enum
import functools
import operator
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec

from kvstore.workflows.values import hints
from kvstore.workflows.values.instances import plan_of

type _Plan = frozenset[type] | Callable[[Any], bool]  # the classes that fit, if they have no parts
type _Builder = Callable[[Any], Any]  # takes a part of a decoded payload, which may be `reader.Noted`


class _Inexact(Exception):
    """The stored value is not certain to be what its hint names."""


def is_exact(value: Any, hint: Any) -> bool:
    """False is always safe."""
    try:
        return _test(_plan(hint))(value)
    except AttributeError, NameError, RecursionError, TypeError:  # a field is unset, or the hint is unusable
        return False


def _test(plan: _Plan) -> Callable[[Any], bool]:
    return (lambda value: type(value) in plan) if isinstance(plan, frozenset) else plan


def _test_all(plan: _Plan) -> Callable[[Any], bool]:
    if isinstance(plan, frozenset):
        return lambda values: plan.issuperset(map(type, values))
    return lambda values: all(map(plan, values))


@functools.lru_cache(1024, typed=True)
def _plan(hint: Any) -> _Plan:
    if get_origin(hint) is Annotated or (not isinstance(hint, type) and get_origin(hint) is None and hint is not None):
        return frozenset()  # it may have constraints
    kind, arguments = get_origin(hint) or hint, get_args(hint)
    if hint is Any:
        return hints.is_plain
    if kind is None or kind in hints.LEAVES or (isinstance(kind, enum.EnumType) and not issubclass(kind, enum.Flag)):
        return frozenset({type(None) if kind is None else kind})
    if kind is Literal:
        return lambda value: type(value) is str and value in arguments
    if hints.is_union(hint):
        return _union([_plan(one) for one in arguments if one is not type(None)], type(None) in arguments)
    if hints.has_fields(kind):
        fields = functools.cache(functools.partial(_fields, hint))  # later, since the class may refer to itself
        return lambda value: fields()(value)
    if kind is tuple and arguments and arguments[-1] is not Ellipsis:
        each = _test_each(list(map(_plan, arguments)))
        return lambda value: type(value) is tuple and len(value) == len(arguments) and each(value)
    if kind not in (list, tuple, set, frozenset, dict):
        return frozenset()
    if kind is not list and kind is not tuple:  # only members and keys without parts are certain to stay distinct
        first = _plan(arguments[0]) if arguments and arguments[0] is not Any else hints.SCALARS
        items = _test_all(first if isinstance(first, frozenset) else frozenset())
    else:
        items = _test_all(_plan(arguments[0] if arguments else Any))
    if kind is dict:
        values = _test_all(_plan(arguments[1] if arguments else Any))
        return lambda value: type(value) is dict and items(value) and values(value.values())
    return lambda value: type(value) is kind and items(value)


def _union(members: list[_Plan], optional: bool) -> _Plan:
    simple = [one for one in members if isinstance(one, frozenset)]
    if len(simple) == len(members) and (len(members) == 1 or all(one <= hints.SCALARS for one in simple)):
        return frozenset({type(None)} if optional else ()).union(*simple)
    test = _test(members[0] if len(members) == 1 else frozenset())
    return lambda value: optional if value is None else test(value)


def _test_each(plans: list[_Plan]) -> Callable[[Any], bool]:
    """For one value for each plan."""
    if all(isinstance(one, frozenset) for one in plans):
        return lambda values: all(map(operator.contains, plans, map(type, values)))  # type: ignore[arg-type]
    tests = list(map(_test, plans))
    return lambda values: all(map(operator.call, tests, values))


def _fields(hint: Any) -> Callable[[Any], bool]:
    layout, declared = plan_of(kind := hints.class_of(hint)), hints.fields(hint)
    if hints.is_typed_dict(kind):
        tests = {name: _test(_plan(one)) for name, one in declared.items()}
        return lambda value: (
            type(value) is dict
            and kind.__required_keys__ <= value.keys() <= tests.keys()
            and all(tests[key](one) for key, one in value.items())
        )
    if layout.root or layout.allows_extras or not declared or hints.shape(hint).problem or hints.shape(hint).converts:
        return lambda value: False
    each = _test_each([_plan(one) for one in declared.values()])
    values = operator.attrgetter(*declared, "__class__")  # with a further name, it always returns a tuple
    return lambda value: type(value) is kind and each(values(value))


def build(node: Any, hint: Any) -> Any:
    """An inert dataclass or a simple model, if neither its class nor a part's has changed. None is always safe."""
    if not isinstance(hint, type) or (builder := _builder_of_class(hint)) is None:
        return None
    try:
        return builder(node)
    except _Inexact, AttributeError, TypeError, msgspec.ValidationError:  # a part has no note, or another form
        return None


@hints.per_class
def _builder_of_class(kind: type) -> _Builder | None:
    with suppress(NameError):
        if hints.is_record(kind) and not hints.shape(kind).problem and (builder := _builder(kind, ())) is not _refuse:
            return builder
    return None


def _builder(hint: Any, enclosing: tuple[type, ...]) -> _Builder:
    """For the values that are not among `_scalars(hint)`."""
    origin, arguments = get_origin(hint), get_args(hint)
    if hints.is_union(hint):
        others = [one for one in arguments if not _scalars(one)]
        return _builder(others[0], enclosing) if len(others) == 1 and _scalars(hint) <= {type(None)} else _refuse
    if origin is Literal:
        return functools.partial(_build_literal, arguments)
    if origin is list and len(arguments) == 1:
        return functools.partial(_build_list, _scalars(arguments[0]), _builder(arguments[0], enclosing))
    if origin is dict and len(arguments) == 2 and arguments[0] is str:
        return functools.partial(_build_dict, _scalars(arguments[1]), _builder(arguments[1], enclosing))
    if not isinstance(hint, type) or hint in enclosing or hint in hints.SCALARS:
        return _refuse
    if hint in hints.LEAVES:
        return functools.partial(_build_leaf, hint)
    if issubclass(hint, enum.Enum) and not issubclass(hint, enum.Flag):
        members = hint.__members__.items()
        return functools.partial(_build_member, {name: one for name, one in members if type(one.value) in (str, int)})
    if hints.is_record(hint) and (plan_of(hint).inert or plan_of(hint).simple):
        return _record_builder(hint, (*enclosing, hint))
    return _refuse


def _scalars(hint: Any) -> frozenset[type]:
    """The scalar classes that the hint names. Their values are read as they are."""
    members = get_args(hint) if hints.is_union(hint) else (hint,)
    return hints.SCALARS if hint is Any else frozenset(one for one in members if type(one) is type) & hints.SCALARS


def _record_builder(kind: type, enclosing: tuple[type, ...]) -> _Builder:
    layout, declared = plan_of(kind), hints.fields(kind)
    names = list(declared)
    fields = [(name, _scalars(one), _builder(one, enclosing)) for name, one in declared.items()]

    def build_record(node: Any) -> Any:
        note, values = node.note, node.value.copy()
        if note.state or note.remade or note.loose or note.root is not None:
            raise _Inexact
        if note.classes[0] != kind.__name__ or list(values) != names:
            raise _Inexact
        for name, scalars, builder in fields:
            if type(one := values[name]) not in scalars:
                values[name] = builder(one)
        if layout.simple and note.whole:
            return layout.from_all(values, values.keys() - note.unset)
        if layout.simple or note.unset:
            raise _Inexact
        record: Any = object.__new__(kind)
        for name, value in values.items():
            object.__setattr__(record, name, value)
        return record

    return build_record


def _refuse(node: Any) -> Any:
    raise _Inexact


def _build_literal(choices: tuple[Any, ...], node: Any) -> str:
    if type(node) is not str or not any(type(one) is str and one == node for one in choices):
        raise _Inexact
    return node


def _build_list(scalars: frozenset[type], item: _Builder, node: Any) -> list[Any]:
    if type(node) is not list:
        raise _Inexact
    return [one if type(one) in scalars else item(one) for one in node]


def _build_dict(scalars: frozenset[type], item: _Builder, node: Any) -> dict[str, Any]:
    if type(node) is not dict or not {str}.issuperset(map(type, node)):
        raise _Inexact
    return {key: one if type(one) in scalars else item(one) for key, one in node.items()}


def _build_leaf(kind: type, node: Any) -> Any:
    if node.note.classes[0] != kind.__name__ or node.note.adjusts_text:
        raise _Inexact
    return msgspec.convert(node.value, kind)


def _build_member(members: dict[str, enum.Enum], node: Any) -> enum.Enum:
    member = members.get(node.note.member)
    if member is None or type(member._value_) is not type(node.value) or member._value_ != node.value:
        raise _Inexact
    return member
