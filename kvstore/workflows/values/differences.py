"""Finds where a value that was read is not the one that was written.

Values are taken apart only as containers and as instances with fields. Anything else is judged by its class and `==`.
Classes are compared by name, since the writer and the reader may each have loaded their own.
"""

import enum
import hashlib
import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from msgspec import msgpack

from kvstore.runs.envelope import Note
from kvstore.workflows.values import hints
from kvstore.workflows.values.instances import plan_of
from kvstore.workflows.values.reader import Noted, unwrap

KEY_CHARACTERS_MAX = 40
_SEQUENCES = (list, tuple, deque)
_SETS = (set, frozenset)
_MAPPINGS = (dict, frozendict)
_BASES = (str, int, float, bytes, list, tuple, set, frozenset, dict, UUID)  # for which a subclass may stand
_ABSENT: Any = object()


class _Field(str):
    """In a path: the name of a field, as opposed to a key or an index."""


class Difference(NamedTuple):
    problem: str
    path: tuple[object, ...] = ()

    def within(self, place: object) -> Difference:
        return Difference(self.problem, (place, *self.path))

    def describe(self, *, keys: bool) -> str:
        """Without `keys`, those of dicts are left out: they may be secret."""
        places = ""
        for one in self.path:
            if type(one) is _Field:
                places += f".{one}"
            elif keys and type(one) is str:
                places += f"[{one[:KEY_CHARACTERS_MAX]!r}]"
            else:
                places += f"[{one}]" if keys and type(one) is int else "[...]"
        return f"changes{places and ' at '}{places}: {self.problem}"


def between(sent: Any, read: Any) -> Difference | None:
    """The first difference. Plain data may become another class: that is its validation. Raises RecursionError."""
    kind = type(sent)
    if kind is not type(read) and _name(sent) != _name(read):
        if kind in hints.SCALARS or (kind in (list, dict) and hints.is_standard(sent)):
            return None
        if kind is dict and hints.is_record_class(type(read)):  # the instances in it must stay as they are
            fields = _fields(read).items()
            sent, read = {key: sent[key] for key, _ in fields if not hints.is_standard(sent.get(key))}, dict(fields)
        elif kind in (list, tuple) and isinstance(read, tuple):  # a named tuple, for example
            sent, read = tuple(sent), tuple(read)
        elif _base(sent) is not type(read):
            return _became(_name(sent), read)
    if kind in hints.SCALARS:
        return None if sent == read or sent != sent else Difference(f"the {kind.__name__} arrives with another value")
    if (pairs := _pairs(sent, read)) is None:
        return None if _equal(sent, read) else Difference(f"the {_name(sent)} arrives with another value")
    for place, ours, theirs in pairs:
        if type(ours) is type(theirs) in hints.SCALARS and ours == theirs:  # saves most calls
            continue
        if found := Difference("it is lost") if theirs is _ABSENT else between(ours, theirs):
            return found.within(place)
    return None


def from_notes(node: Any, read: Any) -> Difference | None:
    """As `between`, for a reader that knows the value only from a payload in which its writer has noted each class."""
    noted = isinstance(node, Noted) and not node.note.digits  # a long number of JSON is plain data
    if noted and (name := node.note.classes[0].partition("[")[0]) != _name(read) and not _is_like(node.note, read):
        return _became(name, read)
    sent = unwrap(node)
    pairs: Iterable[tuple[object, Any, Any]] = ()
    if isinstance(sent, _MAPPINGS) and isinstance(read, _MAPPINGS):
        if len(sent) == len(read) and any(isinstance(key, Noted) for key in sent):
            pairs = ((None, *pair) for pair in zip([*sent, *sent.values()], [*read, *read.values()], strict=True))
        else:
            pairs = ((key, one, read[key]) for key, one in sent.items() if key in read)
    elif isinstance(sent, dict) and hints.is_record_class(type(read)):
        keys = plan_of(type(read)).keys
        fields = _fields(read).items()
        pairs = ((_Field(name), sent[key], one) for name, one in fields if (key := keys.get(name, name)) in sent)
    elif isinstance(sent, list | tuple) and isinstance(read, _SEQUENCES):
        pairs = zip(range(len(sent)), sent, read, strict=False)
    elif isinstance(sent, list | tuple) and isinstance(read, _SETS):
        examples = {_name(one): one for one in read}  # the members have no order by which to pair them
        notes = (one.note for one in sent if isinstance(one, Noted) and not one.note.digits)
        names = (one.classes[0] for one in notes if one.base not in examples)
        return next((_became(one, next(iter(read))) for one in names if one not in examples), None)
    return next((found.within(place) for place, ours, theirs in pairs if (found := from_notes(ours, theirs))), None)


def _is_like(note: Note, read: Any) -> bool:
    """Whether a value has arrived as its base, or a tuple as a named one."""
    return note.base == _name(read) or (note.base == note.classes[0] == "tuple" and isinstance(read, tuple))


