"""Which package may import which. docs/internals/architecture.md draws the result.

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
SHARED = ("base", "system", "operations", "wire", "runs", "queues", "storage", "backup_format")
MAY_IMPORT = {
    # Shared formats
    "base": (),
    "system": (),
    "operations": ("base",),
    "wire": ("base", "operations"),
    "runs": ("base", "operations"),
    "queues": ("base", "operations", "wire"),
    "storage": ("base", "system", "operations", "raft"),
    "backup_format": ("base", "system", "operations", "storage"),
    # A node
    "server": (*SHARED, "raft"),
    "node": (*SHARED, "server"),
    # Client libraries
    "client": ("base", "operations", "wire"),
    "recipes": ("system", "queues", "client"),
    "workflows": ("runs", "client", "recipes"),
    # Backup programs
    "remote": ("base", "system", "client"),
    "backups": (*SHARED, "client", "remote"),
    # Programs that use all four parts
    "testing": (*SHARED, "server", "node", "client"),
    "cli": (*SHARED, "server", "node", "client", "recipes", "workflows", "remote", "backups"),
}
"""For each package of kvstore/. The libraries and backups never import server, which never imports client."""
ORDER = {
    "server": "metrics resources config transport gossip state replica multiraft meta quotas placement recovery router "
    "admin service api",
    "backups": "backup archive cluster restore rewind standby",
}
"""Within these two packages, a part imports only earlier ones."""
PURE_STDLIB = frozenset({"bisect", "collections", "dataclasses", "enum", "itertools", "random", "struct", "typing"})
"""What raft/ may import: no clock, no I/O, no threads, no codec."""
PURE_VALUES = {"msgspec": {"Struct"}}
"""Third-party names that raft/ may import: the base class of its value types (raft/types), which is not a codec."""

GOSSIP_IO = {"driver.py", "endpoint.py", "push_pull.py", "resolver.py"}
"""The only files of gossip that use a loop or a socket. The rest take time and randomness as arguments."""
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


@functools.cache
def _graph() -> dict[str, set[str]]:
    """What each module imports. In `from package import name`, that is the submodule if there is one."""
    paths = [*_modules(), *ROOT.glob("jepsen/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
    graph = {_name(path): set() for path in paths}
    for path in paths:
        for node in _statements(path):
            if isinstance(node, ast.Import):
                graph[_name(path)] |= {alias.name for alias in node.names}
            else:
                submodules = [f"{node.module}.{alias.name}" for alias in node.names]
                graph[_name(path)] |= {one if one in graph else node.module for one in submodules}
    return graph


def _parts(package: str) -> dict[str, str]:
    """For each module in the package, the name of the package's own file or folder that holds it."""
    inside = [name for name in _graph() if name.startswith(f"{package}.")]
    return {name: name.removeprefix(f"{package}.").partition(".")[0] for name in inside}


def _crossings(parts: dict[str, str]) -> list[tuple[str, str]]:
    """The imports from one part into another."""
    return [(one, other) for one in parts for other in _graph()[one] if parts.get(other, parts[one]) != parts[one]]


def test_a_package_imports_only_what_it_may() -> None:
    parts = _parts("kvstore") | {name: "raft" for name in _graph() if name.partition(".")[0] == "raft"}
    parts["kvstore.pytest_plugin"] = "testing"
    assert set(parts.values()) == {*MAY_IMPORT, "raft"}
    assert [pair for pair in _crossings(parts) if parts[pair[1]] not in MAY_IMPORT.get(parts[pair[0]], ())] == []


@pytest.mark.parametrize("package", ORDER)
def test_a_part_imports_only_earlier_ones(package: str) -> None:
    parts, order = _parts(f"kvstore.{package}"), ORDER[package].split()
    assert set(parts.values()) == set(order)
    assert [pair for pair in _crossings(parts) if order.index(parts[pair[0]]) < order.index(parts[pair[1]])] == []


