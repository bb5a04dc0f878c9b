"""The sizes of a run."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.parts import Rounds


@dataclass(frozen=True, kw_only=True)
class Sizes(Rounds):
    latency_puts: int
    watchers: int
    bursts: tuple[tuple[int, int], ...]  # callers and puts of each fan-out sample
    idle_watches: int
    idle_seconds: float
    expiring_keys: int
    expiry_seconds: float  # from the first put to the common deadline
    disk_seconds: float


SIZES = {
    "full": Sizes(
        rounds=4,
        latency_puts=300,
        watchers=1_000,
        bursts=((1, 100), (64, 512)),
        idle_watches=10_000,
        idle_seconds=1.2,
        expiring_keys=100_000,
        expiry_seconds=12,
        disk_seconds=30,
    ),
    "smoke": Sizes(
        rounds=2,
        latency_puts=10,
        watchers=20,
        bursts=((1, 5), (64, 64)),
        idle_watches=50,
        idle_seconds=0.1,
        expiring_keys=1_500,
        expiry_seconds=4,
        disk_seconds=1,
    ),
}