def lost_key(sent: Any, read: Any) -> str | None:
    """A key of the data that a TypedDict has dropped."""
    sent = unwrap(sent)
    if type(sent) is dict and type(read) is dict:
        if len(sent) > len(read):
            return next((key for key in sent if type(key) is str and key not in read), None)
        if hints.SCALARS.issuperset(map(type, read.values())):
            return None
        same = read.keys() == sent.keys()  # or else they have been converted, and kept their order
        pairs: Iterable[Any] = zip(sent.values(), map(read.get, sent) if same else read.values(), strict=False)
    elif type(sent) is dict and hints.is_record_class(type(read)):
        pairs = ((sent.get(key), getattr(read, name, None)) for name, key in plan_of(type(read)).keys.items())
    elif type(sent) is list and isinstance(read, _SEQUENCES):
        pairs = zip(sent, read, strict=False)
    else:
        return None
    return next(filter(None, itertools.starmap(lost_key, pairs)), None)


def has_labels(value: Any) -> bool:
    """Whether a part is a member of an enum, or a named tuple."""
    if (kind := type(value)) in hints.SCALARS:
        return False
    if hints.is_labelled(kind):
        return True
    parts = _fields(value) if hints.is_record_class(kind) else value
    if isinstance(parts, _MAPPINGS):
        parts = [*parts, *parts.values()]
    return isinstance(parts, (*_SEQUENCES, *_SETS)) and any(map(has_labels, parts))


def fingerprint(value: Any, converter: hints.Converter | None = None, *, bases: bool = False) -> bytes:
    """Equal in every process for equal values of the same classes or, with `bases`, of the same standard bases.

    Raises RecursionError.
    """

    def canonical(one: Any) -> bytes:
        kind, parts = type(one), list[Any]()
        if bases and (base := _base(one)) not in (None, kind, UUID):
            kind, one = base, str.__str__(one) if base is str else base(one)
        if kind in hints.SCALARS:
            if kind is int or (kind is float and one.is_integer()):  # an int may stand for a float
                return b"n%x" % int(one)
            return b"t" + one.encode(errors="surrogatepass") if kind is str else b"o" + msgpack.encode(one)
        if hints.is_record_class(kind):
            parts = sorted((field, canonical(part)) for field, part in _fields(one).items())
        elif isinstance(one, _MAPPINGS):
            parts = sorted(zip(map(canonical, one), map(canonical, one.values()), strict=True))
        elif isinstance(one, _SETS):
            parts = sorted(map(canonical, one))
        elif isinstance(one, _SEQUENCES):
            parts = list(map(canonical, one))
        else:
            with suppress(Exception):  # it cannot be stored by itself, so only its class counts
                parts = [msgpack.encode(one, enc_hook=converter.encode if converter else None)]
        return msgpack.encode((_name(one), parts))

    return hashlib.blake2b(canonical(value), digest_size=16).digest()


def _name(value: Any) -> str:
    """That of a generic model includes its type arguments."""
    return type(value).__name__.partition("[")[0]


def _base(value: Any) -> Any:
    """The standard class that the value equals, or None."""
    kind = type(value)
    if kind is bool or hints.is_record_class(kind):
        return None
    return bytes if kind is memoryview else next((one for one in _BASES if issubclass(kind, one)), None)


def _became(name: str, read: Any) -> Difference:
    return Difference(f"{name} arrives as {_name(read)}")


def _fields(record: Any) -> dict[str, Any]:
    plan = plan_of(type(record))
    fields = {name: one for name in plan.keys if (one := getattr(record, name, _ABSENT)) is not _ABSENT}
    extras = record.__pydantic_extra__ if plan.allows_extras else None
    return extras | fields if extras else fields


def _pairs(sent: Any, read: Any) -> Iterator[tuple[object, Any, Any]] | None:
    """Each part's place, the part, and what it has become. None for a value without parts."""
    if hints.is_record_class(type(sent)) and hints.is_record_class(type(read)):
        ours, theirs = _fields(sent), _fields(read)
        return zip(map(_Field, ours), ours.values(), map(theirs.get, ours, itertools.repeat(_ABSENT)), strict=True)
    if isinstance(sent, _MAPPINGS) and isinstance(read, _MAPPINGS):
        return _items(sent, read)
    if isinstance(sent, _SEQUENCES) and isinstance(read, _SEQUENCES) and len(sent) == len(read):
        return zip(range(len(sent)), sent, read, strict=True)
    if isinstance(sent, _SETS) and isinstance(read, _SETS) and len(sent) == len(read):
        members = {one: one for one in read}
        other = next(iter(read - sent), None)
        return ((None, one, members.get(one, other)) for one in sent)
    return None


def _items(sent: Mapping[Any, Any], read: Mapping[Any, Any]) -> Iterator[tuple[object, Any, Any]]:
    """A key that has changed its class is found by its position."""
    keys = {key: key for key in read}
    in_order = list(read) if len(sent) == len(read) else None
    for index, (key, one) in enumerate(sent.items()):
        own = keys.get(key, in_order[index] if in_order else _ABSENT)
        if type(key) is not str and own is not _ABSENT:
            yield None, key, own
        yield key, one, read.get(own, _ABSENT)


def _equal(sent: Any, read: Any) -> bool:
    """A class that cannot tell, such as one without `__eq__`, is left to its converter."""
    kind: Any = type(sent)
    if kind is datetime is type(read):  # in a repeated hour, `==` holds only within one and the same zone object
        return (sent.replace(tzinfo=None), sent.utcoffset()) == (read.replace(tzinfo=None), read.utcoffset())
    if kind.__eq__ is object.__eq__ and not isinstance(sent, enum.Enum):
        return True
    try:
        return bool(sent == read or sent != sent)
    except Exception:
        return True
