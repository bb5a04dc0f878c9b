"""A planted bug: its patches and the simulated scenario that exposes it.

Invariant: the store has no bug switches. `patches` modify it from outside while `put_back` is active.
Invariant: a scenario's own patches (`ground`, such as early log compaction) apply with and without the bug, and must be
    safe: without the bug, every seed passes.
"""

import asyncio
import dataclasses
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import kvstore
from jepsen.bugs.patch import Edit, Patch, StalePatch, all_applied
from jepsen.damage.campaign import Campaign, Options
from jepsen.damage.cluster import Program
from jepsen.damage.copy_plans import Fault
from jepsen.damage.outcomes import Outcome
from jepsen.faults.catalogue import COPIES
from jepsen.raft_sim.world import run_world
from jepsen.real import disk
from jepsen.sim import plan, swarm
from jepsen.sim.faults import SECONDS
from jepsen.sim.plan import Excerpt, Plan
from jepsen.sim.shrink import Shrinker
from jepsen.sim.simulation import Result, run_plan
from jepsen.sim.workloads import SIMULATED
from jepsen.sites import campaign as sites
from jepsen.sites.rounds import Round

SEEDS_MAX = 400
PATIENCE_SECONDS = 60.0
UNFIT = ("NameError", "AttributeError", "TypeError", "ImportError")
"""Errors that indicate an outdated patch. They must not count as finding the bug."""
SHORT: Mapping[str, Any] = {
    "fault_seconds": 10.0,
    "pause_seconds": (0.1, 1.0),
    "faults_at_once": 2,
    "clients": 8,
    "rate": 60.0,
}
"""Many short, fault-heavy seeds find more bugs per unit of time than a few long ones."""


@dataclass(frozen=True, slots=True)
class Run:
    """The result of one seed. `why` is empty on success. `kind` names the violated invariant, or is "history"."""

    seed: int
    kind: str
    why: str
    operations: int
    seconds: float  # simulated time


class World(Protocol):
    @property
    def layer(self) -> str:
        """Which simulator runs: "store" or "raft"."""

    @property
    def shown(self) -> str:
        """The workload and faults, for display."""

    def run(self, seed: int, excerpt: Excerpt | None = None) -> Run:
        """Run the seed, or only `excerpt` of it."""

    def smallest(self, seed: int, *, runs_max: int) -> Excerpt | None:
        """Shrink the failing seed within `runs_max` runs. None means that it is kept whole."""


@dataclass(frozen=True, slots=True)
class Store:
    """The whole store (jepsen/sim), with all of these nemeses in every seed."""

    workload: str
    nemeses: tuple[str, ...]
    options: Mapping[str, Any] = field(default_factory=dict)  # swarm fields that are fixed instead of drawn
    ground: tuple[Patch, ...] = ()

    @property
    def layer(self) -> str:
        return "store"

    @property
    def shown(self) -> str:
        return f"{self.workload} | {', '.join(self.nemeses) or 'none'}"

    def run(self, seed: int, excerpt: Excerpt | None = None) -> Run:
        whole = self._plan(seed)
        result = self._result(whole if excerpt is None else excerpt.cut(whole))
        why = result.problems[0] if result.valid is False else ""
        kinds = sorted(result.kinds - {"complaint"}) or sorted(result.kinds)  # complaints are mostly side effects
        return Run(seed, ", ".join(kinds), why, result.operations, result.seconds)

    def smallest(self, seed: int, *, runs_max: int) -> Excerpt | None:
        failed = self._result(self._plan(seed))
        if failed.valid is not False:
            return None
        return Excerpt.of(Shrinker(failed, self._result, runs_max=runs_max).shrink().result.plan)

    def _plan(self, seed: int) -> Plan:
        drawn = swarm.draw(seed, (self.workload,), self.nemeses)
        nemeses = tuple(name for name in self.nemeses if name not in COPIES)
        drawn = dataclasses.replace(drawn, **{"nemeses": nemeses, **SHORT, **self.options})
        with all_applied(self.ground):
            return plan.draw(drawn, SIMULATED, SECONDS)

    def _result(self, what: Plan) -> Result:
        with all_applied(self.ground):
            result = run_plan(what)
        if unfit := [problem for problem in result.problems if any(error in problem for error in UNFIT)]:
            raise StalePatch(unfit[0])
        return result


@dataclass(frozen=True, slots=True)
class RaftAlone:
    """The much faster single-group simulator (jepsen/raft_sim), for bugs that need a rare order of events."""

    profile: str

    @property
    def layer(self) -> str:
        return "raft"

    @property
    def shown(self) -> str:
        return f"reads and writes | {self.profile}"

    def run(self, seed: int, excerpt: Excerpt | None = None) -> Run:
        assert excerpt is None
        world, violation = run_world(seed, self.profile)
        kind, why = ("", "") if violation is None else (violation.invariant, str(violation))
        return Run(seed, kind, why, world.events, world.now_us / 1e6)

    def smallest(self, seed: int, *, runs_max: int) -> None:
        return None


