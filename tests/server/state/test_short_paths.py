"""Each short path of apply gives the same result as the general code that it bypasses."""

import random

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KEY_BYTES_MAX
from kvstore.base.shards import user_bounds
from kvstore.operations import Compare, Delete, Get, LeasedPut, Put, TimedPut, Txn
from kvstore.operations.clipping import fits
from kvstore.operations.etcd import NestedTxn, Range, Remove, Update
from kvstore.operations.snapshots import PinCut
from kvstore.server.state import history, nested
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.conditional import Evaluation
from kvstore.server.state.history import History, Settings
from kvstore.server.state.maintenance import Compact, Configure
from kvstore.server.state.shard_meta import StateLimits
from tests.server.state.etcd_model import LEASES
from tests.server.state.etcd_shard import configured
from tests.server.state.histories import AMPLE, KEYS, Keyspace
from tests.server.state.machine import Machine, descriptor, write


def random_txn(rng):
    def branch():
        keys = rng.choices(KEYS, k=rng.randrange(3))
        return [rng.choice([Put(0, key, b"1"), Put(0, key, b"2"), Delete(0, key), Get(0, key)]) for key in keys]

    keys = rng.choices(KEYS, k=rng.randrange(2))
    return Txn(0, [Compare(key=key, target="value", operator="==", operand=b"1") for key in keys], branch(), branch())


def fail_entry(space, shard):
    """An entry that changes data, timers and history before it meets an undecodable step."""
    version, key = shard.descriptor.version, user_bounds(shard.descriptor)[0] + b"\1"
    puts = write(TimedPut(0, key, b"lost", 5), session=b"", version=version)
    commands = [puts, Maintain.of(version, [Compact(1)]), puts, Maintain.of(version, ["unknown"])]
    with pytest.raises(DamagedRecord):
        shard.apply_entry(shard.applied_index + 1, 1, space.stamp, list(map(DecodedWrite.decode, commands)))


def trace(seed, *, failures, pins):
    """The results of a random log, and shard images taken rarely enough for growth to accumulate."""
    rng, space, seen = random.Random(seed), Keyspace(Settings(1, 400, 12_000)), []
    for step in range(600):
        shard, roll = space.owner(key := rng.choice(KEYS)), rng.randrange(200)
        if roll == 0:
            space.split(key)
        elif roll == 1 and len(space.shards) > 1:
            space.merge(0)
        elif roll == 2:
            space.maintain(shard, Configure(Settings(step, rng.choice([0, 90, 10**6]), rng.choice([6_000, 10**6]))))
        elif roll < 6 and pins:
            pin = bytes([rng.randrange(2)]) * 16
            space.do(shard, PinCut(0, *user_bounds(shard.descriptor), rng.choice([0, 40, 400, 400]), pin, True))
        elif roll < 14:
            seen.append(shard.image())
        elif roll < 20:
            if failures:
                fail_entry(space, shard)
        else:
            seen.append(space.do(shard, random_txn(rng) if roll < 80 else Put(0, key, bytes(rng.randrange(40)))))
    return seen, space.changes, [shard.image() for shard in space.shards]


