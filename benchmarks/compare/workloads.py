"""What every store is asked: the mixes of `kvctl bench`, on keys of 16 bytes and values of 100.

Invariant: two stores that get the same workload, turn and seed are asked for the same keys in the same order.
Invariant: a scan's keys all exist, so that every store has to find as many as were asked for.
Invariant: a key that a turn inserts has never been inserted before: one store creates, another one would overwrite.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from math import gcd

from kvstore.cli.benchmark.workloads import WORKLOADS as MIXES
from kvstore.cli.benchmark.workloads import Kind, Operation, Plan, Workload

VALUE_BYTES = 100
KEY_FORMAT = b"key:%012d"  # 16 bytes, the format of redis-benchmark's keys
SCAN_KEYS = 100
VALUES = 64  # different values in rotation
FRESH = 10_000_000  # inserted keys of turn t begin at t + 1 times this
SCATTER = 618_033  # 1,000,000 keys divided by the golden ratio, and coprime to every power of ten

WORKLOADS = {
    **{name: MIXES[name] for name in ("put", "get")},
    "mixed": Workload("mixed", ((Kind.READ, 0.95), (Kind.UPDATE, 0.05)), "uniform", "95 % reads, 5 % writes"),
    **{f"ycsb-{letter}": MIXES[f"ycsb-{letter}"] for letter in "abcdef"},
    "scan": Workload("scan", ((Kind.SCAN, 1.0),), "uniform", "scans of 100 keys"),
}


def key_of(number: int) -> bytes:
    return KEY_FORMAT % number


def values(seed: int = 1) -> list[bytes]:
    rng = random.Random(seed)
    return [rng.randbytes(VALUE_BYTES) for _ in range(VALUES)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Spec:
    """One turn's load. `turn` is its number in the run, the same for all stores."""

    workload: str
    callers: int
    keys: int  # that exist before
    seconds: float
    warmup: float
    turn: int

    def operations(self) -> Iterator[Operation]:
        """Endless."""
        workload = WORKLOADS[self.workload]
        if all(kind in (Kind.READ, Kind.UPDATE) for kind, _ in workload.shares):  # only keys that exist, as they are
            return Plan(workload, self.keys, workload.distribution, random.Random(self.turn), key_of).operations()
        return self._operations(workload)

    def _operations(self, workload: Workload) -> Iterator[Operation]:
        plan = Plan(workload, self.keys, workload.distribution, random.Random(self.turn))
        shift = FRESH * (self.turn + 1)
        for kind, name, keys in plan.operations():
            number = int(name[-12:])
            if number >= self.keys:
                if kind is Kind.READ:  # the newest inserts are still under way
                    number = max(number - self.callers, self.keys - 1)
                number += shift if number >= self.keys else 0
            elif kind is Kind.SCAN:
                keys = SCAN_KEYS if workload.name == "scan" else keys
                number = min(number, self.keys - keys)
            yield kind, KEY_FORMAT % number, keys


def scan_end(start: bytes, keys: int) -> bytes:
    """The key behind the last one of a scan of consecutive numbers."""
    return KEY_FORMAT % (int(start[4:]) + keys)


def scattered(total: int, first: int, count: int) -> list[bytes]:
    """The keys at `count` places from `first` on of a bulk load of `total` keys: each key is at one place."""
    assert gcd(SCATTER, total) == 1, f"{total} keys cannot be scattered"
    return [KEY_FORMAT % (place * SCATTER % total) for place in range(first, min(first + count, total))]


def batches(total: int, count: int) -> Iterator[list[tuple[bytes, bytes]]]:
    """All keys of a bulk load, scattered, with their values: `count` at a time."""
    content = values()
    for first in range(0, total, count):
        yield [(key, content[key[-1] % VALUES]) for key in scattered(total, first, count)]
