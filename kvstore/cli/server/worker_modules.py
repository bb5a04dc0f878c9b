"""Imports the modules named on the command line of `kvstore worker`, and finds their workflows."""

import importlib
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

import click

from kvstore.cli.render import note
from kvstore.workflows.definitions import Step, Workflow
from kvstore.workflows.values import hints


def load_workflows(argument: str) -> list[Workflow[..., Any]]:
    """The workflows that a module defines or imports by name. Raises ClickException."""
    module = _import(argument)
    workflows = [one for value in list(vars(module).values()) for one in _workflows_of(value)]
    if not workflows:
        origin = getattr(module, "__file__", None) or module.__name__
        raise click.UsageError(f"{origin} has no @workflow function, and no object with such a method")
    return workflows


def load_hooks(arguments: Iterable[str]) -> dict[str, Any]:
    """The modules' `around_step` and `lifespan`, as options of a Worker. Raises ClickException."""
    found: dict[str, Any] = {}
    for module in map(_import, arguments):
        for name in ("around_step", "lifespan"):
            hook = vars(module).get(name)
            if not callable(hook) or isinstance(hook, Workflow | Step):
                continue
            # FastAPI and Starlette also have a `lifespan`, which takes the application, and may start a worker itself.
            if name == "lifespan" and next(iter(hints.signature(hook).parameters), "worker").strip("_") != "worker":
                note(f"not using {module.__name__}.lifespan, because its parameter is not called `worker`")
                continue
            if found.setdefault(name, hook) != hook:
                raise click.UsageError(f"two modules define {name}: combine them in one")
    return found


def load_object(argument: str, flag: str) -> Any:
    """The object that MODULE:NAME refers to. Raises ClickException."""
    module, _, name = argument.rpartition(":")
    if not module or not name.isidentifier():
        raise click.BadParameter(f"expected MODULE:NAME, not {argument!r}", param_hint=flag)
    if (found := getattr(_import(module), name, None)) is None:
        raise click.BadParameter(f"{module!r} does not define {name!r}", param_hint=flag)
    return found


def _import(argument: str) -> ModuleType:
    path = Path(argument).absolute() if argument.endswith(".py") or Path(argument).name != argument else None
    root, name = _locate(path) if path else (Path.cwd(), argument)
    if not all(name.split(".")):
        raise click.UsageError(f"{argument!r} is neither a module name nor a Python file")
    sys.path[:0] = dict.fromkeys([str(root), str(Path.cwd())])
    try:
        module = importlib.import_module(name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            raise click.UsageError(f"no module named {name!r} in {root} or on the Python path") from None
        raise click.ClickException(f"cannot import {argument!r}:\n{_user_traceback(error)}") from None
    origin = getattr(module, "__file__", None)
    if path and (origin is None or not path.samefile(origin)):
        raise click.UsageError(f"the module name {name!r} is already in use: rename {argument!r}")
    return module


def _workflows_of(value: object) -> list[Workflow[..., Any]]:
    """The value itself, or its bound workflow methods. Other attributes are not evaluated."""
    if isinstance(value, Workflow):
        return [value]
    members = {name: one for base in reversed(type(value).__mro__) for name, one in vars(base).items()}
    return [getattr(value, name) for name, one in members.items() if isinstance(one, Workflow) and one.receiver]


def _locate(path: Path) -> tuple[Path, str]:
    """The import root and module name. A file in a package keeps its full name, so that relative imports work."""
    if path.suffix != ".py" or not path.is_file():
        raise click.UsageError(f"{path} does not exist or is not a Python file")
    root, parts = path.parent.resolve(), [] if path.stem == "__init__" else [path.stem]
    while (root / "__init__.py").is_file() and root != root.parent:
        root, parts = root.parent, [root.name, *parts]
    return root, ".".join(parts)


def _user_traceback(error: BaseException) -> str:
    trace = error.__traceback__
    while trace and trace.tb_frame.f_globals.get("__name__", "").startswith((__name__, "importlib")):
        trace = trace.tb_next
    return "".join(traceback.format_exception(type(error), error, trace)).rstrip()
