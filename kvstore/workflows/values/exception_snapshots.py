"""Stores an exception with its class, arguments, attributes, notes, cause and members, and restores it.

Invariant: the restored exception has the original class. A subclass of the same name takes its place only where the
           class cannot reproduce the message or an attribute, or where it is not loaded, so that no code can name it.
"""

import asyncio
import itertools
import sys
from contextlib import suppress
from typing import Any, cast

import msgspec

from kvstore.runs.limits import ERROR_CHARACTERS_MAX
from kvstore.workflows.values import snapshots
from kvstore.workflows.values.hints import package_of
from kvstore.workflows.values.snapshots import STAND_IN, find_class
from kvstore.workflows.values.unstored import Unstored, probing, refuse

BUDGET_BYTES = 96 * 1024
SMALL_BYTES = 256
FIELDS_MAX = 100
EXCEPTIONS_MAX = 5_000  # members and causes
CAUSES_MAX = 10
_VALIDATION_ERROR = ("pydantic_core", "ValidationError")  # keeps its state outside Python
_PRINTING = ("__str__", "__repr__")
_ITSELF = ["itself"]  # a list of only the exception that has it, as in Django's ValidationError
_NEVER_STORED = ("__suppress_context__", "__traceback__")


class _Class(msgspec.Struct, array_like=True):
    module: str
    name: str
    importable: bool  # a worker that has loaded the module must have it
    members: list[str]  # the names that its body defines


class _Exception(msgspec.Struct, omit_defaults=True):
    classes: list[int]  # indexes into Snapshot.classes, most specific first
    message: str | None
    args: list[Any]
    fields: dict[str, Any] = {}
    cause: _Exception | None = None
    group: tuple[str, list[_Exception]] | None = None
    validation: Any = None


class Snapshot(msgspec.Struct):
    classes: list[_Class]
    error: _Exception


def take(error: BaseException, *, bare: bool = False, secrets: bool = False) -> Snapshot:
    """A bare snapshot has only the classes and the outermost message."""
    writer = _Writer(_packages(type(error)), bare)
    writer.secrets = [] if secrets else None
    stored = writer.describe(error, 0)
    return Snapshot(writer.classes, stored)


def restore(snapshot: Snapshot) -> BaseException:
    """Pauses the run if its code could tell the result from the original."""

    try:
        with probing():
            packages = frozenset(snapshot.classes[one].module.partition(".")[0] for one in snapshot.error.classes)
            return _Reader(packages - {"builtins"}, snapshot.classes).build(snapshot.error)
    except Exception as problem:
        reason = str(problem)
    refuse(f"a step's exception cannot be restored: {reason}. Restore its class, and then retry the run")


def cause_of(error: BaseException) -> BaseException | None:
    """A timeout's cause is only the cancellation that carried it out."""
    cause = inner = error.__cause__
    if type(inner) is TimeoutError and type(error) is TimeoutError:
        inner = inner.__cause__
    return None if isinstance(error, TimeoutError) and isinstance(inner, asyncio.CancelledError) else cause


def fields_of(error: BaseException) -> dict[str, Any]:
    fields = {name: value for name, value in snapshots.fields_of(error).items() if name not in _NEVER_STORED}
    if isinstance(error, AttributeError):
        fields.pop("obj", None)  # any object at all, which Python inspects to print a traceback
    if isinstance(error, BaseExceptionGroup):
        del fields["message"], fields["exceptions"]
    return fields


def _packages(kind: type) -> frozenset[str]:
    return frozenset(package_of(one) for one in kind.__mro__ if issubclass(one, BaseException)) - {"builtins"}


def _message(error: BaseException) -> str | None:
    with suppress(Exception):
        return str(error).encode(errors="backslashreplace").decode()[:ERROR_CHARACTERS_MAX]
    return None


