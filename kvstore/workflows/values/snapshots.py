"""Converts attributes of exceptions and of other instances to MessagePack data and back. They have no type hints.

None, bool, int, float, str and bytes stand for themselves. Any other value is a list that starts with a tag.

Invariant: a value comes back equal and of the same class, or as an `Unstored`.
Invariant: stored data selects only classes that are already loaded, and only those that hold data. It imports nothing,
           calls no constructor other than those named here, and yields no function, and no class but an exception's.
"""

import datetime as dt
import enum
import io
import re
import sys
import types
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from pathlib import PosixPath, PurePosixPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from kvstore.workflows.values.hints import declares_fields, is_secret, package_of
from kvstore.workflows.values.unstored import Unstored

DEPTH_MAX = 16
STAND_IN = "__kvstore_stand_in__"  # marks the subclasses that are made to rebuild an exception
_NODE_BYTES = 12  # at least the overhead of one value
_HEAP_TYPE = 1 << 9

_COLLECTIONS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict)}
_BASES: tuple[Any, ...] = (object, types.SimpleNamespace, tuple, list, dict, str)
_LIBRARIES = frozenset({"aiohttp", "email", "http", "httpx", "requests", "types"})
_REQUESTS = frozenset({"Request", "PreparedRequest", "RequestInfo"})  # their other fields hold credentials
_REQUEST_FIELDS = frozenset({"method", "url", "real_url"})
_CREDENTIALS = frozenset({"BasicAuth", "HTTPAdapter", "RequestsCookieJar", "Cookies"})


def _clock(value: dt.datetime | dt.time) -> tuple[Any, ...]:
    return value.replace(tzinfo=None).isoformat(), value.tzinfo, value.fold


def _buffer(data: bytes, position: int) -> io.BytesIO:
    (buffer := io.BytesIO(data)).seek(position)
    return buffer


def _multidict(items: list[tuple[str, Any]]) -> Any:
    return sys.modules["multidict"].CIMultiDict(items)


# By class name: the function that takes a value apart, and the one that puts it together.
_KNOWN: dict[str, tuple[Callable[[Any], tuple[Any, ...]], Callable[..., Any]]] = {
    "builtins.int": (lambda value: (hex(value),), lambda text: int(text, 16)),
    "builtins.bytearray": (lambda value: (bytes(value),), lambda data: bytearray(b"" + data)),
    "builtins.complex": (lambda value: (value.real, value.imag), complex),
    "collections.deque": (lambda value: (list(value), value.maxlen), deque),
    "re.Pattern": (lambda value: (value.pattern, value.flags), re.compile),
    "decimal.Decimal": (lambda value: (str(value),), Decimal),
    "uuid.UUID": (lambda value: (value.hex,), UUID),
    "datetime.date": (lambda value: (value.isoformat(),), dt.date.fromisoformat),
    "datetime.time": (_clock, lambda text, zone, fold: dt.time.fromisoformat(text).replace(tzinfo=zone, fold=fold)),
    "datetime.datetime": (
        _clock,
        lambda text, zone, fold: dt.datetime.fromisoformat(text).replace(tzinfo=zone, fold=fold),
    ),
    "datetime.timedelta": (lambda value: (value.days, value.seconds, value.microseconds), dt.timedelta),
    "datetime.timezone": (lambda value: value.__getinitargs__(), dt.timezone),
    "zoneinfo.ZoneInfo": (lambda value: (value.key,), ZoneInfo),
    "pydantic_core.TzInfo": (lambda value: (value.utcoffset(None),), dt.timezone),
    "pydantic_core.Url": (lambda value: (str(value),), lambda text: sys.modules["pydantic_core"].Url(text)),
    "pydantic_core.MultiHostUrl": (
        lambda value: (str(value),),
        lambda text: sys.modules["pydantic_core"].MultiHostUrl(text),
    ),
    "pathlib.PosixPath": (lambda value: (str(value),), PosixPath),
    "pathlib.PurePosixPath": (lambda value: (str(value),), PurePosixPath),
    "_io.BytesIO": (lambda value: (value.getvalue(), value.tell()), _buffer),
    "yarl.URL": (lambda value: (str(value),), lambda text: sys.modules["yarl"].URL(text, encoded=True)),
    "multidict.CIMultiDict": (lambda value: ([(str(k), v) for k, v in value.items()],), _multidict),
    "multidict.CIMultiDictProxy": (
        lambda value: (value.copy(),),
        lambda items: sys.modules["multidict"].CIMultiDictProxy(items),
    ),
}


