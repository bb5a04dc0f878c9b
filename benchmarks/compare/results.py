"""What a run has measured, as values and as JSON, and the medians that are made of it.

Invariant: the JSON holds every turn as it was measured; whatever is printed or published is computed from it.
Invariant: a ratio compares two turns of one round; the median of the rounds' ratios is told, not a ratio of medians.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.compare.store import Outcome

MIXES, WEB, BULK = "mixes", "web", "bulk"  # phases; `mixes` on more keys is a cell like any other
OWN = "kvstore"


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """One store under one load. CPU is seconds, latencies are ms, `others` are cores that anybody else took."""

    phase: str
    store: str
    workload: str
    callers: int
    keys: int
    round: int
    operations: int
    seconds: float
    errors: int
    p50: float
    p99: float
    p999: float
    server_cpu: float
    client_cpu: float
    written: int
    others: float
    generator: str

    @property
    def rate(self) -> float:
        return self.operations / self.seconds

    @property
    def server_cpu_each(self) -> float:
        """Seconds of all servers for 1,000 operations."""
        return 1_000 * self.server_cpu / max(self.operations, 1)

    @property
    def client_cpu_each(self) -> float:
        return 1_000 * self.client_cpu / max(self.operations, 1)

    @property
    def written_each(self) -> float:
        """Bytes of all servers for one operation."""
        return self.written / max(self.operations, 1)

    @property
    def cell(self) -> Cell:
        return Cell(self.phase, self.workload, self.callers, self.keys)


@dataclass(frozen=True, slots=True, order=True)
class Cell:
    """What is asked, whoever answers."""

    phase: str
    workload: str
    callers: int
    keys: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MemorySample:
    """Bytes of a store's largest process."""

    store: str
    when: str
    anonymous: int
    resident: int


@dataclass(slots=True, kw_only=True)
class Run:
    taken: str
    mode: str
    machine: dict[str, Any]
    stores: dict[str, str] = field(default_factory=dict)  # versions
    skipped: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    turns: list[Turn] = field(default_factory=list)
    memory: list[MemorySample] = field(default_factory=list)
    failover: dict[str, list[float]] = field(default_factory=dict)  # seconds

    def cells(self, phase: str) -> list[Cell]:
        """In the order in which they were measured."""
        return list(dict.fromkeys(turn.cell for turn in self.turns if turn.phase == phase))

    def of(self, store: str, cell: Cell) -> list[Turn]:
        return [turn for turn in self.turns if turn.store == store and turn.cell == cell]

    def median(self, store: str, cell: Cell, figure: Callable[[Turn], float]) -> float | None:
        figures = [figure(turn) for turn in self.of(store, cell)]
        return statistics.median(figures) if figures else None

    def ratio(self, cell: Cell, peer: str, figure: Callable[[Turn], float], *, of: str = OWN) -> float | None:
        """Of `of` to the peer; None where a round has not both, or the peer's is nothing."""
        theirs = {turn.round: figure(turn) for turn in self.of(peer, cell)}
        ratios = [figure(turn) / theirs[turn.round] for turn in self.of(of, cell) if theirs.get(turn.round)]
        return statistics.median(ratios) if ratios else None


def turn_of(outcome: Outcome, *, cell: Cell, store: str, round: int, others: float) -> Turn:
    return Turn(
        phase=cell.phase,
        store=store,
        workload=cell.workload,
        callers=cell.callers,
        keys=cell.keys,
        round=round,
        operations=outcome.operations,
        seconds=round_to(outcome.seconds),
        errors=outcome.errors,
        p50=round_to(outcome.p50),
        p99=round_to(outcome.p99),
        p999=round_to(outcome.p999),
        server_cpu=round_to(outcome.servers.cpu),
        client_cpu=round_to(outcome.client_cpu),
        written=outcome.servers.written,
        others=round_to(others),
        generator=outcome.generator,
    )


def round_to(number: float) -> float:
    return round(number, 4)


def write(run: Run, path: Path) -> None:
    """One line a turn, so that a change of the file can be read."""
    content = asdict(run)
    turns = content.pop("turns")
    head = json.dumps(content, indent=1)[:-2]
    lines = ",\n".join("  " + json.dumps(turn) for turn in turns)
    new = path.with_suffix(".new")
    new.write_text(f'{head},\n "turns": [\n{lines}\n ]\n}}\n')
    new.replace(path)


def read(path: Path) -> Run:
    content = json.loads(path.read_text())
    turns = [Turn(**turn) for turn in content.pop("turns")]
    memory = [MemorySample(**told) for told in content.pop("memory")]
    return Run(**content, turns=turns, memory=memory)
