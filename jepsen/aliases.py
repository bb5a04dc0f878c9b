"""Keeps the module names of release 0.2 importable.

Invariant: an old name yields the same module object as the new one, so classes and registries exist only once.
Invariant: modules load on demand, so importing a checker does not import the store.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

_CHECKER = (
    "counterexample", "cover", "cycles", "formats", "history", "linearizability", "list_append", "model", "models",
    "narration", "report", "search", "set_check", "windows",
)  # fmt: skip
_REAL = (
    "cluster", "disk", "links", "machine", "namespaces", "nemeses", "outages", "outcome", "plots", "preload", "router",
    "run", "run_report", "switch",
)  # fmt: skip
MOVED = {
    **{f"jepsen.{name}": f"jepsen.checker.{name}" for name in _CHECKER},
    **{f"jepsen.{name}": f"jepsen.real.{name}" for name in _REAL},
    "jepsen.deck": "jepsen.faults.scheduler",
    "jepsen.recorder": "jepsen.workloads.recorder",
    "jepsen.sim.watch": "jepsen.sim.invariants",
}
RENAMED = {"jepsen.deck": {"Deck": "FaultScheduler"}, "jepsen.sim.watch": {"Watch": "InvariantChecker"}}


class AliasImporter(MetaPathFinder, Loader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        for old, new in MOVED.items():
            if fullname == old or fullname.startswith(f"{old}."):
                current = new + fullname.removeprefix(old)
                if importlib.util.find_spec(current) is not None:
                    return ModuleSpec(fullname, self, loader_state=current)
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        current = importlib.import_module(module.__spec__.loader_state)
        for old, new in RENAMED.get(module.__name__, {}).items():
            setattr(current, old, getattr(current, new))
        sys.modules[module.__name__] = current  # `import` returns this entry, not the placeholder


def install() -> None:
    # Must precede the path finder, which would load a second copy of an aliased package's submodules.
    sys.meta_path.insert(0, AliasImporter())
