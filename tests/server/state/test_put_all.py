"""A PutAll makes the changes of the NestedTxn that it stands for, within the same limits."""

import random

import pytest

from kvstore.base.errors import Code, DamagedRecord, Invalid, TooLarge
from kvstore.base.limits import MIB, Limits
from kvstore.operations import TimedPut, decode_mutations, encode
from kvstore.operations.etcd import PutAll, Update
from kvstore.server.state.apply import ANSWERS_TOO_LARGE
from kvstore.server.state.change_limits import CHANGES_TOO_LARGE
from kvstore.server.state.change_log import CHANGE_BYTES, REVISION_BYTES_MAX
from kvstore.server.state.etcd_refusals import WRONG_KEYSPACE
from tests.server.state.etcd_model import LEASES
from tests.server.state.etcd_shard import configured, txn
from tests.server.state.machine import codes

KEYS = [b"k%02d" % number for number in range(60)]


def as_put_all(keys, values):
    return PutAll(0, keys, values)


def as_nested(keys, values):
    return txn(*map(Update, keys, values))


def trace(seed, operation_of):
    """The events in etcd's order, and all records with the history."""
    rng, machine, seen = random.Random(seed), configured(), []
    machine.state.observer = seen.append
    for step in range(150):
        keys = rng.sample(KEYS, rng.choice([1, 2, 8, 20]))
        keys = sorted(keys) if rng.random() < 0.5 else keys
        (result,) = machine.plain(operation_of(keys, [rng.randbytes(rng.randrange(4)) for _ in keys]))
        seen.append(getattr(result, "revision", result))
        if step > 30 and rng.random() < 0.5:
            key = rng.choice(KEYS)
            machine.plain(rng.choice([TimedPut(0, key, b"", 60_000), txn(Update(key, b"", LEASES[0]))]))
    return seen, machine.dump()


@pytest.mark.parametrize("seed", range(3))
def test_a_random_log_leaves_the_same_state(seed):
    assert trace(seed, as_put_all) == trace(seed, as_nested)


@pytest.mark.parametrize("operation_of", [as_put_all, as_nested])
@pytest.mark.parametrize("excess", [0, 1])
def test_the_replaced_values_count_towards_the_limit_on_changes(operation_of, excess):
    machine, keys = configured(), KEYS[:12]
    room = REVISION_BYTES_MAX - sum(CHANGE_BYTES + len(key) + 1 for key in keys)
    for key in keys:
        machine.plain(txn(Update(key, bytes(MIB if key != keys[-1] else room - 11 * MIB + excess))))
    before = machine.dump()[:1_000], machine.state.revision
    (result,) = machine.plain(operation_of(keys, [b"v"] * len(keys)))
    assert (result is CHANGES_TOO_LARGE) == bool(excess)
    assert ((machine.dump()[:1_000], machine.state.revision) == before) == bool(excess)


def test_an_entry_reads_no_more_after_a_refusal():
    machine = configured()
    for key in KEYS[:13]:
        machine.plain(txn(Update(key, bytes(MIB))))
    large = PutAll(0, KEYS[:13], [b""] * 13)
    assert machine.plain(large, large) == [CHANGES_TOO_LARGE, ANSWERS_TOO_LARGE]


def test_a_retry_gets_the_first_result():
    machine, puts = configured(), PutAll(1, KEYS, KEYS)
    assert machine.do(puts) == machine.do(puts) == [machine.state.revision]
    assert machine.state.get(KEYS[0]).version == 1


def test_another_keyspace_refuses_it():
    results = configured(etcd=False).plain(PutAll(0, KEYS, KEYS))
    assert (results, codes(results)) == ([WRONG_KEYSPACE], [Code.INVALID])


@pytest.mark.parametrize(
    ("keys", "values", "error"),
    [
        ([], [], Invalid),
        ([b"a", b"b"], [b""], Invalid),
        ([b"a", b"a"], [b"", b""], Invalid),
        ([b"a", b""], [b"", b""], Invalid),
        ([b"a", bytes(4_097)], [b"", b""], TooLarge),
        ([b"a", b"b"], [b"", bytes(MIB + 1)], TooLarge),
        ([b"%d" % number for number in range(1_025)], [b""] * 1_025, TooLarge),
    ],
)
def test_a_leader_refuses_a_malformed_one(keys, values, error):
    with pytest.raises(error):
        decode_mutations(encode([PutAll(0, keys, values)]), Limits())


@pytest.mark.parametrize(("keys", "values"), [([], []), ([b"a"], []), ([b"a", b""], [b"", b""])])
def test_a_replica_applies_no_malformed_one(keys, values):
    with pytest.raises(DamagedRecord):
        configured().plain(PutAll(0, keys, values))
