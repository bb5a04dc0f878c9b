"""Temporarily replaces a fragment of a function's source.

Unlike a wrapper, a source patch can break one condition and leave the rest of the function intact.

Invariant: a fragment that does not occur exactly once raises StalePatch; update the patch to match the code.
Invariant: a patch affects only this process and is undone when its context exits.
"""

import importlib
import inspect
import linecache
import sys
import textwrap
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FunctionType, ModuleType

PACKAGES = ("raft", "kvstore", "jepsen")
"""Packages searched for `from module import name` references to a patched object."""


class StalePatch(Exception):
    """The patch no longer matches the code, or does not reach the code that runs."""


@dataclass(frozen=True, slots=True)
class Edit:
    where: str  # "package.module:function" or "package.module:Class.method"
    old: str
    new: str

    @contextmanager
    def applied(self) -> Iterator[None]:
        module_name, _, path = self.where.partition(":")
        module = importlib.import_module(module_name)
        owner: object = module
        *classes, name = path.split(".")
        for class_name in classes:
            owner = getattr(owner, class_name)
        original = inspect.getattr_static(owner, name)
        replacement = self._patched(original, module)
        holders = [(owner, name)] if classes else _holders(original)
        for holder, known_as in holders:
            setattr(holder, known_as, replacement)
        try:
            yield
        finally:
            for holder, known_as in holders:
                setattr(holder, known_as, original)

    def write_to(self, root: Path) -> None:
        """Edit a copy of the source tree, for other processes. The fragment must occur once in its whole module."""
        path = root.joinpath(*self.where.partition(":")[0].split(".")).with_suffix(".py")
        source = path.read_text()
        if source.count(self.old) != 1:
            raise StalePatch(f"{path.name}: {self.old!r} occurs {source.count(self.old)} times, expected once")
        path.write_text(source.replace(self.old, self.new))

    def _patched(self, original: object, module: ModuleType) -> object:
        """Recompile the function with the edit, including its decorators."""
        function = original
        if isinstance(original, property):
            function = original.fget
        elif isinstance(original, classmethod | staticmethod):
            function = original.__func__
        assert isinstance(function, FunctionType), f"{self.where} is not a function"
        source = textwrap.dedent(inspect.getsource(function))
        if source.count(self.old) != 1:
            raise StalePatch(f"{self.where}: {self.old!r} occurs {source.count(self.old)} times, expected once")
        broken = source.replace(self.old, self.new)
        file_name = f"<broken {self.where} {zlib.crc32(broken.encode()):x}>"
        # Register the source for tracebacks and for later edits of the same function.
        linecache.cache[file_name] = (len(broken), None, broken.splitlines(keepends=True), file_name)
        code = compile(broken, file_name, "exec")
        names: dict[str, object] = {}
        exec(code, module.__dict__, names)
        return names[function.__name__]


@dataclass(frozen=True, slots=True)
class Constant:
    """Overrides a constant in its module and wherever it was imported by name."""

    where: str  # "package.module:NAME"
    value: object

    @contextmanager
    def applied(self) -> Iterator[None]:
        module_name, _, name = self.where.partition(":")
        original = getattr(importlib.import_module(module_name), name)
        holders = [one for one in _modules() if vars(one).get(name, self) is original]
        for holder in holders:
            setattr(holder, name, self.value)
        try:
            yield
        finally:
            for holder in holders:
                setattr(holder, name, original)


Patch = Edit | Constant


def _modules() -> list[ModuleType]:
    return [module for name, module in list(sys.modules.items()) if name.partition(".")[0] in PACKAGES]


def _holders(original: object) -> list[tuple[object, str]]:
    return [(module, name) for module in _modules() for name, value in list(vars(module).items()) if value is original]


@contextmanager
def all_applied(patches: tuple[Patch, ...]) -> Iterator[None]:
    with ExitStack() as stack:
        for patch in patches:
            stack.enter_context(patch.applied())
        yield