def find_class(module: str, name: str, base: type = object) -> Any:
    """A loaded subclass of `base`, or None. Of several local classes with one name, the newest."""
    found = class_by_name(module, name)
    if found is None:
        found = next((one for one in subclasses(base) if (one.__module__, one.__qualname__) == (module, name)), None)
    return found if found is not None and base in found.__mro__ else None


def class_by_name(module: str, name: str) -> type | None:
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # getattr on a module may import
    return found if isinstance(found, type) else None


def subclasses(base: type) -> Iterator[Any]:
    stack, seen = [base], set[int]()
    while stack:
        if id(kind := stack.pop()) not in seen and STAND_IN not in vars(kind):
            seen.add(id(kind))
            yield kind
            stack += type.__subclasses__(kind)


def fields_of(value: Any) -> dict[str, Any]:
    """The instance's dictionary and slots, read without running its code."""
    fields: dict[str, Any] = {}
    with suppress(AttributeError):
        fields |= object.__getattribute__(value, "__dict__")
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items():
            if isinstance(slot, types.MemberDescriptorType) and name not in ("__dict__", "__weakref__"):
                with suppress(AttributeError):
                    # An empty slot of a built-in class reads as None, but prints differently.
                    if (item := slot.__get__(value)) is not None or kind.__module__ != "builtins":
                        fields[name] = item
    return fields


def set_field(target: Any, name: str, value: Any) -> None:
    """Runs none of the target's code. Raises AttributeError or TypeError."""
    slot = next((vars(kind)[name] for kind in type(target).__mro__ if name in vars(kind)), None)
    if isinstance(slot, types.MemberDescriptorType):
        slot.__set__(target, value)
    else:
        object.__getattribute__(target, "__dict__")[name] = value


def _holds_data(kind: type, packages: frozenset[str]) -> bool:
    def has(*names: str) -> bool:
        return any(name in vars(one) for one in kind.__mro__ if one.__flags__ & _HEAP_TYPE for name in names)

    if has("__del__") or (package_of(kind) in _LIBRARIES and kind.__name__ in _CREDENTIALS):
        return False
    if issubclass(kind, msgspec.Struct):
        return not has("__post_init__")  # only its constructor can create it
    if native_base(kind) not in _BASES:
        return False
    if declares_fields(kind) or is_secret(kind):
        return True
    return package_of(kind) in packages | _LIBRARIES and not has("__getattr__", "__getattribute__", "__call__")


def native_base(kind: type) -> Any:
    return next(one for one in kind.__mro__ if not one.__flags__ & _HEAP_TYPE)


class _TooLarge(Exception):
    pass


