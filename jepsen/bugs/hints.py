"""Saves the seed that last exposed each bug, so that tests need not search.

Any change in the use of randomness can invalidate a saved seed, and `jepsen bugs --stale --save` then renews it.
"""

from pathlib import Path

import msgspec

from jepsen.bugs import BUGS
from jepsen.bugs.bug import Bug
from jepsen.bugs.search import Verdict
from jepsen.sim.plan import Excerpt

FILE = Path(__file__).parent / "hints.json"
HEAD = f"{'bug':26} {'layer':6} {'workload | nemeses':72} {'seed':>6} {'operations':>10} {'seconds':>8}  by"


class Hint(msgspec.Struct, frozen=True):
    seed: int  # the first seed that exposes the bug, counting from 1
    operations: int  # total over all seeds up to this one
    seconds: float  # wall-clock time
    by: str  # the kind of failure that exposed the bug
    excerpt: Excerpt | None = None  # the part of the seed's plan that suffices; None means all of it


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
