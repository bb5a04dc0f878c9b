"""Tells apart the workflows that have one name by default, as `billing.process` and `shipping.process` do.

An origin is the names of a method's class and its bases, followed by the module that defines the function. A workflow
that states its `name=` has none, and neither has a run that is started by name: they match every origin.

Another module may also mean that the workflow has moved, or that the starter declares a stub: those state `name=`.
Earlier releases allowed them without it. A run that is not `pinned` is therefore refused only if the other workflow is
certain, because this process has loaded both.

Invariant: records keep the classes apart from the module.
"""

import itertools
import os
import sys
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from kvstore.runs.records import Run
from kvstore.workflows.values.checks import Breach

Origin = tuple[str, ...]

CLASSES_MAX = 8
_MODULE = "module "  # begins the last item. No class has such a name

_files: dict[tuple[str, int, str, str], str] = {}  # of the loaded definitions, by name, version, class and module


class Clash(NamedTuple):
    breach: Breach
    certain: bool


def register(function: Any, name: str, version: int) -> Origin:
    """Note a new definition, and return its origin."""
    module = str(getattr(function, "__module__", ""))
    loaded = sys.modules.get(module)
    file = getattr(loaded, "__file__", None)
    if module in ("__main__", "__mp_main__"):  # other processes import it by its name
        module = getattr(getattr(loaded, "__spec__", None), "name", None) or (_name_of(Path(file)) if file else module)
    owner = tuple(one for one in getattr(function, "__qualname__", "").split(".")[-2:-1] if one != "<locals>")
    origin = (*owner, _MODULE + module)
    if (receiver := getattr(function, "__self__", None)) is not None:
        origin = bound(origin, receiver)
    _files[name, version, origin[0], origin[-1]] = os.path.realpath(file) if file else module
    return origin


def bound(origin: Origin, receiver: object) -> Origin:
    kind = receiver if isinstance(receiver, type) else type(receiver)
    return (*(base.__name__ for base in kind.__mro__[:-1][:CLASSES_MAX]), origin[-1])


def classes(origin: Origin) -> Origin:
    return _split(origin)[0]


def noted_in(run: Run, origin: Origin) -> Run:
    classes, module = _split(origin)
    return replace(run, origin=classes, module=module, pinned=bool(module))


def moved_to(run: Run, origin: Origin) -> Run:
    """For a run that gets another version of its workflow, which may be defined in another module."""
    return replace(run, module=_split(origin)[1]) if run.module else run


def of(run: Run) -> Origin:
    return (*run.origin, _MODULE + run.module) if run.module else run.origin


def clash(name: str, version: int, ours: Origin, theirs: Origin) -> Clash | None:
    """Whether a call through `theirs` must not, or perhaps should not, execute the definition `ours`."""
    if ours == theirs or not ours or not theirs:
        return None
    if breach := unrelated_classes(name, ours, theirs):
        return Clash(breach, True)
    (our_classes, our_module), (their_classes, their_module) = _split(ours), _split(theirs)
    if not their_module or (our_classes and their_classes and our_classes != their_classes):
        return None  # from release 0.5.0, or a subclass, which may be anywhere
    their_file = _file(name, version, theirs)
    if their_file is None:
        same = _may_be_one(our_module, their_module)
    else:
        same = their_file == _file(name, version, ours) and bool(our_classes) == bool(their_classes)
    return None if same else Clash(_breach(name, _label(ours), _label(theirs)), their_file is not None)


def unrelated_classes(name: str, ours: Origin, theirs: Origin) -> Breach | None:
    """A subclass stands for its base."""
    ours, theirs = classes(ours), classes(theirs)
    if not ours or not theirs or ours[0] in theirs or theirs[0] in ours:
        return None
    return _breach(name, ours[0], theirs[0])


def _name_of(script: Path) -> str:
    packages = itertools.takewhile(lambda one: os.path.isfile(one / "__init__.py"), script.absolute().parents)
    return ".".join([*reversed([one.name for one in packages]), script.stem])


def _split(origin: Origin) -> tuple[Origin, str]:
    if origin and origin[-1].startswith(_MODULE):
        return origin[:-1], origin[-1].removeprefix(_MODULE)
    return origin, ""


def _file(name: str, version: int, origin: Origin) -> str | None:
    owners = origin[:-1] or origin
    return next(filter(None, (_files.get((name, version, one, origin[-1])) for one in owners)), None)


def _may_be_one(first: str, second: str) -> bool:
    """Under another import root, a module's name gains or loses packages at its beginning."""
    return f".{first}".endswith(f".{second}") or f".{second}".endswith(f".{first}")


def _label(origin: Origin) -> str:
    classes, module = _split(origin)
    return ".".join((module, *classes[:1]))


def _breach(name: str, ours: str, theirs: str) -> Breach:
    return Breach(
        f"{ours}.{name} and {theirs}.{name}",
        f"both have the workflow name {name!r}",
        f"Give each its own with @workflow(name=...), or state name={name!r} if they are one workflow, "
        "which was moved or renamed, or has a stub",
    )