class _Writer(snapshots.Writer):
    def __init__(self, packages: frozenset[str], bare: bool) -> None:
        super().__init__(packages, *((0, 0) if bare else (BUDGET_BYTES, SMALL_BYTES)))
        self._bare = bare
        self._enclosing: list[int] = []
        self._count = 0
        self.classes: list[_Class] = []
        self._indexes: dict[type, int] = {}

    def exception(self, error: BaseException, what: str) -> Any:
        return ["exception", self.describe(error, CAUSES_MAX)]

    def describe(self, error: BaseException, depth: int) -> _Exception:
        self._count += 1
        if self._count > EXCEPTIONS_MAX:
            raise OverflowError
        stored = self._contents(error)
        self._enclosing.append(id(error))
        try:
            if isinstance(error, BaseExceptionGroup):
                stored.group = error.message, [self.describe(one, depth) for one in error.exceptions]
            cause = None if self._bare or depth >= CAUSES_MAX else cause_of(error)
            if cause is not None and id(cause) not in self._enclosing:
                stored.cause = self.describe(cause, depth + 1)
        finally:
            self._enclosing.pop()
        return stored

    def _contents(self, error: Any) -> _Exception:
        kinds = [one for one in type(error).__mro__ if issubclass(one, BaseException) and STAND_IN not in vars(one)]
        stored = _Exception([self._index(one) for one in kinds], None, [])
        if not (self._bare and self._enclosing):
            stored.message = _message(error)
        if not isinstance(error, BaseExceptionGroup):
            stored.args = [self.part(one, "an argument") for one in error.args]
        for number, (name, value) in enumerate(fields_of(error).items()):
            what = f"the attribute {name!r}"
            if type(value) is list and len(value) == 1 and value[0] is error:
                stored.fields[name] = _ITSELF
            else:
                stored.fields[name] = self.part(value, what) if number < FIELDS_MAX else ["unstored", what]
        if (package_of(kinds[0]), kinds[0].__name__) == _VALIDATION_ERROR:
            lines = [] if self._bare else error.errors()
            details = [{key: self.part(one, "an input") for key, one in line.items()} for line in lines]
            stored.validation = error.title, None if self._bare else details
        return stored

    def _index(self, kind: type) -> int:
        if kind not in self._indexes:
            self._indexes[kind] = len(self.classes)
            names = [] if kind.__module__ == "builtins" else [one for one in vars(kind) if not one.startswith("_")]
            importable = snapshots.class_by_name(kind.__module__, kind.__qualname__) is kind
            self.classes.append(_Class(kind.__module__, kind.__qualname__, importable, names[:FIELDS_MAX]))
        return self._indexes[kind]


class _Reader(snapshots.Reader):
    def __init__(self, packages: frozenset[str], classes: list[_Class]) -> None:
        super().__init__(packages)
        self._classes = classes

    def exception(self, data: Any) -> BaseException:
        return self.build(msgspec.convert(data, _Exception))

    def build(self, stored: _Exception, *, strict: bool = True) -> BaseException:
        classes = [self._classes[index] for index in stored.classes]
        kind = _class_of(classes, strict=strict)
        if stored.validation is not None:
            error = self._validation_error(kind, stored)
        else:
            error = self._instance(kind, stored)
        if stored.cause is not None:
            with suppress(Exception):  # not worth a pause, since the stored traceback shows it
                error.__cause__ = self.build(stored.cause, strict=False)
        return error

    def _instance(self, kind: Any, stored: _Exception) -> BaseException:
        fields = {name: self.read(data) for name, data in stored.fields.items()}
        args = tuple(self.read(one) for one in stored.args)
        if stored.group is not None:
            args = stored.group[0], [self.build(one) for one in stored.group[1]]
        native: Any = next(one for one in kind.__mro__ if one.__module__ == "builtins")

        def make(kind: type) -> tuple[BaseException, dict[str, Any]]:
            error = BaseExceptionGroup.__new__(kind, *args) if stored.group else native.__new__(kind)
            vars(BaseException)["args"].__set__(error, args)
            wrong = {}
            for name, value in fields.items():
                try:
                    snapshots.set_field(error, name, [error] if stored.fields[name] == _ITSELF else value)
                except AttributeError, TypeError:  # a read-only slot of an extension class
                    wrong[name] = value
            return error, wrong

        error, wrong = make(kind)
        if stored.message is not None and _message(error) != stored.message:
            wrong["__str__"] = lambda _: stored.message
        return make(_subclass_of(kind, wrong))[0] if wrong else error

    def _validation_error(self, kind: Any, stored: _Exception) -> BaseException:
        core, (title, data) = sys.modules["pydantic_core"], stored.validation
        if kind is not core.ValidationError:
            raise TypeError("it is not pydantic's ValidationError")
        printing: dict[str, Any] = dict.fromkeys(_PRINTING, lambda _: stored.message)
        error: BaseException | None = None
        with suppress(Exception):  # the details are missing, or this version of pydantic rejects them
            lines = [{key: self.read(one) for key, one in line.items()} for line in data]
            error = _with_lines(kind, title, lines, stored.message)
            error = error or _with_lines(_subclass_of(kind, printing), title, lines, stored.message)
        if error is None:
            missing = {name: _UnstoredMember(name) for name in ("errors", "error_count", "json")}
            error = _subclass_of(kind, printing | missing).from_exception_data(title, [])
        vars(error).update({name: self.read(one) for name, one in stored.fields.items()})
        return cast(BaseException, error)


