"""Journals store an exception or a value under its class's module and qualified name, and a replay looks those up.

So moving or renaming a class that programs can obtain is a change of format. `stored_classes.txt` lists them all: add a
line for a new class, and never change one. A class that moves must set its `__module__` to the listed one.
"""

import importlib
import inspect
import pkgutil
from pathlib import Path

import kvstore.client
import kvstore.recipes
import kvstore.workflows

LISTED = set((Path(__file__).parent / "stored_classes.txt").read_text().split())


def name_of(kind):
    return f"{kind.__module__}:{kind.__qualname__}"


def exported_classes():
    """With their bases, which are stored with an exception, and the libraries' errors that are not exported."""
    modules = (kvstore.client, kvstore.recipes, kvstore.workflows)
    values = [getattr(module, name) for module in modules for name in module.__all__]
    for name in ("kvstore.base.errors", "kvstore.runs.errors", "kvstore.workflows.errors"):
        values += [one for one in vars(importlib.import_module(name)).values() if inspect.isclass(one)]
    kinds = {base for one in values if inspect.isclass(one) for base in one.__mro__}
    return {kind for kind in kinds if kind.__module__.startswith("kvstore.")}


def test_every_exported_class_is_listed():
    assert sorted(set(map(name_of, exported_classes())) - LISTED) == []


def test_every_listed_class_is_found_under_its_name():
    assert [name for name in sorted(LISTED) if name_of(pkgutil.resolve_name(name)) != name] == []
