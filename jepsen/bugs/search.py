"""Searches in parallel for the first seed that exposes a bug.

Invariant: results are examined in seed order, so the outcome does not depend on which worker is faster.
Invariant: a failure counts only if the same seed passes without the bug.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from itertools import islice

from jepsen.bugs import BUGS
from jepsen.bugs.bug import Run
from jepsen.sim.plan import Excerpt

AHEAD = 2
"""Seeds queued per worker."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of searching for one bug. `found` is None if no seed exposed it."""

    name: str
    found: Run | None
    clean: Run | None  # the same seed without the bug
    seeds: int  # number of seeds tried
    operations: int  # total over those seeds
    wall_seconds: float  # until the bug was found or the search gave up

    @property
    def good(self) -> bool:
        return self.found is not None and self.clean is not None and not self.clean.why


def attempt(name: str, seed: int, broken: bool) -> Run:
    return BUGS[name].attempt(seed, broken=broken)


def smallest(name: str, seed: int, runs_max: int) -> Excerpt | None:
    return BUGS[name].smallest(seed, runs_max=runs_max)


def confirm(name: str, seed: int, excerpt: Excerpt | None) -> Verdict | None:
    """Replay a saved seed or excerpt. Return None if it no longer exposes the bug."""
    began = time.monotonic()
    run = BUGS[name].attempt(seed, excerpt=excerpt)
    if not run.why:
        return None
    clean = BUGS[name].attempt(seed, broken=False, excerpt=excerpt)
    return Verdict(name, run, clean, 1, run.operations, time.monotonic() - began)


def search(
    name: str,
    seeds: Iterable[int],
    *,
    jobs: int,
    pool: Executor | None,
    progress: Callable[[int], None] = lambda seed: None,
) -> Verdict:
    """Try seeds in order, in this process if `pool` is None. Call `progress` for each seed that passes."""
    began = time.monotonic()
    count = operations = 0
    found: Run | None = None
    for run in _runs(name, seeds, jobs, pool):
        count += 1
        operations += run.operations
        if run.why:
            found = run
            break
        progress(run.seed)
    spent = time.monotonic() - began
    clean = None if found is None else attempt(name, found.seed, False)
    return Verdict(name, found, clean, count, operations, spent)


def _runs(name: str, seeds: Iterable[int], jobs: int, pool: Executor | None) -> Iterator[Run]:
    if pool is None:
        for seed in seeds:
            yield attempt(name, seed, True)
        return
    left = iter(seeds)
    waiting: list[Future[Run]] = [pool.submit(attempt, name, seed, True) for seed in islice(left, jobs * AHEAD)]
    try:
        while waiting:
            yield waiting.pop(0).result()
            waiting += [pool.submit(attempt, name, seed, True) for seed in islice(left, 1)]
    finally:
        for future in waiting:
            future.cancel()
