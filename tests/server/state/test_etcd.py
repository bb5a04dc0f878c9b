"""The operations of etcd keyspaces on one shard: against a model, at their limits, and as bytes."""

import asyncio
import contextlib
import random

import pytest
from msgspec.structs import replace

from kvstore.base.errors import Code, Invalid, TooLarge
from kvstore.base.limits import MIB, Limits
from kvstore.operations import Change, Compare, Failure, Put, decode_mutations, decode_reads, encode
from kvstore.operations.etcd import (
    FUTURE_REVISION,
    NOT_ETCD,
    Changed,
    CompactTo,
    CompareRange,
    Describe,
    Described,
    KeyValue,
    NestedDone,
    NestedTxn,
    Range,
    Ranged,
    Remove,
    Update,
)
from kvstore.operations.two_phase import Attempt, Prepare
from kvstore.server.service.lease_owners import owned_operations, set_owner
from kvstore.server.state import change_log, etcd_reads, history_reads, nested, overlay
from kvstore.server.state.change_limits import CHANGES_TOO_LARGE
from kvstore.server.state.change_log import change_bytes
from kvstore.server.state.command import Split
from kvstore.server.state.conditional import READS_TOO_MUCH
from kvstore.server.state.etcd_refusals import TOO_MANY_RANGES
from kvstore.server.state.leases import NOT_OWNER
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.split import ONE_SHARD
from kvstore.storage.state import interval_counts
from tests.server.state.etcd_model import Model, random_range, random_txn, ranged
from tests.server.state.etcd_shard import ALL, configured, read, read_all_parts, txn
from tests.server.state.machine import GROUP, PREFIX, STAMP, Machine, codes
from tests.server.state.stores import load
from tests.storage.backends import LmdbBackend, MemoryBackend, durable


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
async def test_random_operations_match_the_model_on_any_store(seed, tmp_path, monkeypatch):
    if seed:  # small steps, so that every kind of cursor occurs
        monkeypatch.setattr(etcd_reads, "PAGE_KEYS", 3)
        monkeypatch.setattr(etcd_reads, "COUNT_KEYS", 1 + seed % 4)
        monkeypatch.setattr(overlay, "OVERLAY_BYTES_MAX", seed * 3_000)
        monkeypatch.setattr(history_reads, "READ_BYTES_MAX", 5_000)
    rng, model, real, fake, oldest = random.Random(seed), Model(), Machine(), configured(), 1
    loop = asyncio.get_running_loop()
    with contextlib.closing(LmdbBackend(loop, tmp_path) if seed % 2 else MemoryBackend(loop)) as backend:
        store = backend.state()
        await durable(lambda done: store.create_shard(GROUP, real.store.images[GROUP], done))
        real.state = load(store)
        configured(real)
        for step in range(120):
            operations = [random_txn(rng, model.revision) for _ in range(2)]
            results = real.plain(*decode_mutations(encode(operations), Limits()))
            assert results == fake.plain(*operations)
            assert [None if type(one) is Failure else one for one in results] == list(map(model.run, operations))
            if step % 12 == 5:
                store.freeze()
                changes = {GROUP: real.state.change()}
            elif step % 12 == 8:
                await durable(lambda done, changes=changes: store.write_frozen(changes, done))
                oldest = rng.randint(oldest + 1, model.revision)
                assert real.plain(CompactTo(0, oldest)) == fake.plain(CompactTo(0, oldest)) == [model.revision]
                fake.reload()
            for revision in (0, 0, oldest, rng.randint(oldest, model.revision)):
                request = replace(random_range(rng, model.revision), revision=revision)
                expected = ranged(model.at[revision or model.revision], request, model.revision)
                assert read_all_parts(real, request) == expected
                assert read(real, txn(request)).results == [None if revision else expected]
                uncounted = read_all_parts(real, replace(request, counted=False))
                assert (uncounted.items, uncounted.more) == (expected.items, expected.more)
        assert real.state.history == fake.state.history


