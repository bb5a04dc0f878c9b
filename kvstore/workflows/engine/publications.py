"""Decides which of the values that a run's code publishes are written. They use no journal entries.

Invariant: a value is queued behind the entries that preceded it, and ahead of later ones. A replay therefore repeats
           only stored values, except after the journal's last outcome, where the stored stamp decides.
"""

from collections.abc import Callable, Mapping

from kvstore.client import Put
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import PUBLISHED_MAX
from kvstore.runs.records import Diagnosis, Published, Run, encode
from kvstore.runs.transitions import Transition
from kvstore.workflows.engine.scheduler import CannotContinue
from kvstore.workflows.errors import PayloadTooLarge

_TOO_MANY = f"a run can publish under {PUBLISHED_MAX} names at most: put related values in one dict"


class Publications:
    def __init__(self, run: Run, keys: RunKeys) -> None:
        self.stamps: dict[str, tuple[int, int, int]] = {}  # of each name's last value
        self.wake: Callable[[], object] = lambda: None  # makes the execution call `from_steps`; safe on any thread
        self._run = run
        self._keys = keys
        self._offered: dict[str, bytes] = {}
        self._woken = False

    def offer(self, name: str, value: bytes) -> None:
        """Take a step's value, on any thread. It replaces one that is not queued yet."""
        if not self._admit(name):
            raise PayloadTooLarge(_TOO_MANY)
        self._offered[name] = value
        if not self._woken:
            self._woken = True
            self.wake()

    def from_steps(self, order: int) -> list[Transition]:
        self._woken = False
        return [self._write(name, self._offered.pop(name), order) for name in list(self._offered)]

    def from_workflow(self, values: Mapping[str, tuple[bytes, int]], order: int, *, replayed: bool) -> list[Transition]:
        """Each value comes with the order of the last outcome before it. `order` is that of the last one so far."""
        plans = []
        for name, (value, after) in values.items():
            if replayed and name in self.stamps and (after < order or self.stamps[name] >= self._stamp(after)):
                continue
            if not self._admit(name):
                raise CannotContinue(Diagnosis(_TOO_MANY))
            self._offered.pop(name, None)
            plans.append(self._write(name, value, after))
        return plans

    def _admit(self, name: str) -> bool:
        if len(self.stamps) < PUBLISHED_MAX:
            self.stamps.setdefault(name, self._stamp(0))
        return name in self.stamps

    def _stamp(self, order: int) -> tuple[int, int, int]:
        return self._run.generation, self._run.retries, order

    def _write(self, name: str, value: bytes, order: int) -> Transition:
        stamp = self.stamps[name] = self._stamp(order)
        return Transition([], [Put(0, self._keys.published(name), encode(Published(value, stamp)))])
