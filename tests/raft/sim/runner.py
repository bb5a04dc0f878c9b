"""Runs one seed, or many on all cores, and summarises the results.

Invariant: a chunk of seeds gives the same result in any process, regardless of other chunks.
"""

import gc
from collections import Counter
from collections.abc import Generator, Sequence
from concurrent.futures import as_completed
from contextlib import nullcontext
from dataclasses import dataclass, field

from jepsen.processors import pool, processors
from jepsen.raft_sim.trace import Trace
from jepsen.raft_sim.violation import Violation
from jepsen.raft_sim.world import run_world

from .mutations import MUTATIONS

_CHUNK = 25  # seeds; few enough that the cores finish together, enough to make the startup cost negligible
TRACE_EVENTS = 60  # events printed for a failing run


@dataclass(slots=True)
class Failure:
    seed: int
    profile: str
    mutation: str
    violation: Violation

    def command(self) -> str:
        parts = ["python -m tests.raft.sim", f"--seed {self.seed}"]
        if self.profile != "swarm":
            parts.append(f"--profile {self.profile}")
        if self.mutation:
            parts.append(f"--mutation {self.mutation}")
        return " ".join((*parts, "--trace"))


@dataclass(slots=True)
class Summary:
    runs: int = 0
    events: int = 0
    marks: Counter[str] = field(default_factory=Counter)
    failures: list[Failure] = field(default_factory=list)

    def add(self, other: Summary) -> None:
        self.runs += other.runs
        self.events += other.events
        self.marks += other.marks
        self.failures += other.failures


def run_seeds(first: int, last: int, profile: str = "swarm", mutation: str = "", failures_max: int = 1) -> Summary:
    """Run the seeds [first, last] in this process, stopping after `failures_max` failures."""
    summary = Summary()
    # Worlds contain many reference cycles. Collecting between runs is much cheaper than repeatedly during them.
    gc.disable()
    try:
        with MUTATIONS[mutation].applied() if mutation else nullcontext():
            for seed in range(first, last + 1):
                world, violation = run_world(seed, profile)
                summary.runs += 1
                summary.events += world.events
                for mark, count in world.checker.marks.items():
                    summary.marks["final reads" if mark.startswith("final") else mark] += count
                if violation is not None:
                    summary.failures.append(Failure(seed, profile, mutation, violation))
                    if len(summary.failures) >= failures_max:
                        break
                del world
                if seed % 8 == 0:
                    gc.collect()
    finally:
        gc.enable()
    return summary


def run_many(
    first: int, last: int, *, profile: str = "swarm", mutation: str = "", jobs: int = 0, failures_max: int = 1
) -> Generator[Summary]:
    """Run the seeds [first, last] on `jobs` processes (0 = all cores), yielding each chunk's summary as it finishes."""
    jobs = jobs or processors()
    chunks = [(start, min(start + _CHUNK - 1, last)) for start in range(first, last + 1, _CHUNK)]
    if jobs == 1 or len(chunks) == 1:
        for start, end in chunks:
            yield run_seeds(start, end, profile, mutation, failures_max)
        return
    with pool(jobs) as processes:
        futures = [processes.submit(run_seeds, start, end, profile, mutation, failures_max) for start, end in chunks]
        for future in as_completed(futures):
            yield future.result()


@dataclass(slots=True)
class Verdict:
    """The result of searching for a seed that detects a mutation."""

    mutation: str
    found: Failure | None  # the failure of the first seed that detects it
    clean: Summary  # that seed and those shortly before it, run without the mutation


def judge(name: str) -> Verdict:
    """Search the mutation's seeds for a failure, then rerun the last seed and some before it without the mutation."""
    mutation = MUTATIONS[name]
    broken = run_seeds(mutation.first, mutation.first + mutation.seeds - 1, mutation.profile, name)
    last = mutation.first + broken.runs - 1
    clean = run_seeds(max(last - _CHUNK + 1, 1), last, mutation.profile)
    return Verdict(name, broken.failures[0] if broken.failures else None, clean)


def judge_all(names: Sequence[str], jobs: int = 0) -> Generator[Verdict]:
    """Judge the mutations in parallel, yielding each verdict as it finishes."""
    with pool(jobs or processors()) as processes:
        futures = [processes.submit(judge, name) for name in names]
        for future in as_completed(futures):
            yield future.result()


def tail_of(failure: Failure, size: int = TRACE_EVENTS) -> list[str]:
    """Replay the failing run and return its last `size` events."""
    trace = Trace(size)
    with MUTATIONS[failure.mutation].applied() if failure.mutation else nullcontext():
        run_world(failure.seed, failure.profile, trace)
    return trace.lines()
