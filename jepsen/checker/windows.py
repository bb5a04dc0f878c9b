"""Computes the candidate operations for each step of search.py.

Required operations are ranked by return. While r is the first unplaced rank, the candidates are the operations called
before r returns.

Invariant: each open operation has its own bit, reused only after it returns, so masks are as wide as the peak
    concurrency.
Invariant: windows are computed lazily, so a search that fails early stays cheap.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from dataclasses import dataclass, field

from jepsen.checker.history import Operation


@dataclass(slots=True)
class Traits:
    """The model's properties of each effect, by effect number; see model.py."""

    observes: list[bool]
    at_once: list[bool]  # true for observers and for eager or absorbed effects
    eager: list[bool]
    resets: list[bool]


@dataclass(slots=True)
class Window:
    own: int  # the bit of the operation of this rank
    at_once: list[tuple[int, int, int]]  # (bit, effect, rank) of operations placed without branching, by return
    moving: tuple[int, ...]  # ranks of the open operations that may change the state, by return
    optional: int  # number of optional operations called before this rank returns
    resets_below: int  # number of resets among lower ranks
    resets: int  # bits of the open operations that reset
    groups: list[tuple[int, list[tuple[int, int]]]] | None = None
    """`moving` grouped as (effect, [(bit, rank)]). Groups are sorted by their first return, latest first."""


@dataclass(slots=True)
class _Sketch:
    """The inputs for computing a window."""

    at_once: tuple[int, ...]
    moving: tuple[int, ...]
    optional: int
    resets_below: int


@dataclass(slots=True)
class Windows:
    must: Sequence[Operation]  # by rank
    may: Sequence[Operation]  # optional operations, by call
    effects: Sequence[int]  # by rank
    traits: Traits
    bits: list[int] = field(default_factory=list)  # by rank
    _sketches: list[_Sketch] = field(default_factory=list)
    _windows: list[Window | None] = field(default_factory=list)

    def __post_init__(self) -> None:
        rank_of = {one.index: rank for rank, one in enumerate(self.must)}
        by_call = [rank_of[one.index] for one in sorted(self.must, key=lambda one: (one.call, one.index))]
        may_calls = [one.call for one in self.may]
        self.bits = [0] * len(self.must)
        self._windows = [None] * len(self.must)
        at_once: list[int] = []
        moving: list[int] = []
        free: list[int] = []
        width = called = resets_below = 0
        for rank, operation in enumerate(self.must):
            while called < len(by_call) and self.must[by_call[called]].call < operation.ret:
                opened = by_call[called]
                if not free:
                    free.append(1 << width)
                    width += 1
                self.bits[opened] = free.pop()
                if self.traits.at_once[self.effects[opened]]:
                    insort(at_once, opened)
                if not self.traits.observes[self.effects[opened]]:
                    insort(moving, opened)
                called += 1
            optional = bisect_left(may_calls, operation.ret)
            self._sketches.append(_Sketch(tuple(at_once), tuple(moving), optional, resets_below))
            for ranks in (at_once, moving):
                if ranks and ranks[0] == rank:
                    del ranks[0]
            free.append(self.bits[rank])
            resets_below += self.traits.resets[self.effects[rank]]

    def __len__(self) -> int:
        return len(self.must)

    def at(self, rank: int) -> Window:
        found = self._windows[rank]
        if found is None:
            sketch = self._sketches[rank]
            found = self._windows[rank] = Window(
                own=self.bits[rank],
                at_once=[(self.bits[other], self.effects[other], other) for other in sketch.at_once],
                moving=sketch.moving,
                optional=sketch.optional,
                resets_below=sketch.resets_below,
                resets=sum(self.bits[other] for other in sketch.moving if self.traits.resets[self.effects[other]]),
            )
        return found

    def groups(self, window: Window) -> list[tuple[int, list[tuple[int, int]]]]:
        if window.groups is None:
            groups: dict[int, list[tuple[int, int]]] = {}
            for rank in window.moving:
                groups.setdefault(self.effects[rank], []).append((self.bits[rank], rank))
            window.groups = list(reversed(groups.items()))
        return window.groups
