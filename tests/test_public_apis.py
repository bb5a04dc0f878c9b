"""The package uses no private name of aiohttp or asyncio: those change in patch releases.

The exception is one module, whose own test checks each such name.
"""

import ast
import importlib
import inspect
import re
from pathlib import Path

import pytest
from aiohttp import web

ROOT = Path(__file__).parent.parent
LIBRARIES = ("aiohttp", "asyncio", "uvloop", "httptools")
PUBLIC_MODULES = {*LIBRARIES, "aiohttp.web", "aiohttp.http", "aiohttp.typedefs", "aiohttp.abc", "asyncio.subprocess"}
DOCUMENTED = {"_replace", "_asdict", "_fields", "_make", "_exit"}  # of named tuples and os
# Exported in asyncio.__all__ for event loop implementations, such as the one that replays workflows.
DOCUMENTED |= {"_get_running_loop", "_set_running_loop"}
DOCUMENTED |= {"_current_frames", "_getframe"}  # of sys
CHECKED = {  # by tests/workflows/test_asyncio_internals.py
    "kvstore.workflows.engine.asyncio_internals": {
        "_exiting", "_parent_task", "_set_result_unless_cancelled", "_state", "_task",
        "_GatheringFuture", "_cancel_requested", "_children", "_fut_waiter", "_warn_unawaited_coroutine",
    }
}  # fmt: skip
PRIVATE = re.compile(r"_[A-Za-z]\w*")


def violations(source: str, namespace: dict[str, object]) -> set[str]:
    """Internal modules imported, private attributes not defined in the source, and private names of base classes."""
    found: set[str] = set()
    used: set[str] = set()
    defined = set(DOCUMENTED)
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names=names):
                found |= {one.name for one in names if one.name.startswith(LIBRARIES)} - PUBLIC_MODULES
            case ast.ImportFrom(module=str(module), names=names) if module.startswith(LIBRARIES):
                found |= ({module} - PUBLIC_MODULES) | {one.name for one in names if one.name.startswith("_")}
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                defined.add(name)
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                defined.add(name)
            case ast.Attribute(value=ast.Name(id="self")):
                pass  # checked against the base classes below
            case ast.Attribute(attr=name):
                used.add(name)
            case ast.Call(func=ast.Name(id="getattr" | "setattr"), args=[_, ast.Constant(value=str(name)), *_]):
                used.add(name)
            case ast.ClassDef(name=name) if inspect.isclass(cls := namespace.get(name)):
                for base in cls.__mro__:
                    if base.__module__.startswith(LIBRARIES):
                        found |= _private_members(inspect.getsource(base)) & _private_members(ast.unparse(node))
    return found | set(filter(PRIVATE.fullmatch, used - defined))


def _private_members(source: str) -> set[str]:
    return set(re.findall(rf"(?:self\.|def )({PRIVATE.pattern})", source))


def test_no_private_names_are_used() -> None:
    found = {}
    for path in ROOT.glob("kvstore/**/*.py"):
        source = path.read_text()
        if re.search(rf"(import|from) ({'|'.join(LIBRARIES)})", source):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            found[name] = violations(source, vars(importlib.import_module(name)))
    assert "kvstore.server.api.http.server" in found
    assert {name: names for name, names in found.items() if names} == CHECKED


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from aiohttp.web_protocol import RequestHandler", "aiohttp.web_protocol"),
        ("future._asyncio_future_blocking = False", "_asyncio_future_blocking"),
        ("getattr(socket, '_writer')", "_writer"),
        ("class Runner:\n def _make_server(self): ...", "_make_server"),
        ("class Runner:\n def stop(self): self._sites = []", "_sites"),
    ],
)
def test_each_kind_of_use_is_detected(source: str, name: str) -> None:
    assert violations(source, {"Runner": web.AppRunner}) == {name}
