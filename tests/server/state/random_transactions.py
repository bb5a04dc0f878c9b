"""Random transactions on a few keys."""

import random

from kvstore.operations import Compare, Delete, DeleteRange, Found, Get, Put, RangeIs, Scan, Txn

KEYS = [b"a", b"a\0", b"b", b"c", b"d", b"e", b"f", b"g"]
Data = dict[bytes, Found]


def random_txn(rng: random.Random, data: Data) -> Txn:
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
        return rng.choice(
            [*[Put(0, key, rng.randbytes(4))] * 5, Get(0, key), Delete(0, key), DeleteRange(0, *span()), scan]
        )

    return Txn(0, [condition() for _ in range(rng.randrange(3))], branch(4), branch(2))


def keys_in(data: Data, start: bytes, end: bytes) -> list[bytes]:
    return sorted(key for key in data if key >= start and (key < end or not end))
