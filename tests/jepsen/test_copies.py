"""The store survives copies, rollbacks and emptied directories, and these faults leave a seed's other choices alone."""

import dataclasses
import random

import msgspec
import pytest
from click.testing import CliRunner

from jepsen.bugs.copies import BUGS
from jepsen.bugs.patch import all_applied
from jepsen.commands import jepsen
from jepsen.commands.simulate import plan_of
from jepsen.damage.copy_plans import WRITTEN_AT, CopyPlan, Fault
from jepsen.faults.catalogue import COPIES
from jepsen.sim import plan, swarm
from jepsen.sim.faults import GROUPS, SECONDS
from jepsen.sim.faults.rollbacks import Rollback
from jepsen.sim.plan import Plan
from jepsen.sim.simulation import run_plan
from jepsen.sim.workloads import SIMULATED
from kvstore.base.ids import META_SHARD
from kvstore.server.gossip import hint

BRIEF = {"nodes": 3, "clients": 3, "rate": 15.0, "fault_seconds": 6.0}


def run_briefly(fault, seed):
    drawn = dataclasses.replace(swarm.draw(seed, ["register"], [fault]), **BRIEF)
    return run_plan(plan.draw(drawn, SIMULATED, SECONDS))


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
    result = run_briefly(fault, seed)
    assert (result.valid, result.unrecovered) == (True, None), result.problems
    assert result.faults[fault]


@pytest.mark.slow
def test_an_excused_outage_does_not_excuse_a_lost_write(monkeypatch):
    put_back, put = Rollback._put_back, Rollback._put

    def lose_two_disks(self):
        down = put_back(self)
        for name in ("n2", "n3"):
            self.cluster.machines[name].wipe()
        return down

    async def lose_the_first_marker(self, key, seconds):
        if key != b"~marker/1":
            await put(self, key, seconds)

    monkeypatch.setattr(Rollback, "_put_back", lose_two_disks)
    result = run_briefly("rollback-all", 3)
    assert result.valid, result.problems
    assert "shard 2: voter 5 is on no serving node, voter 6 is on no serving node" in result.unrecovered

    monkeypatch.setattr(Rollback, "_put", lose_the_first_marker)
    (problem,) = run_briefly("rollback-all", 3).problems
    assert "b'~marker/1' was written before the first snapshot, and is lost" in problem


@pytest.mark.slow
def test_an_excuse_covers_only_its_shard(monkeypatch):
    (bug,) = [one for one in BUGS if one.name == "divergence-ignored"]
    monkeypatch.setattr("jepsen.sim.faults.rollbacks.without_repair", lambda *_: {META_SHARD: "an excuse"})
    with all_applied(bug.patches):
        assert "did not converge after the rollback: shard 2" in bug.world.run(1).why


@pytest.mark.slow
def test_a_restart_of_all_nodes_ends_routes_from_an_abandoned_history(monkeypatch):
    start_in_turn = Rollback._start_in_turn

    async def gossip_a_later_version(self, names):
        await start_in_turn(self, names)
        await self._converge()
        hints = self.cluster.machines["n1"].node.gossip.hints
        last = hints.table()[-1]
        hints.receive([msgspec.Raw(hint.encode(msgspec.structs.replace(last, version=last.version + 9)))], 0.0)

    monkeypatch.setattr(Rollback, "_start_in_turn", gossip_a_later_version)
    result = run_briefly("rollback-all", 3)
    assert result.valid, result.problems
    assert "has a route from an abandoned history" in result.unrecovered


@pytest.mark.slow
def test_real_nodes_converge_after_a_rollback(tmp_path) -> None:
    options = ["--fault=rollback-all", "--count=1", "--jobs=1", "--seed=3", f"--out={tmp_path}"]
    done = CliRunner().invoke(jepsen, ["damage", *options])
    assert done.exit_code == 0, done.output
    (only,) = msgspec.json.decode((tmp_path / "damage.json").read_bytes())["rounds"]
    assert (only["plan"]["newest_last"], only["outcome"]) == (True, "node replaced")
