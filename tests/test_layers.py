"""The import rule of docs/internals/architecture.md: a module imports only its own package or an earlier layer.

Imports, including those inside functions, are read from the source with ast.
"""

import ast
import functools
import graphlib
import re
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
LAYERS = (
    "raft",
    "kvstore.base",
    "kvstore.system",
    "kvstore.operations",
    "kvstore.wire",
    "kvstore.runs",
    "kvstore.storage",
    "kvstore.backup",
    "kvstore.etcd_snapshot",
    "kvstore.archive",
    "kvstore.transport",
    "kvstore.gossip",
    "kvstore.state",
    "kvstore.replica",
    "kvstore.host",
    "kvstore.meta",
    "kvstore.placement",
    "kvstore.recovery",
    "kvstore.router",
    "kvstore.admin",
    "kvstore.service",
    "kvstore.api",
    "kvstore.node",
    "kvstore.supervisor",
    "kvstore.client",
    "kvstore.recipes",
    "kvstore.workflows",
    "kvstore.remote",
    "kvstore.restore",
    "kvstore.rewind",
    "kvstore.standby",
    "kvstore.testing",
    "kvstore.pytest_plugin",
    "kvstore.cli",
)
SHARED = ("kvstore.base", "kvstore.operations", "kvstore.wire")
ONLY_BASE = ("kvstore.client",)
"""The client must work without the server's components: it depends only on the wire protocol."""
PURE_STDLIB = frozenset({"bisect", "collections", "dataclasses", "enum", "itertools", "random", "struct", "typing"})
"""What raft/ may import: no clock, no I/O, no threads, no codec."""
PURE_VALUES = {"msgspec": {"Struct"}}
"""Third-party names that raft/ may import: the base class of its value types (raft/types), which is not a codec."""

GOSSIP_IO = {"driver.py", "endpoint.py", "push_pull.py", "resolver.py"}
"""The only files in kvstore/gossip that use a loop or a socket. The rest take time and randomness as arguments."""
PURE_GOSSIP = PURE_STDLIB | {"cryptography", "hashlib", "heapq", "hmac", "math", "msgspec", "re"}


def _modules() -> list[Path]:
    return sorted([*ROOT.glob("raft/**/*.py"), *ROOT.glob("kvstore/**/*.py")])


def _name(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@functools.cache
def _statements(path: Path) -> list[ast.Import | ast.ImportFrom]:
    return [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Import | ast.ImportFrom)]


def _imports(path: Path) -> set[str]:
    names: set[str] = set()
    for node in _statements(path):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            assert node.module is not None
            names.add(node.module)
    return names


def _layer(module: str) -> int | None:
    for number, layer in enumerate(LAYERS):
        if module == layer or module.startswith(layer + "."):
            return number
    return None


def test_imports_go_to_earlier_layers() -> None:
    for path in _modules():
        own = _layer(_name(path))
        if own is None:
            assert _name(path) == "kvstore", f"{path} is in no layer: add it to LAYERS"
            continue
        for module in _imports(path):
            layer = _layer(module)
            if layer is not None:
                assert layer <= own, f"{_name(path)} imports {module}, which is a later layer"
                if LAYERS[own] in ONLY_BASE:
                    assert LAYERS[layer] in (*ONLY_BASE, *SHARED), f"{_name(path)} imports {module}"


@pytest.mark.parametrize("path", sorted(ROOT.glob("raft/*.py")), ids=_name)
def test_raft_is_pure(path: Path) -> None:
    allowed = PURE_STDLIB | {"raft"} | PURE_VALUES.keys()
    foreign = {module for module in _imports(path) if module.split(".")[0] not in allowed}
    assert not foreign, f"{path.name} imports {foreign}"
    for node in _statements(path):
        if isinstance(node, ast.Import):
            assert not {one.name for one in node.names} & PURE_VALUES.keys(), f"{path.name} imports more than values"
        elif isinstance(node, ast.ImportFrom) and node.module in PURE_VALUES:
            assert {one.name for one in node.names} <= PURE_VALUES[node.module], f"{path.name} imports a codec"


