"""Permanent faults in simulation: they touch only their node, a sound store passes, and a broken one is reported."""

import asyncio
import random
import re
from unittest import mock

import pytest
from click.testing import CliRunner

from jepsen.commands import jepsen
from jepsen.commands.simulate import plan_of
from jepsen.faults import catalogue
from jepsen.sim.faults import FAULTS
from jepsen.sim.network import CLIENTS
from jepsen.sim.plan import PERMANENT, Plan
from jepsen.sim.shrink import Shrinker
from jepsen.sim.simulation import run_plan
from jepsen.sim.wire import SimForwarder
from jepsen.workloads import progress
from kvstore.client import Client
from tests.jepsen.simulations import flushed, in_cluster, result_of, run_briefly, write

QUIET = {"fault_seconds": 1.0, "rate": 5.0, "shards": 2}


@pytest.mark.slow
@pytest.mark.parametrize("name", catalogue.permanent("sim"))
def test_a_permanent_fault_lasts_and_touches_only_its_node(name):
    async def body(cluster, attack):
        ends = {cluster.end_of(one): one for one in cluster.names} | {CLIENTS: CLIENTS}
        network, fault = cluster.network, FAULTS[name](attack, random.Random(1))

        def touched():
            links = [*network._cuts, *network.raft._slower, *network.raft._lossier]
            assert all("n2" in (ends[source], ends[target]) for source, target in links)
            return {"n2" for _ in links} | {
                one.name
                for one in cluster.machines.values()
                if not one.serves
                or one.full
                or one.disk.stalled
                or one.disk_seconds != cluster.swarm.disk_seconds
                or abs(one.clock.offset_ms) > cluster.swarm.skew_ms
            }

        assert await fault.inject_on("n2")
        await asyncio.sleep(9.0)
        seen = set()
        for _ in range(1_000):
            await asyncio.sleep(0.01)
            seen |= touched()
        assert seen == {"n2"}
        await fault.heal()
        await cluster.wait_started()
        assert name == "clock" or not touched()  # a wrong clock sometimes stays

    in_cluster(body)


@pytest.mark.parametrize(("name", "logs"), [("stall-state", True), ("stall-log", False)])
def test_a_stall_holds_only_its_files(name, logs):
    async def body(cluster, attack):
        await flushed(cluster)
        fault, machine = FAULTS[name](attack, random.Random(1)), cluster.machines["n2"]
        await fault.inject_on("n2")
        before = machine.disk.state_env.last_id
        await write(cluster, 5)
        await flushed(cluster)
        assert (machine.node.multiraft.environment.log_store.wait_seconds < 1.0) is logs
        assert not logs or machine.disk.state_env.last_id == before
        await fault.heal()
        await flushed(cluster)
        assert machine.disk.state_env.last_id > before

    in_cluster(body)


def test_permanent_faults_leave_the_rest_of_a_plan_alone_and_shrink_with_it():
    plain = plan_of(1, ("register",), ("kill", "split"))
    plan = plan_of(1, ("register",), ("kill", "split"), catalogue.permanent("sim"))
    lasting = [one for one in plan.strikes if one.slot == PERMANENT]
    later = [one for one in plan.steps if one.permanent]
    assert (plan.strikes, plan.steps) == ((*plain.strikes, *lasting), (*plain.steps, *later))
    assert later[-1].at > lasting[-1].at + 39
    assert Plan.decode(plan.encode()) == plan
    fault, step = lasting[-1], later[-1]
    shrunk = Shrinker(
        result_of(plan, fails=True), lambda one: result_of(one, fails=fault in one.strikes and step in one.steps)
    ).shrink()
    assert (shrunk.result.plan.strikes, shrunk.result.plan.steps) == ((fault,), (step,))
    assert shrunk.result.plan.seconds < 1.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "nodes", "workload"),
    [("kill", 3, "txn-bank"), ("pause", 5, "register"), ("partition-one", 3, "watch"), ("stall-log", 3, "lock")],
)
def test_a_majority_serves_beside_a_failed_minority(fault, nodes, workload):
    result = run_briefly(1, (workload,), ("kill",), permanent=(fault,), nodes=nodes, **QUIET)
    assert result.valid is True, result.problems
    assert result.faults[fault]
    assert result.histories["progress"].count(b'"ok","f":"serve"') > 50
    assert re.search(rf'"f":"work".*\[\["{workload}",[1-9]'.encode(), result.histories["progress"])


@pytest.mark.slow
def test_a_wrong_answer_under_a_permanent_fault_fails_the_workload(monkeypatch):
    count_work = progress.Progress._count_work

    async def while_reads_find_nothing(*arguments):
        with mock.patch.object(Client, "get", mock.AsyncMock(return_value=None)):
            return await count_work(*arguments)

    monkeypatch.setattr(progress.Progress, "_count_work", while_reads_find_nothing)
    assert run_briefly(1, ("lock",), (), permanent=("pause",), **QUIET).kinds == {"history"}


@pytest.mark.slow
def test_nodes_that_do_not_forward_are_reported_and_the_failure_replays(tmp_path, monkeypatch):
    """The smart client does not notice, so neither does a run without permanent faults."""

    async def refuse(self, address):
        raise ConnectionResetError("no forwarding")

    monkeypatch.setattr(SimForwarder, "_open", refuse)
    monkeypatch.setattr(progress, "JUDGED_SECONDS", 7.0)
    command = ["simulate", "--seeds", "2", "--workload", "register", "--nemesis", "none", "--shrink-seconds", "0"]
    assert CliRunner().invoke(jepsen, [*command, "--out", str(tmp_path)]).exit_code == 0
    failed = CliRunner().invoke(jepsen, [*command, "--permanent", "pause", "--out", str(tmp_path)])
    assert failed.exit_code == 1, failed.output
    assert re.search(r"healthy n\d did not serve shard \d.*Permanent faults: pause on n\d", failed.output)
    assert "--nemesis none --permanent pause " in failed.output
    again = run_plan(Plan.decode((tmp_path / "seed-2.plan.json").read_bytes()))
    assert again.kinds == {"progress"}
    assert again.histories["progress"] == (tmp_path / "seed-2-progress.jsonl").read_bytes()