def _with_lines(kind: Any, title: str, lines: list[dict[str, Any]], message: str | None) -> Any:
    """A ValidationError that reads like the original, or None. It does not reveal the two options that affect that."""
    custom = sys.modules["pydantic_core"].PydanticCustomError
    details = [
        one if "url" in one else one | {"type": custom(one["type"], one["msg"], one.get("ctx"))} for one in lines
    ]
    for source, hidden in itertools.product(("python", "json"), (False, True)):
        error = kind.from_exception_data(title, details, source, hidden)
        if [one["msg"] for one in error.errors()] == [one["msg"] for one in lines] and _message(error) == message:
            return error
    return None


def _class_of(classes: list[_Class], *, strict: bool) -> Any:
    """If the class is not loaded, a stand-in derives from those of its bases that are."""
    if (kind := find_class(classes[0].module, classes[0].name, BaseException)) is not None:
        return kind
    bases: list[type] = []
    members: dict[str, Any] = {}
    for one in classes:
        if (found := find_class(one.module, one.name, BaseException)) is None:
            if strict and one.importable and _has_moved(one):
                raise LookupError(f"the class {one.module}.{one.name} has been renamed or moved")
            members |= {name: _UnstoredMember(name) for name in one.members}
        elif not any(issubclass(base, found) for base in bases):
            bases.append(found)
    return _subclass(tuple(bases), classes[0].module, classes[0].name, members)


def _has_moved(missing: _Class) -> bool:
    """Otherwise only the step imports its module, so the workflow has no handler that names it."""
    if missing.module in sys.modules:
        return True
    package = missing.module.partition(".")[0]
    namesakes = [one for one in snapshots.subclasses(BaseException) if one.__qualname__ == missing.name]
    if any(package_of(one) in (package, "__main__") for one in namesakes):
        return True
    return bool(namesakes) and not any(finder.find_spec(package, None) for finder in sys.meta_path)


class _UnstoredMember:
    """A method, property or constant of a class that is not loaded. An instance's own attribute takes precedence."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, *_: Any) -> Unstored:
        return Unstored(f"the attribute {self._name!r}").refuse()


def _subclass(bases: tuple[type, ...], module: str, name: str, members: dict[str, Any]) -> Any:
    members = {key: one for key, one in members.items() if key in _PRINTING or not key.startswith("__")}
    return type(name.rpartition(".")[2], bases, {**members, "__module__": module, "__qualname__": name, STAND_IN: True})


def _subclass_of(kind: type, members: dict[str, Any]) -> Any:
    return _subclass((kind,), kind.__module__, kind.__qualname__, members)
