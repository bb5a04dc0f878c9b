"""House style as tests: sizes, names, docstrings, banned calls, modules that nothing uses.

Source of the idea: TigerBeetle's tidy.zig.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
FUNCTION_LINES_MAX = 70
SOURCES = sorted([*ROOT.glob("raft/**/*.py"), *ROOT.glob("kvstore/**/*.py"), *ROOT.glob("jepsen/**/*.py")])
EMPTY_NAMES = {"utils", "util", "helpers", "common", "misc", "manager"}
ENTRY_POINTS = {"kvstore.pytest_plugin", "kvstore.cli.__main__", "kvstore.cli.main"}
BANNED = {
    r"\btime\.sleep\(": "a sleep blocks the loop or hides a race",
    r"\b(TODO|FIXME|XXX)\b": "finish it, or write down in the docs what is missing",
    r"\bexcept:": "a bare except swallows CancelledError",
    r"(?<![.\w])print\(": "the package logs; only the command line prints, by click and rich",
    r"(?<![.\w])random\.(random|choice|randint|shuffle|uniform)\(": "randomness comes in as a seeded generator",
}


def test_source_is_tidy() -> None:
    problems = []
    for path in SOURCES:
        try:
            _check_tidy(path)
        except AssertionError as error:
            problems.append(f"{path.relative_to(ROOT)}: {str(error).splitlines()[0]}")
    assert problems == []


def _check_tidy(path: Path) -> None:
    text = path.read_text()
    tree = ast.parse(text)
    assert path.stem not in EMPTY_NAMES, "a file is called by a noun of its own"
    assert ast.get_docstring(tree) or not text.strip() or path.name == "__main__.py", "no module docstring"
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            assert node.end_lineno is not None
            lines = node.end_lineno - node.lineno + 1
            assert lines <= FUNCTION_LINES_MAX, f"{node.name} has {lines} lines; a function fits a screen"
    for pattern, why in BANNED.items():
        if "print" in pattern and path.is_relative_to(ROOT / "kvstore" / "cli"):
            continue
        if "sleep" in pattern and path == ROOT / "kvstore" / "testing" / "polling.py":  # for blocking tests
            continue
        found = re.search(pattern, text)
        assert found is None, f"line {text[: found.start()].count(chr(10)) + 1}: {found.group()} ({why})"


def test_each_package_says_what_to_read_first() -> None:
    guides = {
        path: ast.get_docstring(ast.parse(path.read_text())) or "" for path in ROOT.glob("kvstore/**/__init__.py")
    }
    assert [path for path, guide in guides.items() if not re.search(r"\bRead\b[^:]*?\bfirst\b", guide)] == []


@pytest.mark.parametrize(
    ("name", "owner"),
    [
        ("executor", "server/state/apply.py"),
        ("replica", "server/replica/replica.py"),
        ("link", "client/network/link.py"),
    ],
)
def test_only_its_own_module_assigns_the_fields_of_a_central_object(name: str, owner: str) -> None:
    """Its methods keep its invariants. Other modules hold it under this name."""
    assert f"\nclass {name.title()}:" in (ROOT / "kvstore" / owner).read_text()
    folder = ROOT / "kvstore" / owner.partition("/")[0]
    others = [path for path in SOURCES if path.is_relative_to(folder) and path != ROOT / "kvstore" / owner]
    texts = {path: text for path in others if f"{name}." in (text := path.read_text())}
    assigned = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path, text in texts.items()
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and re.fullmatch(rf"(.*\.)?_?{name}", ast.unparse(node.value))
    ]
    assert assigned == []


def test_no_access_error_is_taken_for_absence() -> None:
    """These calls answer "no" on errors, and on other ones in each Python. Use kvstore/system/presence.py."""
    swallowing = re.compile(
        r"\.(exists|is_dir|is_file|is_symlink|is_mount)\((\)|follow)|\.r?glob\(|\bos\.(walk|access)\("
        r"|\bpath\.(l?exists|isdir|isfile|islink|ismount)\b|from os\.path import"
    )
    packages = ("storage", "server/multiraft", "server/meta", "server/recovery", "node", "cli/server")
    judges = [ROOT / "kvstore" / name for name in packages]
    assert all(map(Path.is_dir, judges))
    no_data = {"dev_processes.py", "worker_modules.py"}  # temporary folders, and a worker's code
    found = [
        f"{path.relative_to(ROOT)}: {call.group()}"
        for path in SOURCES
        if path.name not in no_data and any(map(path.is_relative_to, judges))
        for call in swallowing.finditer(path.read_text())
    ]
    assert found == []


def _imports_of(text: str) -> Iterator[str]:
    for package, names in re.findall(r"from ([\w.]+) import (\([^)]*|[^\n]*)", text):
        yield package
        yield from (f"{package}.{name}" for name in re.findall(r"\w+", names))
    yield from re.findall(r"import ([\w.]+)", text)


def test_no_module_is_dead() -> None:
    """Every module is imported by another, is registered as a CLI command, is an entry point, or is a package.

    A module of the product that only the harness imports belongs in jepsen/.
    """
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in SOURCES}
    texts = {name: path.read_text() for name, path in modules.items()}
    uses = [(name, found) for name, text in texts.items() for found in _imports_of(text) if found != name]
    used = {found for name, found in uses if name.startswith("jepsen") == found.startswith("jepsen")}
    used |= ENTRY_POINTS
    dead = [
        name
        for name in modules
        if name not in used
        and not name.endswith(("__init__", "__main__"))
        and f'": ("{name.removeprefix("kvstore.cli.")}:' not in texts["kvstore.cli.main"]
    ]
    assert not dead, dead


def test_no_test_file_is_imported() -> None:
    """Shared test code belongs in its own module. Otherwise running one test file would import many others."""
    imported = re.compile(r"^ *from tests[\w.]*(\.test_\w+ import| import .*\btest_)", re.MULTILINE)
    assert [
        str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/*.py") if imported.search(path.read_text())
    ] == []


def test_project_speaks_only_of_itself() -> None:
    """No file tracked by git contains a path from a development machine."""
    import subprocess

    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    found = subprocess.run(
        ["git", "grep", "-nIE", "/wo" + "rk/|/tm" + "p/plan"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert not found.stdout, found.stdout
