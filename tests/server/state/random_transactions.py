"""Random transactions on a few keys."""

import random

from kvstore.operations import Add, Compare, Delete, DeleteRange, Found, Get, Put, RangeIs, Scan, Txn

KEYS = [b"a", b"a\0", b"b", b"c", b"d", b"e", b"f", b"g"]
Data = dict[bytes, Found]


def random_value(rng: random.Random, *, counters: bool) -> bytes:
    """A counter is often close to a limit, and sometimes not a number."""
    if not counters or rng.random() < 0.1:
        return rng.randbytes(4)
    return b"%d" % rng.choice([0, 0, 2**63 - 1 - rng.randrange(12), -(2**63) + rng.randrange(12)])


def random_counter_txn(rng: random.Random, data: Data) -> Txn:
    """Mostly increments of a few keys, so that attempts share their locks."""

    def increments():
        return [Add(0, rng.choice(KEYS[::3]), rng.randint(-6, 6)) for _ in range(rng.randint(1, 3))]

    if rng.random() < 0.7:
        return Txn(0, [], increments())
    txn = random_txn(rng, data, counters=True)
    for branch in (txn.then, txn.otherwise):
        for add in increments():
            branch.insert(rng.randint(0, len(branch)), add)
    return txn


def random_txn(rng: random.Random, data: Data, *, counters: bool = False) -> Txn:
    def span():
        start, end = sorted(rng.choices(KEYS, k=2))
        return start, b"" if rng.random() < 0.15 else end

    def condition():
        if rng.random() < 0.5:
            return Compare(rng.choice(KEYS), "version", rng.choice(["==", "!=", "<", ">"]), rng.randrange(3))
        bounds = span()
        return RangeIs(*bounds, [(key, data[key].mod_revision) for key in keys_in(data, *bounds)])

    def branch(most):
        return [operation(rng.choice(KEYS)) for _ in range(rng.randint(0, most))]

    def operation(key):
        scan = Scan(0, *span(), rng.randint(1, 4), reverse=rng.random() < 0.5)
        put = Put(0, key, random_value(rng, counters=counters))
        return rng.choice([*[put] * 5, Get(0, key), Delete(0, key), DeleteRange(0, *span()), scan])

    return Txn(0, [condition() for _ in range(rng.randrange(3))], branch(4), branch(2))


def keys_in(data: Data, start: bytes, end: bytes) -> list[bytes]:
    return sorted(key for key in data if key >= start and (key < end or not end))
