"""Set and counter workloads built on read-modify-write with compare-and-set.

A write that is applied twice, or despite a failed condition, permanently duplicates or loses an update.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from jepsen.checker import set_check
from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, NotDone, Workload
from jepsen.workloads.recorder import Answer, Op
from kvstore.base.errors import Conflict
from kvstore.client import Client

KEYS_AT_ONCE = 4
CHANGES_PER_KEY = 120


class Growing(Workload):
    """Base class of the workloads that keep one JSON value per key and update it with a single function."""

    read = "read"
    change = "add"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._keys = list(range(KEYS_AT_ONCE))
        self._changes = [0] * KEYS_AT_ONCE
        self._newest = KEYS_AT_ONCE
        self._count = 0

    def next(self) -> Op:
        place = self.rng.randrange(KEYS_AT_ONCE)
        if self._changes[place] > CHANGES_PER_KEY:
            self._keys[place], self._changes[place] = self._newest, 0
            self._newest += 1
        if self.rng.random() < 0.4:
            return Op(self.read, self._keys[place])
        self._changes[place] += 1
        self._count += 1
        return Op(self.change, self._keys[place], self.argument(self._count))

    def argument(self, number: int) -> Any:
        """Return the argument of the change with this number."""
        return number

    def final(self) -> Sequence[Op]:
        return [Op(self.read, key) for key in range(self._newest)]

    async def update(self, client: Client, op: Op, change: Callable[[Any], Any]) -> Any:
        """Read the value, write its successor with compare-and-set, and return the new value. Raises KVError."""
        key = f"{self.name}/{op.key}"
        record = await client.get_record(key)
        new = change(None if record is None else msgspec.json.decode(record.value))
        data = msgspec.json.encode(new)
        try:
            if record is None:
                await client.cas(key, data, absent=True)
            else:
                await client.cas(key, data, revision=record.mod_revision)
        except Conflict as error:
            raise NotDone(f"late: {error.message}") from None
        return new

    async def value(self, client: Client, op: Op) -> Any:
        data = await client.get(f"{self.name}/{op.key}")
        return None if data is None else msgspec.json.decode(data)


class Set(Growing):
    """Adds elements to sets. Every added element must be present exactly once."""

    name = "set"
    model = "set"

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == self.read:
            return await self.value(client, op) or []
        await self.update(client, op, lambda elements: [*(elements or []), op.value])
        return op.value

    def judge(self, history: History) -> Judgement:
        """Check linearizability, and count the outcome of each element to show what went wrong."""
        judgement = super().judge(history)
        counts = set_check.count(history)
        if not counts.valid:
            judgement.valid = False  # even if the search ran out of time
            judgement.lines += list(counts.lines())[1:]
        judgement.numbers |= counts.numbers()
        return judgement


class Counter(Growing):
    """Increments counters. `incr` returns the new sum."""

    name = "counter"
    model = "counter"
    change = "incr"

    def argument(self, number: int) -> Any:
        return number % 5 + 1

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == self.read:
            return await self.value(client, op) or 0
        return await self.update(client, op, lambda total: (total or 0) + op.value)
