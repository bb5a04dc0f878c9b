"""Draws a run's cluster size, timing, reliability and kinds of fault.

Each seed disables some features, which makes rare combinations more likely (swarm testing, Groce et al.).

Invariant: the result depends only on the seed and the requested workloads and faults.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from jepsen.faults.catalogue import COPIES
from jepsen.workloads import WORKLOADS

RESHARDING = ("split", "merge")


@dataclass(frozen=True, slots=True)
class Swarm:
    """Time units are in the field names. Pairs are (minimum, maximum)."""

    seed: int
    workloads: tuple[str, ...]
    nemeses: tuple[str, ...]
    nodes: int
    clients: int  # per workload
    rate: float  # operations per second per workload
    fault_seconds: float
    pause_seconds: tuple[float, float]  # between two faults in one slot
    faults_at_once: int
    latency_seconds: tuple[float, float]
    loss: float
    disk_seconds: tuple[float, float]
    skew_ms: int
    tick_ms: int
    heartbeat_ms: int
    election_ms: int
    flush_ms: int
    read_mode: str
    shards: int = 1  # user shards created before the fault phase
    of_workloads: tuple[str, ...] = ()  # the workloads to draw from
    of_nemeses: tuple[str, ...] = ()
    small_buffers: bool = False  # see buffers.py
    eager_resolver: bool = False  # during the fault phase, nodes abort commits whose coordinator is still active
    reshards: bool = False  # RESHARDING faults run throughout, in a slot of their own
    permanent: tuple[str, ...] = ()  # the faults to draw from for the progress phase; without any, there is none
    copies: tuple[str, ...] = ()  # faults of that group, which run in a slot of their own

    def text(self) -> str:
        """A one-line summary."""
        latency_ms = self.latency_seconds[1] * 1_000
        return (
            f"{self.nodes} nodes, {self.shards} shards, {'+'.join(self.workloads)} under "
            f"{', '.join(self.nemeses + self.copies) or 'nothing'}, election {self.election_ms} ms, "
            f"latency to {latency_ms:g} ms, loss {self.loss:g}, reads by {self.read_mode}"
        )


def draw(seed: int, workloads: Sequence[str], nemeses: Sequence[str]) -> Swarm:
    """Draw one workload, a subset of the nemeses, and one of those in COPIES, which change no other choice."""
    drawn = _draw(seed, workloads, [name for name in nemeses if name not in COPIES])
    copies = [name for name in nemeses if name in COPIES]
    chosen = (random.Random(f"copies {seed}").choice(copies),) if copies else ()
    return replace(drawn, of_nemeses=tuple(nemeses), copies=chosen)


def _draw(seed: int, workloads: Sequence[str], nemeses: Sequence[str]) -> Swarm:
    rng = random.Random(f"swarm {seed}")
    count = rng.randint(1, len(nemeses)) if nemeses else 0
    chosen = set(rng.sample(list(nemeses), count))
    tick_ms, heartbeat_ms, election_ms = rng.choice(((50, 100, 1_000), (50, 100, 500), (20, 40, 300)))
    latency = rng.choice((0.0005, 0.002, 0.01, 0.03))
    disk = rng.choice((0.001, 0.003, 0.02))
    drawn = Swarm(
        seed=seed,
        workloads=(rng.choice(list(workloads)),),
        nemeses=tuple(name for name in nemeses if name in chosen),
        nodes=rng.choice((3, 3, 3, 5)),
        clients=rng.choice((3, 5, 8)),
        rate=rng.choice((15.0, 30.0, 60.0)),
        fault_seconds=rng.uniform(10.0, 25.0),
        pause_seconds=rng.choice(((0.1, 1.0), (0.2, 4.0))),
        faults_at_once=rng.choice((1, 1, 2, 3)),
        latency_seconds=(latency / 4, latency),
        loss=rng.choice((0.0, 0.0, 0.001, 0.01)),
        disk_seconds=(disk / 4, disk),
        skew_ms=rng.choice((0, 100, 60_000)),
        tick_ms=tick_ms,
        heartbeat_ms=heartbeat_ms,
        election_ms=election_ms,
        flush_ms=rng.choice((300, 1_000, 5_000)),
        read_mode=rng.choice(("index", "index", "lease")),
        shards=rng.choice((1, 1, 2, 3, 5)),
        of_workloads=tuple(workloads),
        small_buffers=rng.random() < 0.5,
        eager_resolver=rng.random() < 0.25,
    )
    workload = WORKLOADS[drawn.workloads[0]]
    drawn = replace(drawn, fault_seconds=drawn.fault_seconds * workload.duration)
    if workload.harmless_faults and rng.random() < 0.5:
        drawn = replace(drawn, nemeses=tuple(name for name in nemeses if name in workload.harmless_faults))
    if workload.keyspaces:  # it leaves `default` empty
        return replace(drawn, shards=1, fault_seconds=drawn.fault_seconds * 0.6)
    if workload.split_keys():  # these cost more per second: run them briefly, with dense faults
        reshards = set(RESHARDING) <= set(nemeses) and rng.random() < 0.6
        return replace(drawn, fault_seconds=drawn.fault_seconds * 0.45, pause_seconds=(0.1, 1.0), reshards=reshards)
    return drawn


def from_json(read: Mapping[str, Any]) -> Swarm:
    """Rebuild from the JSON form of `dataclasses.asdict`. Raises TypeError."""
    fields: dict[str, Any] = {name: tuple(value) if isinstance(value, list) else value for name, value in read.items()}
    return Swarm(**fields)