@pytest.mark.parametrize("seed", range(3))
async def test_pages_and_counts_stay_exact_while_the_keyspace_is_written(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(etcd_reads, "PAGE_KEYS", 8)
    monkeypatch.setattr(etcd_reads, "COUNT_KEYS", (12, 100, 2_048)[seed])
    monkeypatch.setattr(interval_counts, "INTERVAL_KEYS", 5)
    rng, model, machine = random.Random(seed), Model(), Machine()
    keys, loop = [b"%03d" % number for number in range(200)], asyncio.get_running_loop()

    def write(count):
        for _ in range(count):
            at = rng.randrange(len(keys) - 9)
            remove = Remove(keys[at], keys[at + rng.randint(1, 9)])
            operation = txn(remove if rng.random() < 0.15 else Update(keys[at], rng.randbytes(2)))
            assert machine.plain(operation) == [model.run(operation)]

    with contextlib.closing(LmdbBackend(loop, tmp_path) if seed % 2 else MemoryBackend(loop)) as backend:
        store = backend.state()
        await durable(lambda done: store.create_shard(GROUP, machine.store.images[GROUP], done))
        machine.state = load(store)
        configured(machine)
        write(200)
        for step in range(60):
            if step % 10 == 2:
                store.freeze()
                changes = {GROUP: machine.state.change()}
            elif step % 10 == 6:
                await durable(lambda done, changes=changes: store.write_frozen(changes, done))
            write(5)
            start, end = rng.choice(keys[:100]), rng.choice((b"", *keys[150::10]))
            for revision in (0, rng.randint(model.revision - 100, model.revision)):
                request = Range(0, start, end, rng.choice((1, 15, 30)), revision, count_only=rng.random() < 0.3)
                expected = ranged(model.at[revision or model.revision], request, model.revision)
                assert read_all_parts(machine, request) == expected


async def test_a_first_page_is_one_part_once_its_range_was_counted():
    machine = Machine()
    with contextlib.closing(MemoryBackend(asyncio.get_running_loop())) as backend:
        store = backend.state()
        await durable(lambda done: store.create_shard(GROUP, machine.store.images[GROUP], done))
        machine.state = load(store)
        configured(machine)
        for at in range(0, 6_000, 500):
            machine.plain(*[Put(0, b"%04d" % number, b"") for number in range(at, at + 500)])
        page = Range(0, b"0", b"9", 500)
        assert read(machine, page).cursor is not None
        assert read_all_parts(machine, page).count == 6_000
        machine.plain(txn(Remove(b"0100", b"0110"), Remove(b"3000", b"3100"), Update(b"4000a", b"")))
        part = read(machine, page)
        assert (len(part.items), part.count, part.more, part.cursor) == (500, 5_891, True, None)


def test_other_keyspaces_refuse_the_operations_and_etcd_keyspaces_do_not_split():
    machine = configured(etcd=False)
    results = machine.plain(txn(), CompactTo(0, 0)) + machine.state.read(1, [ALL, txn(), Describe(0)])
    assert [one.reason for one in results] == [NOT_ETCD] * 5
    state = configured().state
    assert state.apply_split(state.applied_index + 1, 1, STAMP, Split(1, 1, PREFIX + b"k", 9, 0)) == ONE_SHARD


def test_revisions_outside_the_history_are_refused_without_effect():
    machine = configured()
    assert machine.plain(Put(0, b"k", b""), Put(0, b"k", b""), CompactTo(0, 3)) == [2, 3, 3]
    for revision, expected in ((2, (Code.COMPACTED, "")), (4, (Code.INVALID, FUTURE_REVISION))):
        past = replace(ALL, revision=revision)
        results = [read(machine, past), *machine.plain(txn(Update(b"k", b""), past), CompactTo(0, revision))]
        assert {(one.code, one.reason) for one in results} == {expected}
    assert codes(machine.plain(CompactTo(0, 3), CompactTo(0, -1))) == [Code.COMPACTED] * 2
    described = read(machine, Describe(0))
    assert (described.revision, described.compacted, described.applied_index) == (3, 3, machine.state.applied_index)


def test_a_retry_gets_the_stored_result_after_a_restart():
    machine = configured()
    operations = txn(Update(b"k", bytes(5_000), 7), txn(ALL, Remove(b"", b"", True)), seq=1), CompactTo(2, 2)
    first = machine.do(*operations)
    machine.reload()
    assert machine.do(*operations) == first
    assert first[1] == machine.state.revision == 2
    assert machine.state.answer_bytes > 10_000


def test_only_the_outermost_owner_may_attach_keys():
    machine, attach = configured(), txn(Update(b"k", b"", 7), owner="alice")
    outer = txn(attach, owner="alice")
    set_owner(owned_operations([outer]), "bob", admin=False)
    assert machine.plain(outer) == [NOT_OWNER]
    machine.plain(attach, txn(Update(b"k", b"new", None), owner="bob"))
    assert read(machine, ALL).items == [KeyValue(b"k", b"new", 3, 2, 2, 7)]


def test_the_lock_of_a_snapshot_delays_only_writes_to_its_range():
    machine = configured()
    machine.plain(Prepare(0, b"a", b"c", Attempt(bytes(16), None, 1, STAMP), None))
    assert machine.plain(txn(txn(Update(b"b", b""))), txn(Remove(b"", b""))) == [LOCKED] * 2
    assert codes(machine.plain(txn(ALL, Update(b"c", b""), Remove(b"b", b"b")))) == [None]


def test_remove_is_atomic_up_to_its_limit(monkeypatch):
    machine = configured()
    machine.plain(*[Put(0, b"%05d" % number, b"") for number in range(25_001)])
    assert machine.plain(txn(Remove(b"", b""))) == [READS_TOO_MUCH]
    done, later = machine.plain(txn(Remove(b"00001", b"")), txn(ALL))
    assert (done.results, later.code) == ([Changed(25_003, 25_000)], Code.OVERLOADED)
    assert read_all_parts(machine, replace(ALL, revision=25_002, count_only=True)).count == 25_001
    monkeypatch.setattr(nested, "_SEARCHED_MAX", 1)
    assert machine.plain(txn(Remove(b"", b""), ALL, ALL)) == [TOO_MANY_RANGES]


def test_large_values_are_refused_before_they_exceed_history_or_a_response(monkeypatch):
    assert change_bytes(Change(b"", 1, None, None)) <= nested.CHANGE_BYTES
    machine, keys = configured(), [b"%02d" % number for number in range(12)]
    machine.plain(*[Put(0, key, bytes(MIB)) for key in keys])
    for steps in ([Remove(b"", b"")], [Update(key, None) for key in keys[:6]]):
        assert machine.plain(txn(*steps)) == [CHANGES_TOO_LARGE]
    assert read(machine, txn(ALL)).code == Code.TOO_LARGE
    gets = [Range(0, key, key + b"\0") for key in keys]
    assert codes(machine.state.read(1, gets)) == [None] * 8 + [Code.OVERLOADED] * 4
    monkeypatch.setattr(change_log, "PREVIOUS_BYTES_MAX", 13 * MIB)
    assert codes(machine.do(txn(Remove(b"01", b"")), txn(Remove(b"", b""), seq=1), Put(2, b"00", b""))) == [
        None,
        Code.OVERLOADED,
        Code.OVERLOADED,
    ]
    assert machine.state.history.compacted_revision == 0


def test_validation_bounds_depth_and_size():
    deepest = txn(Update(b"k", b""))
    for _ in range(128):
        deepest = txn(deepest)
    machine = configured()
    results = machine.do(*decode_mutations(encode([deepest]), Limits()))
    machine.reload()
    assert encode(machine.do(deepest)) == encode(results)
    for step in (deepest, txn(*[txn(*[ALL] * 100)] * 100), Update(b"k", bytes(2 * MIB)), Remove(b"", bytes(4_098))):
        with pytest.raises(TooLarge):
            decode_mutations(encode([txn(step)]), Limits())
    for step in (
        Update(b"", b""),
        Update(b"k", b"", 1 << 63),
        replace(ALL, limit=-1),
        NestedTxn(0, [Compare(b"k", "value", "<", 1)], []),
    ):
        with pytest.raises(Invalid):
            decode_mutations(encode([txn(step)]), Limits())
    for data in (encode([deepest]), b"\x91" + b"\x94\x31\x00\x90\x91" * 100_000):
        with pytest.raises(Invalid):
            decode_reads(data, Limits())


def test_damaged_requests_are_refused_or_applied():
    rng, machine, applied = random.Random(1), configured(), 0
    for _ in range(1_000):
        data = bytearray(encode([random_txn(rng, machine.state.revision, depth=1)]))
        data[rng.randrange(min(len(data), 100))] = rng.choice([0, 0xC0, 0xFF, rng.randrange(256)])
        with contextlib.suppress(Invalid, TooLarge):
            applied += len(machine.plain(*decode_mutations(bytes(data), Limits())))
    assert 100 < applied < 900


def test_golden_bytes():
    steps = [Update(b"k", None, 7), txn(Remove(b"a", b"b", True))]
    operations = [NestedTxn(1, [CompareRange(b"a", "lease", "<", -1, b"b")], steps, [ALL], "o"), CompactTo(2, 3)]
    stored = bytes.fromhex(
        "92 963101 91 9603c40161a56c65617365a13cffc40162 92 952fc4016bc007c2 96310090 91 9430c40161c40162c3 90a0"
        "91 9c2e00c400c4000000c2c2a36b6579c2c0c3 a16f 93320203"
    )
    assert encode(operations) == stored
    assert decode_mutations(stored, Limits()) == operations
    done = NestedDone(5, True, [Ranged(4, [KeyValue(b"k", b"v", 4, 3, 2, 7)], 1), Changed(5, 1), None])
    assert encode([done, Describe(0), Described(1, 2, 3, 4, 5)]) == bytes.fromhex(
        "93 941b05c3 93 961904 9196c4016bc4017604030207 01c2c0 941a050190 c0 923300 961c0102030405"
    )