@pytest.mark.parametrize("pins", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_deferred_history_and_planned_puts_leave_the_same_state(seed, pins, monkeypatch):
    monkeypatch.setattr(history, "PINNED_BYTES_MAX", 30_000)
    short = trace(seed, failures=True, pins=pins)
    monkeypatch.setattr(History, "headroom", lambda *_: (0, 0, 0))
    monkeypatch.setattr(Evaluation, "plan", Evaluation._plan_steps)
    assert short == trace(seed, failures=False, pins=pins)


def test_a_pin_keeps_the_short_path_even_beyond_the_size_limit(monkeypatch):
    space, calls, extended = Keyspace(Settings(1, 10**9, 64_000)).activate(), [], History.extended
    monkeypatch.setattr(History, "extended", lambda *args, **named: calls.append(1) or extended(*args, **named))
    shard = space.shards[0]
    space.do(shard, PinCut(0, b"", b"", 60_000, bytes(16), True))
    for _ in range(2_000):
        space.do(shard, Put(0, b"a", b"1"))
    assert shard.history.size > 2 * 64_000
    assert len(calls) < 200


@pytest.mark.parametrize("bounds", [(b"", b""), (b"a\0", b"d"), (b"b", b""), (b"", b"a\0")])
def test_a_txn_of_plain_steps_is_simple_exactly_if_it_fits(bounds):
    machine, rng = Machine(shard=descriptor(*bounds)), random.Random(1)
    machine.entry(Maintain.of(1, [Configure(AMPLE)]))
    for _ in range(200):
        txn = random_txn(rng)
        has_steps = bool(txn.conditions or txn.then or txn.otherwise)
        assert machine.state.are_simple(1, [txn]) == (has_steps and fits(txn, *bounds))


def test_operations_that_a_gate_may_refuse_are_not_simple():
    machine, put = Machine(), Put(0, b"k", b"v")
    assert machine.state.are_simple(1, [put])
    assert not machine.state.are_simple(2, [put])
    assert not machine.state.are_simple(1, [Txn(0, [], [put], [])])  # not activated
    machine.entry(Maintain.of(1, [Configure(AMPLE)]))
    for gated in (Put(0, bytes(KEY_BYTES_MAX + 1), b""), TimedPut(0, b"k", b"", 5), LeasedPut(0, b"k", b"", 7)):
        assert not machine.state.are_simple(1, [put, gated])
        assert not machine.state.are_simple(1, [Txn(0, [], [put], [gated])])


@pytest.mark.parametrize("ttl_ms", range(150, 154))
def test_the_short_path_drops_history_at_the_entry_where_its_pin_expires(ttl_ms):
    space = Keyspace(Settings(1, 10**9, 10_000)).activate()
    shard = space.shards[0]
    space.do(shard, PinCut(0, b"", b"", ttl_ms, bytes(16), True))
    for _ in range(ttl_ms - 1):  # one per millisecond
        space.do(shard, Put(0, b"a", b"1"))
    assert shard.history.size > 10_000
    space.do(shard, Put(0, b"a", b"1"))
    assert (shard.history.pins, shard.history.size <= 10_000) == ((), True)


def conditional_puts(seed):
    """The results, budgets and records after a random log in which an entry's budget often runs out."""
    rng, machine, seen = random.Random(seed), configured(Machine(StateLimits(result_bytes_max=900))), []

    def transaction():
        key, other = rng.choices([b"a", b"b"], k=2)
        target = rng.choice(["mod_revision", "create_revision", "version", "value", "lease"])
        operand = rng.choice([b"", b"v"]) if target == "value" else rng.choice([0, 1, machine.state.revision])
        condition = Compare(rng.choice([key, key, other]), target, rng.choice(["==", "!=", "<", ">"]), operand)
        value, lease = rng.choice([b"", b"v", bytes(700), None]), rng.choice([0, 0, 0, 0, None, LEASES[0]])
        then = Remove(key, key + b"\0") if rng.random() < 0.15 else Update(key, value, lease, rng.random() < 0.1)
        return NestedTxn(0, [condition], [then], [Range(0, key, key + b"\0")])

    for _ in range(400):
        seen += [machine.plain(*[transaction() for _ in range(rng.randint(1, 9))]), machine.state._executor.budget]
    return seen, machine.state.image(), machine.store.scan(b"", b"\xff" * 9, limit=10**6, bytes_max=10**9)


@pytest.mark.parametrize("seed", range(3))
def test_a_conditional_put_of_etcd_leaves_the_same_state(seed, monkeypatch):
    taken, replace_if = [], nested._replace_if
    monkeypatch.setattr(nested, "_replace_if", lambda *args: taken.append(replace_if(*args)) or taken[-1])
    short = conditional_puts(seed)
    assert sum(map(bool, taken)) > 100
    monkeypatch.setattr(nested, "_replace_if", lambda *_: None)
    assert short == conditional_puts(seed)
