"""The simulation is deterministic, good seeds pass, and a failing seed is shrunk, saved and replayed.

test_bugs shows that the simulation finds bugs.
"""

import dataclasses
import gc
import hashlib
import importlib
import itertools
import os
import signal
import subprocess
import sys
import time
import weakref
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from jepsen.bugs import BUGS
from jepsen.bugs.bug import SHORT
from jepsen.commands import jepsen
from jepsen.commands.simulate import run_seed
from jepsen.sim import plan, simulation, swarm
from jepsen.sim.faults import SECONDS
from jepsen.sim.loop import VirtualLoop
from jepsen.sim.plan import Plan
from jepsen.sim.shrink import Shrinker
from jepsen.sim.simulation import Result, Simulation, run_plan
from jepsen.sim.workloads import SIMULATED
from kvstore.base.clock import SystemClock
from kvstore.base.errors import Code
from kvstore.operations import Failure
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.read_queue import Reads
from kvstore.server.state.exactly_once import ExactlyOnce
from kvstore.storage.errors import FileDamaged
from raft import ReadState
from tests.jepsen.simulations import run_briefly

RUNS: tuple[tuple[int, tuple[str, ...], tuple[str, ...]], ...] = (
    (7, ("register",), ("wipe", "bit-flip", "lossy")),
    (4, ("idempotence",), ("membership", "kill-for-ever", "drain", "disk-full", "failed-fsync")),
    (195, ("scan",), ("merge", "scatter", "kill")),
    (1, ("txn-bank",), ("split", "kill")),
    (2, ("lock",), ("pause", "transfer")),
    (2, ("etcd",), ("restart", "bit-flip")),
    (2, ("register-sync",), ("kill", "pause")),
    (2, ("archive",), ("split", "kill")),
)
"""seed, workload, nemeses"""
ALL = ("kill", "kill-all", "pause", "partition-one", "partition-leader", "flapping", "split", "transfer", "restart")
CHANGES = ("split", "merge", "move", "transfer", "membership", "drain", "kill-for-ever", "kill-placement")
ROOT = Path(__file__).parent.parent.parent


def digest(result: Result) -> str:
    return hashlib.sha256(b"".join(result.histories.values())).hexdigest()


def test_a_seed_is_one_history_in_any_process() -> None:
    """Histories are byte-identical in a process with a different hash seed that runs the seeds in another order.

    Together the runs cover the faults that recreate nodes, and the REST workload.
    """
    code = (
        "from tests.jepsen.test_simulate import RUNS, digest, run_briefly\n"
        "print(*[digest(run_briefly(*run)) for run in reversed(RUNS)])"
    )
    env = os.environ | {"PYTHONHASHSEED": "4711", "PYTHONPATH": str(ROOT)}
    said = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=env, capture_output=True, text=True, check=True)
    here = [run_briefly(*run) for run in RUNS]
    assert [one.problems for one in here] == [[] for _ in RUNS]
    assert said.stdout.split() == [digest(one) for one in reversed(here)]
    assert len({digest(one) for one in here}) == len(RUNS)
    assert all(one.operations > len(one.plan.finals) for one in here)
    assert all(one.faults for one in here)