def _needed_from_base(*packages: str) -> set[str]:
    """What these packages import from base, directly or through the shared formats."""
    parts = _parts("kvstore")
    reached = {name for name in parts if parts[name] in packages}
    while more := {other for one in reached for other in _graph()[one] if parts.get(other) in SHARED} - reached:
        reached |= more
    return {name for name in reached if parts[name] == "base"}


def test_base_holds_only_what_both_a_node_and_its_callers_need() -> None:
    base = set(_parts("kvstore.base"))
    assert base - _needed_from_base("server", "node") == set()
    assert base - _needed_from_base("client", "recipes", "workflows", "remote", "backups", "cli") == set()


def test_the_folders_of_tests_mirror_the_packages() -> None:
    of_the_whole = {"ci", "compose", "crash", "damage", "deploy", "manual", "package", "tls", "upgrade"}
    folders = {path.parent.relative_to(ROOT / "tests") for path in ROOT.glob("tests/*/**/test_*.py")}
    folders -= {Path("storage/conformance"), *map(Path, of_the_whole)}
    assert [one for one in folders if not (ROOT / "kvstore" / one).is_dir() and not (ROOT / one).is_dir()] == []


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


@pytest.mark.parametrize("path", sorted(ROOT.glob("kvstore/server/gossip/*.py")), ids=_name)
def test_gossip_core_is_pure(path: Path) -> None:
    if path.name in GOSSIP_IO:
        return
    own = {f"kvstore.server.gossip.{name[:-3]}" for name in GOSSIP_IO}
    foreign = {module for module in _imports(path) if module.split(".")[0] not in PURE_GOSSIP | {"kvstore", "raft"}}
    assert not foreign, f"{path.name} imports {foreign}"
    assert not _imports(path) & own, f"{path.name} imports what does I/O"


PURE_PLACEMENT = (
    "kvstore.server.placement.model",
    "kvstore.server.placement.schedulers",
    "kvstore.server.placement.execution.controller",
    "kvstore.server.meta.settings",
)


def test_scheduling_is_pure() -> None:
    names = ("errors", "health", "ids", "limits", "shards", "documents")
    base = {f"kvstore.base.{module}" for module in names} | {"kvstore.storage.disk_space"}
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
        # Only the client's public names, the logic of queues, and the retry loop, which knows nothing of the store.
        ("kvstore/recipes", r"raft|kvstore(?!\.client$|\.recipes|\.queues|\.system\.retries$)"),
        ("kvstore/workflows", r"raft|kvstore(?!\.client$|\.recipes|\.workflows|\.runs)"),
        *[(f"kvstore/{name}", "click|rich") for name in ("node", "remote", "backups")],
        ("kvstore", "jepsen|benchmarks|tests"),
        ("kvstore/server/api/http", r"kvstore\.server\.api(?!\.http\b)"),  # it lies below the front ends
        # Front ends go through service/.
        ("kvstore/server/api", r"kvstore\.server\.(multiraft|replica|router\.(?!attempts|forward))"),
    ],
)
def test_forbidden_imports(folder: str, forbidden: str) -> None:
    paths = sorted((ROOT / folder).rglob("*.py"))
    assert paths
    assert [(path, module) for path in paths for module in _imports(path) if re.match(forbidden, module)] == []


def test_no_import_cycles() -> None:
    """Imports inside functions and under TYPE_CHECKING count too."""
    graph = _graph()
    assert set(graphlib.TopologicalSorter(graph).static_order()) >= set(graph)  # raises CycleError with the cycle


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
        assert "ngh2" not in packages or _name(path) == "kvstore.server.api.etcd.transport.http2"
        if _name(path) == "kvstore.backups.backup.s3":
            packages -= {"boto3", "botocore"}  # the s3 extra
        if _name(path) == "kvstore.workflows.tracing":
            packages -= {"opentelemetry"}  # the otel extra
        imported |= packages - etcd_extra if _name(path).startswith("kvstore.server.api.etcd") else packages
    foreign = imported - set(sys.stdlib_module_names) - {"raft", "kvstore"} - optional
    assert foreign <= named, foreign - named
    assert named <= foreign, f"named in pyproject.toml and never imported: {named - foreign}"