@pytest.mark.parametrize("path", sorted(ROOT.glob("kvstore/gossip/*.py")), ids=_name)
def test_gossip_core_is_pure(path: Path) -> None:
    if path.name in GOSSIP_IO:
        return
    own = {f"kvstore.gossip.{name[:-3]}" for name in GOSSIP_IO}
    foreign = {module for module in _imports(path) if module.split(".")[0] not in PURE_GOSSIP | {"kvstore", "raft"}}
    assert not foreign, f"{path.name} imports {foreign}"
    assert not _imports(path) & own, f"{path.name} imports what does I/O"


PURE_PLACEMENT = (
    "kvstore.placement.model",
    "kvstore.placement.schedulers",
    "kvstore.placement.execution.controller",
    "kvstore.meta.settings",
)


def test_scheduling_is_pure() -> None:
    names = ("disk_space", "errors", "health", "ids", "limits", "shards", "documents")
    base = {f"kvstore.base.{module}" for module in names}
    paths = [path for path in _modules() if _name(path).startswith(PURE_PLACEMENT)]
    assert paths
    for path in paths:
        for module in _imports(path) - base:
            pure = module.startswith(PURE_PLACEMENT) or module.split(".")[0] in PURE_STDLIB | {
                "functools",
                "heapq",
                "msgspec",
            }
            assert pure, f"{path} imports {module}"


@pytest.mark.parametrize(
    ("folder", "forbidden"),
    [
        ("jepsen/checker", r"kvstore|raft|jepsen\.(?!checker)"),
        ("jepsen", "tests"),
        ("benchmarks", "tests"),
        # Only the client's public names, and the retry loop, which knows nothing of the store.
        ("kvstore/recipes", r"raft|kvstore(?!\.client$|\.recipes|\.base\.retries$)"),
        ("kvstore/workflows", r"raft|kvstore(?!\.client$|\.recipes|\.workflows|\.runs)"),
        *[(f"kvstore/{name}", "click|rich") for name in ("supervisor", "remote", "restore", "rewind")],
        ("kvstore/api/http", r"kvstore\.api(?!\.http\b)"),  # it lies below the front ends
        ("kvstore/api", r"kvstore\.(host|replica|router\.(?!attempts|forward))"),  # front ends go through service/
    ],
)
def test_forbidden_imports(folder: str, forbidden: str) -> None:
    paths = sorted((ROOT / folder).rglob("*.py"))
    assert paths
    assert [(path, module) for path in paths for module in _imports(path) if re.match(forbidden, module)] == []


def test_no_import_cycles() -> None:
    """Imports inside functions and under TYPE_CHECKING count too."""
    paths = {
        _name(path): path for path in (*_modules(), *ROOT.glob("jepsen/**/*.py"), *ROOT.glob("benchmarks/**/*.py"))
    }
    graph = {name: set() for name in paths}
    for name, path in paths.items():
        for node in _statements(path):
            if isinstance(node, ast.Import):
                graph[name] |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                submodules = [f"{node.module}.{alias.name}" for alias in node.names]
                graph[name] |= {one if one in paths else node.module for one in submodules}
    assert set(graphlib.TopologicalSorter(graph).static_order()) >= set(paths)  # raises CycleError with the cycle


def test_every_third_party_import_is_a_dependency() -> None:
    """The package's imports match the dependencies in pyproject.toml. Test dependencies are in the `test` extra."""
    import tomllib

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    named = {one.split(">")[0].split("<")[0].replace("-", "_") for one in project["dependencies"]}
    etcd_extra = {"ngh2", "google"}
    optional = {"pytest", "pytest_asyncio"}  # kvstore.pytest_plugin is loaded by pytest only
    imported = set()
    for path in _modules():
        packages = {module.split(".")[0] for module in _imports(path)}
        assert "ngh2" not in packages or _name(path) == "kvstore.api.etcd.transport.http2"
        if _name(path) == "kvstore.backup.s3":
            packages -= {"boto3", "botocore"}  # the s3 extra
        if _name(path) == "kvstore.workflows.tracing":
            packages -= {"opentelemetry"}  # the otel extra
        imported |= packages - etcd_extra if _name(path).startswith("kvstore.api.etcd") else packages
    foreign = imported - set(sys.stdlib_module_names) - {"raft", "kvstore"} - optional
    assert foreign <= named, foreign - named
    assert named <= foreign, f"named in pyproject.toml and never imported: {named - foreign}"