@pytest.mark.parametrize("workload", ["register", "txn-bank", "lock", "etcd", "archive"])
def test_no_run_looks_at_the_clocks_of_the_machine(workload: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Guards against real time limiting how many entries a restarting node applies per iteration."""

    def look(*_: object) -> float:
        pytest.fail("this clock is another one in each run")

    # It times calls for a metric, with a clock that it takes at its import. That must not be `look`, now or later.
    importlib.import_module("kvstore.server.api.etcd.transport.grpc_server")
    for clock in ("perf_counter", "monotonic", "monotonic_ns", "clock_gettime", "clock_gettime_ns", "time_ns"):
        monkeypatch.setattr(time, clock, look)
    monkeypatch.setattr(SystemClock, "perf", look)
    monkeypatch.setattr(Simulation, "_judge", lambda *_: [])  # the checker's time limit uses the real clock
    result = run_briefly(4, (workload,), ("restart", "kill-all"))
    assert result.valid is True, result.problems
    assert result.faults


@pytest.mark.parametrize("workload", SIMULATED)
def test_good_seeds_are_good(workload: str) -> None:
    """The run must also have compared the replicas' states."""
    result = run_briefly(1, (workload,), ALL)
    assert result.valid is True, result.problems
    assert result.operations > len(result.plan.finals)
    assert result.states > 20
    assert result.digests > 0


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_whatever_changes_a_cluster_is_done_to_it_under_load() -> None:
    """Every seed enables all of these faults, two at a time, and each must take effect in some seed.

    A rejected split does not count, nor does killing an idle placement driver.
    """
    struck: Counter[str] = Counter()
    for seed in range(1, 31):
        drawn = swarm.draw(seed, ("register", "set", "scan"), CHANGES)
        drawn = dataclasses.replace(drawn, **{**SHORT, "nemeses": CHANGES, "nodes": 5, "rate": 30.0})
        result = run_plan(plan.draw(drawn, SIMULATED, SECONDS))
        assert result.valid is True, (seed, result.problems)
        struck.update(result.faults)
        if set(+struck) == set(CHANGES):
            break
    assert {name for name, count in struck.items() if count} == set(CHANGES), struck


def test_overlapping_faults_of_one_kind_each_end_in_the_history() -> None:
    """A fault with no recorded end would excuse every later failure."""
    result = run_briefly(1, ("register",), ("partition-clients",), rate=5.0)
    first, second, *_ = faults = simulation._history(result.histories["register"]).annotations
    assert second.begin < first.end
    assert all(one.value and one.end_ns for one in faults)


def test_a_snapshot_whose_sender_has_died_takes_no_place_from_others() -> None:
    """Guards against three abandoned snapshots blocking all further snapshots to a node."""
    run = BUGS["half-a-snapshot"].attempt(30, broken=False)
    assert not run.why


def test_clients_find_a_cluster_of_whose_founders_none_is_left() -> None:
    """All three initial nodes die permanently in turn. New clients must then use their replacements."""
    drawn = swarm.draw(1, ("scan",), ("kill-for-ever",))
    drawn = dataclasses.replace(drawn, **{**SHORT, "nodes": 3, "fault_seconds": 30.0, "rate": 10.0})
    result = run_plan(plan.draw(drawn, SIMULATED, SECONDS))
    assert result.valid is True, result.problems
    assert result.faults["kill-for-ever"] >= 3


@pytest.mark.parametrize("seed", [2, 3])
def test_founders_whose_clocks_are_far_apart_agree(seed: int) -> None:
    """The state must not depend on an initial node's clock, or one replica rejects as too old what others apply."""
    result = run_briefly(seed, ("stale",), (), skew_ms=60_000)
    assert result.valid is True, result.problems


@pytest.mark.parametrize(
    ("workload", "broken"), [("register", False), ("register", True), ("etcd", False), ("register-sync", True)]
)
def test_a_run_leaves_nothing_of_its_world_behind(workload: str, broken: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """One process runs thousands of seeds. Everything in a run references its loop, so any leak retains the loop."""
    worlds: list[weakref.ref[VirtualLoop]] = []

    def loop() -> VirtualLoop:
        made = VirtualLoop()
        worlds.append(weakref.ref(made))
        return made

    monkeypatch.setattr(simulation, "VirtualLoop", loop)
    if broken:
        monkeypatch.setattr(simulation, "PROGRESS_SECONDS_MAX", -1.0)  # abort the run midway
    result = run_briefly(3, (workload,), ("kill",), fault_seconds=2.0)
    assert result.valid is not broken
    assert [world() for world in worlds] == [None]
    assert gc.isenabled()


def test_a_shard_that_takes_no_write_any_more_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The histories are valid, because the writes fail definitely and the reads keep succeeding."""
    apply = ExactlyOnce.apply
    no = Failure(int(Code.UNAVAILABLE), "permanently")

    def refuse(self, write):
        return [no] * len(write.operations) if self._executor.revision > 100 else apply(self, write)

    monkeypatch.setattr(ExactlyOnce, "apply", refuse)
    result = run_seed(1, ("register",), ())
    assert result.kinds == {"cluster"}, result.problems
    assert "accepts no writes" in result.problems[0]


# -- a bug


@pytest.mark.slow
def test_a_plan_that_shows_a_bug_is_shrunk_and_replays() -> None:
    """A few concurrent operations show a lost update. Without the bug, the same plan passes."""
    with BUGS["cas-with-an-old-revision"].put_back():
        busy = {"fault_seconds": 2.0, "rate": 120.0, "latency_seconds": (0.005, 0.02), "shards": 1}
        runs = (run_briefly(seed, ("counter",), ("transfer",), **busy) for seed in range(3, 43))
        failed = next(run for run in runs if run.valid is False)
        whole = failed.plan
        shrunk = Shrinker(failed, run_plan, runs_max=12).shrink()
        smallest = shrunk.result.plan
        assert len(smallest.steps) < len(whole.steps) / 2, shrunk.text
        assert len(smallest.strikes) <= len(whole.strikes)
        again = run_plan(Plan.decode(smallest.encode()))
        assert again.valid is False
        assert digest(again) == digest(shrunk.result)
    assert run_plan(smallest).valid is True


# -- the command


def test_the_command_reports_shrinks_and_replays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = ["simulate", "--seeds", "3..4", "--workload", "register,idempotence", "--nemesis", "kill,partition"]
    good = CliRunner().invoke(jepsen, arguments)
    assert good.exit_code == 0, good.output
    report = msgspec.json.decode(good.output.splitlines()[-1])
    assert report["valid"] is True
    assert report["seeds"] == 2
    assert report["ops"] > 40
    assert "times real time" in good.output
    monkeypatch.setattr(Reads, "on_read_state", _answer_nothing)
    monkeypatch.setattr(simulation, "PROGRESS_SECONDS_MAX", 3.0)
    bad = CliRunner().invoke(jepsen, [*arguments[:2], "3", *arguments[3:], "--out", str(tmp_path)])
    assert bad.exit_code == 1, bad.output
    assert "SEED 3 is not valid" in bad.output
    assert "--seeds 3 --workload register,idempotence --nemesis kill,partition-one," in bad.output
    file = tmp_path / "seed-3.plan.json"
    smallest = Plan.decode(file.read_bytes())
    assert not smallest.strikes  # the bug needs no fault
    assert not smallest.steps
    assert smallest.seconds < 2.0
    history = next(tmp_path.glob("seed-3-*.jsonl")).read_bytes()
    again = CliRunner().invoke(jepsen, ["simulate", "--replay", str(file), "--out", str(tmp_path / "again")])
    assert again.exit_code == 1, again.output
    assert next((tmp_path / "again").glob("seed-3-*.jsonl")).read_bytes() == history
    assert CliRunner().invoke(jepsen, ["simulate", "--seeds", "4..3"]).exit_code == 2
    assert CliRunner().invoke(jepsen, ["simulate"]).exit_code == 2


@pytest.mark.parametrize(
    ("end", "number", "returns", "says"),
    [
        pytest.param(os.killpg, signal.SIGINT, 1, "Aborted!\n", id="a terminal interrupts all of them"),
        pytest.param(os.kill, signal.SIGINT, 1, "Aborted!\n", id="kill -INT the first alone"),
        pytest.param(os.kill, signal.SIGKILL, -signal.SIGKILL, "", id="and kill -9 can't be caught"),
    ],
)
def test_ctrl_c_ends_it_and_its_processes_at_once(
    tmp_path: Path, end: Callable[[int, int], None], number: int, returns: int, says: str
) -> None:
    command = [sys.executable, "-m", "jepsen", "simulate", "--seeds", "1..1000", "--jobs", "2"]
    with subprocess.Popen(
        [*command, "--keep", "--out", str(tmp_path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            until = time.monotonic() + 60.0
            while not any(tmp_path.iterdir()):  # the first seed is done, others are in progress
                assert time.monotonic() < until
                time.sleep(0.02)
            end(process.pid, number)
            reported, _ = process.communicate(timeout=20)  # EOF means that no worker still holds the pipe
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)
            raise
    assert process.returncode == returns
    assert reported.endswith(says)
    assert "Traceback" not in reported


def _answer_nothing(self: Reads, state: ReadState, now_ms: int = 0) -> None:
    """Drop every read, which the progress check must detect."""


def test_damage_that_stops_a_node_inside_a_callback_is_judged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    on_scheduled, calls = MultiRaft._on_scheduled, itertools.count()

    def damaged_once(driver: MultiRaft) -> None:
        if next(calls) == 100:
            with driver._guard:
                raise FileDamaged("a page is unreadable", file="log/data.mdb")
        on_scheduled(driver)

    monkeypatch.setattr(MultiRaft, "_on_scheduled", damaged_once)
    (problem,) = run_briefly(1, ("register",), ("transfer",)).problems
    assert "has an intact disk, but reported damage" in problem