@contextmanager
def _patched_copy(patches: tuple[Patch, ...]) -> Iterator[Path]:
    """A temporary folder with the source, for other processes."""
    with tempfile.TemporaryDirectory(prefix="kvstore-bug-") as folder:
        root = Path(folder)
        for package in ("kvstore", "raft"):
            shutil.copytree(Path(kvstore.__file__).parent.with_name(package), root / package)
        for patch in patches:
            assert isinstance(patch, Edit)
            patch.write_to(root)
        _require_imported(root)
        yield root


def _require_imported(root: Path) -> None:
    """A `.pth` file can put another checkout before PYTHONPATH. The processes would then run without the bug."""
    command = (sys.executable, "-c", "import importlib.util as u, sys; sys.stdout.write(u.find_spec('kvstore').origin)")
    origin = subprocess.check_output(command, env=os.environ | Program(root, 0).variables, text=True).strip()
    if not Path(origin).is_relative_to(root):
        raise StalePatch(f"new processes import {origin} instead of the patched copy on PYTHONPATH")


@dataclass(frozen=True, slots=True)
class Rounds:
    """One round on real processes (jepsen/damage), for bugs that need real files. Its timing does not replay."""

    fault: Fault
    ground: tuple[Patch, ...] = ()  # of the harness
    layer = "real"

    @property
    def shown(self) -> str:
        return f"puts and gets | {self.fault}"

    def run_with(self, seed: int, patches: tuple[Patch, ...]) -> Run:
        with _patched_copy(patches) as root, all_applied(self.ground):
            program = Program(root, scrub_seconds=0.5, remembers_first_start=self.fault is Fault.EMPTY_ALL)
            options = Options(program, seed, range(1, 2), (), None, 1, PATIENCE_SECONDS, root, (self.fault,))
            campaign = Campaign(options, lambda _: None)
            asyncio.run(campaign.run())
        (result,) = campaign.results
        if patches and result.outcome is Outcome.NOT_SET_UP:
            raise StalePatch(result.reason)
        return Run(seed, result.outcome if result.reason else "", result.reason, 1, result.seconds)

    def smallest(self, seed: int, *, runs_max: int) -> None:
        return None


@dataclass(frozen=True, slots=True)
class TwoSites:
    """A few switches or failovers between real clusters (jepsen/sites), without random faults."""

    rounds: tuple[Round, ...]
    layer = "real"

    @property
    def shown(self) -> str:
        return f"transactions | {', '.join(one.kind for one in self.rounds)}"

    def run_with(self, seed: int, patches: tuple[Patch, ...]) -> Run:
        began = time.monotonic()
        with _patched_copy(patches) as root:
            report = asyncio.run(
                sites.Campaign(root, seed, lambda _: None, faults=False, program=root).run(self.rounds)
            )
        kind, why = report.violations[0] if report.violations else ("", "")
        if patches and kind in ("stuck", "exited"):
            raise StalePatch(why)
        return Run(seed, kind, why, report.transactions, time.monotonic() - began)

    def smallest(self, seed: int, *, runs_max: int) -> None:
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Bug:
    name: str
    says: str  # one sentence: what is broken
    seen: str  # where: the system, and who reported it; "classic" for a textbook bug
    patches: tuple[Patch, ...]
    world: World | Rounds | TwoSites
    seeds_max: int = SEEDS_MAX

    def lacking(self) -> str | None:
        """Why it cannot run on this machine, or None."""
        return disk.lacking() if isinstance(self.world, Rounds) and self.world.fault is Fault.POWER_CUT else None

    def put_back(self) -> AbstractContextManager[None]:
        return all_applied(self.patches)

    def attempt(self, seed: int, *, broken: bool = True, excerpt: Excerpt | None = None) -> Run:
        """Run a seed or an excerpt, with the bug unless `broken` is false."""
        patches = self.patches if broken else ()
        if isinstance(self.world, Rounds | TwoSites):
            return self.world.run_with(seed, patches)
        with all_applied(patches):
            return self.world.run(seed, excerpt)

    def smallest(self, seed: int, *, runs_max: int) -> Excerpt | None:
        """Like `World.smallest`, but reject an excerpt that also fails without the bug."""
        with self.put_back():
            found = self.world.smallest(seed, runs_max=runs_max)
        return None if found is None or self.attempt(seed, broken=False, excerpt=found).why else found
