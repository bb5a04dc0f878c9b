"""An etcd keyspace as a copy of all keys per revision, and random operations on it."""

import operator

from msgspec.structs import replace

from kvstore.operations import Compare
from kvstore.operations.etcd import (
    Changed,
    CompareRange,
    KeyValue,
    NestedDone,
    NestedTxn,
    Range,
    Ranged,
    Remove,
    Update,
)

KEYS = [b"\0", b"a\0", b"m" * 600, b"m" * 601, b"\xff" * 4096, *(bytes([one]) for one in b"abcdefgxyz")]
LEASES = (7, 8)
FIELDS = ["version", "create_revision", "mod_revision", "value"]
OPERATORS = {"==": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}


def within(keys, start, end):
    return [keys[key] for key in sorted(keys) if start <= key and (not end or key < end)]


def ranged(keys, read, revision):
    found = items = within(keys, read.start, read.end)
    for at, bound in enumerate(read.filters or ()):
        field, holds = ("mod_revision", "create_revision")[at // 2], (operator.ge, operator.le)[at % 2]
        items = [one for one in items if not bound or holds(getattr(one, field), bound)]
    ranks = [] if read.count_only else sorted({getattr(one, read.sort) for one in items}, reverse=read.descending)
    items = [one for rank in ranks for one in items if getattr(one, read.sort) == rank]
    kept = [replace(one, value=b"") if read.keys_only else one for one in items[: read.limit or None]]
    return Ranged(revision, kept, len(found), len(kept) < len(items))


class Model:
    def __init__(self):
        self.revision, self.at = 1, {1: {}}

    def run(self, txn):
        """The result, or None if the transaction is refused."""
        self._keys, self._now = dict(self.at[self.revision]), self.revision
        try:
            done = self._step(txn)
        except KeyError:
            return None
        self.revision, self.at[self._now] = self._now, self._keys
        return done

    def _holds(self, compare):
        found = within(self.at[self.revision], compare.key, getattr(compare, "end", compare.key + b"\0"))
        holds = OPERATORS[compare.operator]
        if not found:
            return compare.target != "value" and holds(0, compare.operand)
        return all(holds(getattr(one, compare.target), compare.operand) for one in found)

    def _step(self, step):
        keys = self._keys
        if isinstance(step, NestedTxn):
            succeeded = all(map(self._holds, step.conditions))
            results = [self._step(one) for one in (step.then if succeeded else step.otherwise)]
            return NestedDone(self._now, succeeded, results)
        if isinstance(step, Range):
            return ranged(keys, step, self._now)
        if isinstance(step, Remove):
            gone = [keys.pop(one.key) for one in within(keys, step.start, step.end)]
            self._now = self.revision + 1 if gone else self._now
            return Changed(self._now, len(gone), gone if step.previous else [])
        value = keys[step.key].value if step.value is None else step.value
        lease = keys[step.key].lease if step.lease is None else step.lease
        if lease not in (0, *LEASES):
            raise KeyError(lease)
        old = keys.get(step.key)
        now = self._now = self.revision + 1
        keys[step.key] = KeyValue(
            step.key, value, now, old.create_revision if old else now, old.version + 1 if old else 1, lease
        )
        return Changed(now, 1, [old] if old and step.previous else [])


def random_bounds(rng):
    key = rng.choice(KEYS)
    return rng.choice([(key, key + b"\0"), (key, rng.choice(KEYS)), (key, b""), (b"", key)])


def random_range(rng, revision):
    read = Range(0, *random_bounds(rng), rng.randrange(4), 0, rng.random() < 0.2, rng.random() < 0.2)
    if rng.random() < 0.4:
        read.sort, read.descending = rng.choice(["key", *FIELDS]), rng.random() < 0.5
    if rng.random() < 0.2:
        read.filters = tuple(rng.choice([0, 0, revision - rng.randrange(8)]) for _ in range(4))
    return read


def random_txn(rng, revision, depth=0):
    def compare():
        (start, end), target = random_bounds(rng), rng.choice([*FIELDS, "lease"])
        test = target, rng.choice(list(OPERATORS)), b"1" if target == "value" else rng.choice([-1, 0, 1, 7, revision])
        return CompareRange(start, *test, end) if rng.random() < 0.5 else Compare(rng.choice(KEYS), *test)

    def step():
        roll, previous = rng.random(), rng.random() < 0.5
        if roll < 0.6:
            value, lease = rng.choice([None, *[b"", b"1", b"2"] * 3]), rng.choice([None, 9, *[0, *LEASES] * 5])
            return Update(rng.choice(KEYS), value, lease, previous)
        if roll < 0.67:
            return Remove(*random_bounds(rng), previous)
        return random_range(rng, revision) if roll < 0.85 or depth == 2 else random_txn(rng, revision, depth + 1)

    then, otherwise = ([step() for _ in range(rng.randrange(5))] for _ in range(2))
    return NestedTxn(0, [compare() for _ in range(rng.randrange(3))], then, otherwise)
