"""The store survives copies, rollbacks and emptied directories, and these faults leave a seed's other choices alone."""

from __future__ import annotations

import dataclasses
import random

import msgspec
import pytest
from click.testing import CliRunner

from jepsen.commands import jepsen
from jepsen.commands.simulate import plan_of
from jepsen.damage.copy_plans import WRITTEN_AT, CopyPlan, Fault
from jepsen.faults.catalogue import COPIES
from jepsen.sim import plan, swarm
from jepsen.sim.faults import GROUPS, SECONDS
from jepsen.sim.plan import Plan
from jepsen.sim.simulation import run_plan
from jepsen.sim.workloads import SIMULATED

BRIEF = {"nodes": 3, "clients": 3, "rate": 15.0, "fault_seconds": 6.0}


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_seed_keeps_its_plan_and_gains_one_fault(seed: int) -> None:
    before = plan_of(seed, ["register"], GROUPS["all"])
    after = plan_of(seed, ["register"], GROUPS["all"] + COPIES)
    kept, added = after.strikes[: len(before.strikes)], after.strikes[len(before.strikes) :]
    assert (kept, after.steps) == (before.strikes, before.steps)
    assert [*{one.fault for one in added}] == [*after.swarm.copies]
    assert Plan.decode(after.encode()).swarm == after.swarm


def test_real_rounds_have_every_simulated_fault_and_reach_every_side_file() -> None:
    plans = [CopyPlan.draw(random.Random(seed), list(Fault)) for seed in range(500)]
    assert {one.fault for one in plans} > set(COPIES)
    cuts = {(one.file, one.occasion) for one in plans if one.fault is Fault.POWER_CUT}
    assert cuts == {(file, occasion) for file, occasions in WRITTEN_AT.items() for occasion in occasions}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "seed"), [("rollback-one", 2), ("clone", 2), ("empty", 2), ("rollback-majority", 4), ("rollback-all", 3)]
)
def test_the_cluster_recovers(fault: str, seed: int) -> None:
    drawn = dataclasses.replace(swarm.draw(seed, ["register"], [fault]), **BRIEF)
    result = run_plan(plan.draw(drawn, SIMULATED, SECONDS))
    assert (result.valid, result.unrecovered) == (True, None), result.problems
    assert result.faults[fault]


@pytest.mark.slow
def test_real_nodes_converge_after_a_rollback(tmp_path) -> None:
    options = ["--fault=rollback-all", "--count=1", "--jobs=1", "--seed=3", f"--out={tmp_path}"]
    done = CliRunner().invoke(jepsen, ["damage", *options])
    assert done.exit_code == 0, done.output
    (only,) = msgspec.json.decode((tmp_path / "damage.json").read_bytes())["rounds"]
    assert (only["plan"]["newest_last"], only["outcome"]) == (True, "node replaced")