class Writer:
    """`packages` are those whose plain classes count as data. A part of `small` bytes is kept even over budget."""

    def __init__(self, packages: frozenset[str], budget: int, small: int) -> None:
        self.budget = budget
        self._small = small
        self._packages = packages
        self._path: list[int] = []
        self._lost = 0
        self.secrets: list[Any] | None = None  # those that it has stored. None if it must store none

    def part(self, value: Any, what: str) -> Any:
        """Never raises. `what` names the value in the error if the workflow later uses a missing part."""
        budget = self.budget
        self.budget = room = max(budget, self._small)
        try:
            data = self._write(value, what)
        except Exception:
            self.budget = budget
            self._lost += 1
            return ["unstored", what]
        self.budget = budget - (room - self.budget)
        return data

    def _spend(self, size: int) -> None:
        self.budget -= size + _NODE_BYTES
        if self.budget < 0:
            raise _TooLarge

    def _write(self, value: Any, what: str) -> Any:
        kind = type(value)
        if kind in (str, bytes):
            data = value.encode(errors="surrogatepass") if kind is str else value
            self._spend(len(data))
            return value if kind is bytes or data == value.encode(errors="replace") else ["text", data]
        if kind in (type(None), bool, float) or (kind is int and -(2**63) <= value < 2**64):
            self._spend(0)
            return value
        if id(value) in self._path or len(self._path) >= DEPTH_MAX:
            return self._unstored(what)
        self._path.append(id(value))
        try:
            return self._compound(value, what)
        finally:
            self._path.pop()

    def _compound(self, value: Any, what: str) -> Any:
        kind = type(value)
        self._spend(len(kind.__name__))
        if kind in (list, tuple):
            return [kind.__name__, *(self._write(one, what) for one in value)]
        if kind in (set, frozenset):
            return self._whole(kind.__name__, value, what)
        if kind in (dict, OrderedDict):
            if (keys := self._whole("list", value, what))[0] == "unstored":
                return keys
            return [kind.__name__, keys, self._write(list(value.values()), what)]
        if (name := f"{package_of(kind)}.{kind.__name__}") in _KNOWN:
            return self._whole(name, _KNOWN[name][0](value), what)
        if kind is Unstored:
            return self._unstored(what)
        if is_secret(kind):
            if self.secrets is None:
                return self._unstored(f"a secret, which needs a codec, in {what}")
            self.secrets.append(value)
        if issubclass(kind, BaseException):
            return self.exception(value, what)
        if isinstance(value, type) and issubclass(value, BaseException):
            self._spend(len(value.__module__) + len(value.__qualname__))
            return ["class", value.__module__, value.__qualname__]
        self._spend(len(kind.__module__) + len(kind.__qualname__))
        if issubclass(kind, enum.Enum):
            member = value.value if issubclass(kind, enum.Flag) else value.name
            return ["enum", kind.__module__, kind.__qualname__, self._write(member, what)]
        if _holds_data(kind, self._packages):
            return self._object(value, what)
        # urllib's HTTPError passes a `getattr` for a name that it lacks on to its connection.
        names = " ".join(one for one in object.__dir__(value) if not one.startswith("_"))
        if hasattr(kind, "__getattr__") or isinstance(value, type) or len(names) > self.budget // 8:
            return self._unstored(what)
        self._spend(len(names))
        return [*self._unstored(what), names]

    def _object(self, value: Any, what: str) -> Any:
        kind, base, fields = type(value), native_base(type(value)), fields_of(value)
        private = package_of(kind) in _LIBRARIES and kind.__name__ in _REQUESTS
        self._spend(sum(map(len, fields)))
        contents: Any = None
        if base is tuple and private:
            named = zip(value._fields, value, strict=True)
            contents = tuple(one if name in _REQUEST_FIELDS else Unstored(what) for name, one in named)
        elif base in (tuple, list, dict, str):
            contents = str.__str__(value) if base is str else base(value)
        stored = {
            name: self._unstored(what) if private and name not in _REQUEST_FIELDS else self._field(one, what)
            for name, one in fields.items()
        }
        return ["object", kind.__module__, kind.__qualname__, self._write(contents, what), stored]

    def _field(self, value: Any, what: str) -> Any:
        """A response keeps its status even if its body is too large."""
        large = type(value) in (str, bytes) and len(value) > self.budget // 2
        return self._unstored(what) if large else self._write(value, what)

    def _whole(self, tag: str, items: Any, what: str) -> Any:
        """For items that are hashed or passed to a constructor, where a stand-in will not do."""
        lost, data = self._lost, [tag, *(self._write(one, what) for one in items)]
        return data if lost == self._lost else self._unstored(what)

    def _unstored(self, what: str) -> Any:
        self._spend(len(what))
        self._lost += 1
        return ["unstored", what]

    def exception(self, error: BaseException, what: str) -> Any:
        raise NotImplementedError


class Reader:
    def __init__(self, packages: frozenset[str]) -> None:
        self._packages = packages

    def read(self, data: Any) -> Any:
        """Never raises: a class may have changed or gone since the value was stored."""
        if not isinstance(data, list):
            return data
        try:
            return self._compound(*data)
        except Exception:
            name = data[2] if data[:1] in (["enum"], ["object"]) and len(data) > 2 else "a part"
            return Unstored(f"{name!s:.100}")

    def _compound(self, tag: str, *parts: Any) -> Any:
        if tag == "unstored":
            return Unstored(*parts)
        if tag == "text":
            return parts[0].decode(errors="surrogatepass")
        if tag == "exception":
            return self.exception(parts[0])
        if tag == "class":
            return find_class(parts[0], parts[1], BaseException) or Unstored(f"{parts[1]!s:.100}")
        if tag == "enum":
            kind = find_class(parts[0], parts[1], enum.Enum)
            return kind(int(self.read(parts[2]))) if issubclass(kind, enum.Flag) else kind.__members__[parts[2]]
        if tag == "object":
            return self._object(find_class(parts[0], parts[1]), self.read(parts[2]), parts[3])
        values = [self.read(one) for one in parts]
        if tag in _COLLECTIONS:
            return _COLLECTIONS[tag](values)
        return _MAPPINGS[tag](zip(*values, strict=True)) if tag in _MAPPINGS else _KNOWN[tag][1](*values)

    def _object(self, kind: Any, contents: Any, fields: dict[str, Any]) -> Any:
        if not _holds_data(kind, self._packages):
            raise TypeError(kind)
        if issubclass(kind, msgspec.Struct):
            return kind(**{name: self.read(fields[name]) for name in kind.__struct_fields__})
        base = native_base(kind)
        value = base.__new__(kind, contents) if base in (tuple, str) else base.__new__(kind)
        if base in (list, dict):
            base.__init__(value, contents)
        for name, data in fields.items():
            set_field(value, name, self.read(data))
        return value

    def exception(self, data: Any) -> BaseException:
        raise NotImplementedError
