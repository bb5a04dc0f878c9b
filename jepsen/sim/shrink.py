"""Shrinks a failing plan by delta debugging (Zeller and Hildebrandt).

It shortens the fault phase, then removes ever smaller groups of faults, whole kinds of fault, operations and clients.
It stops when nothing can be removed or its budget is spent, so the result need not be minimal.

Invariant: the returned plan was run and shares a kind of failure with the original.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from jepsen.sim.plan import Plan
from jepsen.sim.simulation import Result

Run = Callable[[Plan], Result]
CUTS = (0.1, 0.25, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9)
"""Fractions of the fault phase at which to try ending it."""
RUNS_MAX = 10_000
SECONDS_MIN = 0.5
"""Shortening the fault phase below this gains nothing."""


@dataclass(slots=True)
class Shrunk:
    result: Result  # result of the smallest failing plan
    before: Plan
    runs: int

    @property
    def text(self) -> str:
        return f"from {self.before.size} to {self.result.plan.size} in {self.runs} runs"


class Shrinker:
    def __init__(self, failed: Result, run: Run, *, seconds_max: float = math.inf, runs_max: int = RUNS_MAX) -> None:
        """`seconds_max` is wall-clock time. A run in progress is allowed to finish."""
        self._kinds = failed.kinds
        self._run = run
        self._deadline = time.monotonic() + seconds_max
        self._runs_max = runs_max
        self._best = failed
        self._tried: set[object] = set()
        self.runs = 0

    def shrink(self) -> Shrunk:
        before = self._best.plan
        while (
            self._shorten() | self._drop_injections() | self._drop_kinds() | self._drop_steps() | self._drop_clients()
        ):
            if self._over:
                break
        return Shrunk(self._best, before, self.runs)

    @property
    def _over(self) -> bool:
        return self.runs >= self._runs_max or time.monotonic() >= self._deadline

    def _fails(self, plan: Plan) -> bool:
        """Run the plan if budget remains, and keep it if it fails in the same way."""
        key = plan.seconds, tuple(one.number for one in plan.strikes), tuple(one.number for one in plan.steps)
        if self._over or key in self._tried:
            return False
        self._tried.add(key)
        self.runs += 1
        result = self._run(plan)
        if result.valid is False and result.kinds & self._kinds:
            self._best = result
            return True
        return False

    # -- shrinking passes; each returns whether it removed anything

    def _shorten(self) -> bool:
        plan = self._best.plan
        return any(self._fails(plan.until(plan.seconds * part)) for part in CUTS if plan.seconds * part > SECONDS_MIN)

    def _drop_kinds(self) -> bool:
        """Try removing all faults of each kind."""
        dropped = False
        for name in sorted({one.fault for one in self._best.plan.strikes}):
            plan = self._best.plan
            dropped |= self._fails(plan.keeping(strikes=[one for one in plan.strikes if one.fault != name]))
        return dropped

    def _drop_injections(self) -> bool:
        return self._drop(
            lambda: self._best.plan.strikes, lambda kept: self._fails(self._best.plan.keeping(strikes=kept))
        )

    def _drop_clients(self) -> bool:
        dropped = False
        for client in sorted({(one.workload, one.client) for one in self._best.plan.steps}):
            plan = self._best.plan
            steps = [one for one in plan.steps if (one.workload, one.client) != client]
            dropped |= self._fails(plan.keeping(steps=steps))
        return dropped

    def _drop_steps(self) -> bool:
        return self._drop(lambda: self._best.plan.steps, lambda kept: self._fails(self._best.plan.keeping(steps=kept)))

    def _drop[Item](self, items: Callable[[], Sequence[Item]], fails: Callable[[list[Item]], bool]) -> bool:
        """Try removing all items, then halves, quarters and so on down to single items."""
        dropped = False
        size = max(1, len(items()))
        while items() and not self._over:
            for piece in _pieces(items(), size):
                gone = set(map(id, piece))
                if fails([one for one in items() if id(one) not in gone]):
                    dropped = True
            if size == 1:
                break
            size = max(1, size // 2)
        return dropped


def _pieces[Item](items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    """Split into groups, last first, since items after the failure are rarely needed."""
    for start in reversed(range(0, len(items), size)):
        yield items[start : start + size]
