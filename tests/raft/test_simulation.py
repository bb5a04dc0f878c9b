"""Runs many seeds of the Raft simulation; none may violate an invariant.

The slow tier runs the first SEEDS seeds, and `python -m tests.raft.sim --seeds A..B` runs any others. A failing seed
prints its replay command. Any change to the random draws changes what a seed does, so the regression test for a fixed
bug is a mutation that reintroduces it (sim/mutations.py), not a seed.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen.raft_sim.profiles import PROFILES
from jepsen.raft_sim.swarm import options_of
from jepsen.raft_sim.violation import EXIT_LIVENESS, EXIT_SAFETY
from jepsen.raft_sim.world import run_world
from tests.raft.sim.mutations import MUTATIONS
from tests.raft.sim.runner import Summary, run_many, run_seeds, tail_of

ROOT = Path(__file__).parents[2]
SEEDS = 1_000

HAPPENS = (
    "elections",
    "inherited",
    "crashes",
    "restarts",
    "pauses",
    "partitions",
    "one-way cuts",
    "truncated",
    "snapshots",
    "snapshots sent",
    "conf changes",
    "destroyed",
    "transfers",
    "evidence",
    "sleeps",
    "asleep",
    "index reads",
    "rounds at once",
    "rounds repeated",
    "lease reads",
    "shared reads",
    "final reads",
    "damages",
    "healed damage",
)


def explain(summary: Summary) -> str:
    return "\n\n".join(
        "\n".join((f"seed {failure.seed}: {failure.violation}", *tail_of(failure), f"replay: {failure.command()}"))
        for failure in summary.failures
    )


@pytest.fixture(scope="module")
def swarm() -> Summary:
    total = Summary()
    for summary in run_many(1, SEEDS):
        total.add(summary)
        if total.failures:
            break
    return total


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_all_seeds_pass(swarm: Summary) -> None:
    assert not swarm.failures, explain(swarm)
    assert swarm.runs == SEEDS
    print(f"{swarm.runs} seeds, {swarm.events} events: {dict(sorted(swarm.marks.items()))}")


@pytest.mark.slow
@pytest.mark.parametrize("mark", HAPPENS)
def test_runs_are_not_idle(swarm: Summary, mark: str) -> None:
    assert swarm.marks[mark] >= 20


@pytest.mark.slow
@pytest.mark.parametrize("profile", PROFILES)
def test_profile_passes(profile: str) -> None:
    """Each profile focuses on a region of the option space that the swarm samples only occasionally."""
    summary = run_seeds(10_001, 10_025, profile)
    assert not summary.failures, explain(summary)


def test_options_depend_on_the_seed_alone() -> None:
    assert options_of(5, "lease") == options_of(5, "lease")
    assert options_of(5) != options_of(6)


@pytest.mark.slow
def test_a_seed_is_the_same_run_whatever_the_hash_seed() -> None:
    outputs = set()
    for hash_seed in ("0", "1", "4242"):
        command = [sys.executable, "-m", "tests.raft.sim", "--seeds", "1..25", "--digest"]
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True, timeout=120
        )
        outputs.add(done.stdout)
    assert len(outputs) == 1


def test_a_run_does_not_depend_on_the_ones_before_it() -> None:
    run_world(3, "swarm")
    first = run_world(7, "swarm")[0].digest()
    run_world(4, "elections")
    assert run_world(7, "swarm")[0].digest() == first


def replay(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.raft.sim", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)


@pytest.mark.slow
def test_a_failing_seed_reports_how_to_replay_it() -> None:
    found = replay("--seeds", "1..25", "--jobs", "1", "--profile", "elections", "--mutation", "two-votes")
    assert found.returncode == EXIT_SAFETY
    line = next(line for line in found.stdout.splitlines() if line.startswith("replay: "))
    arguments = line.removeprefix("replay: python -m tests.raft.sim ").split()
    again = replay(*arguments)
    assert again.returncode == EXIT_SAFETY
    assert "one-vote" in found.stdout
    assert "one-vote" in again.stdout
    assert "VOTE_REPLY" in again.stdout  # the trace includes the messages


def test_no_progress_is_distinguished_from_a_broken_promise() -> None:
    """A group that never campaigns violates liveness, not safety."""
    mutation = MUTATIONS["refusal-tells-nothing"]
    edit = type(mutation.edits[0])("raft.election:maybe_campaign", "if core.role == Role.LEADER", "if True")
    with edit.applied():
        _, violation = run_world(1, "swarm")
    assert violation is not None
    assert violation.invariant == "liveness"
    assert violation.exit_code == EXIT_LIVENESS
