"""Saves the seed that last exposed each bug, so that tests need not search.

Any change in the use of randomness can invalidate a saved seed, so callers must fall back to a search.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from jepsen.bugs import BUGS
from jepsen.bugs.bug import Bug
from jepsen.bugs.search import Verdict
from jepsen.sim.plan import Excerpt

FILE = Path(__file__).parent / "hints.json"
HEAD = f"{'bug':26} {'layer':6} {'workload | nemeses':72} {'seed':>6} {'operations':>10} {'seconds':>8}  by"


class Hint(msgspec.Struct, frozen=True):
    seed: int  # the first from 1 on
    operations: int  # of all seeds up to it
    seconds: float  # of a clock on the wall
    by: str  # which sort of wrong it showed as
    excerpt: Excerpt | None = None  # as much of the seed as is enough; None: all of it


def load() -> dict[str, Hint]:
    return msgspec.json.decode(FILE.read_bytes(), type=dict[str, Hint]) if FILE.exists() else {}


def save(verdict: Verdict, excerpt: Excerpt | None) -> None:
    assert verdict.found is not None
    known = load()
    known[verdict.name] = Hint(
        verdict.found.seed, verdict.operations, round(verdict.wall_seconds, 1), verdict.found.kind, excerpt
    )
    ordered = {name: known[name] for name in BUGS if name in known}
    FILE.write_bytes(msgspec.json.format(msgspec.json.encode(ordered)) + b"\n")


def row(bug: Bug, seed: str, operations: int, seconds: float, *, by: str = "") -> str:
    world = bug.world
    return f"{bug.name:26} {world.layer:6} {world.shown:72} {seed:>6} {operations:10} {seconds:8.1f}  {by}"
