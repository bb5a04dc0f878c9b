"""The package's import rules, and the names that release 0.2 documented."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import jepsen
from jepsen.aliases import MOVED
from jepsen.real.nemeses.base import Nemesis

PACKAGE = Path(jepsen.__file__).parent


@pytest.mark.parametrize(
    ("folder", "forbidden"),
    [
        (".", r"\b(from|import) tests\b|[\"']tests[.\"']"),
        ("checker", r"(from|import) (kvstore|raft|jepsen\.(?!checker))"),
        ("faults", r"(from|import) (kvstore|raft|jepsen\.(?!faults))"),
        ("raft_sim", r"(from|import) (kvstore|jepsen\.(?!raft_sim))"),
        ("damage", r"(from|import) jepsen\.(?!damage|real\.disk)"),
        ("real", r"(from|import) jepsen\.(sim|bugs|commands)"),
        ("sim", r"(from|import) jepsen\.(real|bugs|commands)"),
    ],
)
def test_import_rules(folder: str, forbidden: str) -> None:
    sources = list((PACKAGE / folder).rglob("*.py"))
    assert sources
    assert [path for path in sources if re.search(forbidden, path.read_text())] == []


def test_old_module_names_yield_the_current_modules() -> None:
    for old, new in (MOVED | {"jepsen.nemeses.base": "jepsen.real.nemeses.base"}).items():
        module = importlib.import_module(old)
        assert module is importlib.import_module(new)
        assert module.__spec__.name == new
    assert sys.modules["jepsen.deck"].Deck.__name__ == "FaultScheduler"
    with pytest.raises(ModuleNotFoundError, match=r"jepsen\.formats\.missing"):
        importlib.import_module("jepsen.formats.missing")


def test_documented_imports_work_without_loading_the_store() -> None:
    program = """
import sys
import jepsen.formats.jsonl
from jepsen.model import ILLEGAL, Model, State
from jepsen.history import Operation
from jepsen.models import MODELS
from jepsen.checker.formats.jsonl import HistoryWriter
import jepsen.commands.check
assert jepsen.formats.jsonl.HistoryWriter is HistoryWriter
assert "kvstore" not in sys.modules
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=PACKAGE.parent, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr


async def test_a_nemesis_may_use_the_old_method_names() -> None:
    healed = []

    class Current(Nemesis):
        async def inject(self) -> object:
            return "current"

    class Old(Current):
        async def strike(self) -> object:
            return ["old", await super().strike()]

        async def mend(self) -> None:
            await super().mend()
            healed.append(self)

    nemesis = Old(SimpleNamespace(cluster=None, rng=None))
    assert await nemesis.inject() == await nemesis.strike() == ["old", "current"]
    await nemesis.heal()
    assert healed == [nemesis]
