"""Random operations on many keys, for each kind of shard."""

from kvstore.operations import (
    Batch,
    Cas,
    Compare,
    Delete,
    DeleteRange,
    Item,
    LeasedPut,
    Put,
    Restore,
    TimedPut,
    TimedRestore,
    Txn,
)
from kvstore.operations.etcd import NestedTxn, Remove, Update

LEASE = 7
KEYS = [b"k%03d" % number for number in range(300)]
KINDS = ("native", "etcd", "no history")


def random_keys(rng):
    """Neighbours or scattered ones, often repeated, and seldom a long one."""
    first, count = rng.randrange(len(KEYS)), rng.choice([1, 8, 9, 40])
    keys = rng.choice([KEYS[first : first + count], rng.sample(KEYS, count), rng.choices(KEYS[first:], k=count)])
    return [*keys, b"k1" + bytes(600)] if rng.random() < 0.05 else keys


def random_value(rng):
    return rng.randbytes(rng.choice([0, 3, 3, 3, 3, 40]))


def random_operations(rng, kind, revision, *, lifetimes):
    keys = random_keys(rng)
    puts = [Put(0, key, random_value(rng)) for key in keys]
    items = [Item(key, random_value(rng), rng.randint(1, revision + 9), 1, 2) for key in keys]
    updates = [Update(key, random_value(rng)) for key in dict.fromkeys(keys)]
    exists = Compare(keys[0], "version", ">", 0)
    choices = [
        *[puts] * 4,
        [Batch(0, puts)],
        [Batch(0, [*puts, Delete(0, keys[0]), Cas(0, keys[-1], b"", 0)])],
        [Txn(0, [exists], puts, [*puts, DeleteRange(0, min(keys), max(keys) + b"\0"), puts[0]])],
        [DeleteRange(0, min(keys), b"", rng.choice([3, 30]))],
        [rng.choice([Restore(0, b"", revision + 9, items), Put(0, keys[0], b"")])],
    ]
    if kind == "etcd":
        choices.append([NestedTxn(0, [exists], updates, [Remove(min(keys), max(keys))])])
    if lifetimes:
        ttls_ms = [rng.choice([0, 10**6]) for _ in items]
        timed = [TimedPut(0, keys[0], b"", 10**6), Txn(0, [], [LeasedPut(0, keys[-1], b"", LEASE)])]
        choices += [timed, [TimedRestore(0, b"", revision + 9, items, ttls_ms)]]
    return rng.choice(choices)
