"""A large delete under the rules of 0.5, which lets writes of other keys take revisions before it."""

import asyncio
import contextlib
import random
from itertools import count, takewhile

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.base.errors import Code, DamagedRecord
from kvstore.operations import Compare, Failure, Found, Get, GetAt, KeyHistory, Put, Restore, TimedPut
from kvstore.operations.etcd import Changed, CompactTo, NestedDone, NestedTxn, Range, Remove, Update
from kvstore.operations.leases import (
    ForgetKeys,
    GrantLease,
    InspectLease,
    KeyLease,
    LeaseRevoked,
    RevokeLease,
    home_key,
)
from kvstore.server.state import large_delete, nested
from kvstore.server.state.command import Maintain
from kvstore.server.state.deletion import DELETING
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.maintenance import RULES_0_5, Activate, Compact, Expire, ExpireLeases
from kvstore.storage.planes import EARLY, TIMERS
from tests.server.state.deleting import (
    DOOMED,
    MORE,
    SETTINGS,
    WIPE,
    activated,
    changes_after,
    complete,
    filled,
    halfway,
    small_steps,  # noqa: F401
)
from tests.server.state.etcd_model import KEYS, LEASES, Model, random_bounds, random_txn, ranged
from tests.server.state.etcd_shard import ALL, read, read_all_parts, txn
from tests.server.state.machine import GROUP, OTHER, PREFIX, Machine, write
from tests.server.state.stores import flush, load
from tests.storage.backends import LmdbBackend, MemoryBackend, durable
from tests.storage.planes import install

ACTIVATE = Maintain.of(1, [Activate(SETTINGS, RULES_0_5)])


def upgraded(machine):
    machine.entry(ACTIVATE)
    return machine


def early_ranges(machine):
    return [blocks for blocks in machine.state.image().history if blocks[2] > EARLY]


def model_changes(model, after):
    def fields(one):
        return one and (one.value, one.mod_revision, one.create_revision, one.version, one.lease)

    return [
        (revision, key, fields(new), fields(old))
        for revision in range(after + 1, model.revision + 1)
        for key in sorted(KEYS)
        if (old := model.at[revision - 1].get(key)) != (new := model.at[revision].get(key))
    ]


def stored_changes(machine, after):
    def fields(one, lease):
        return one and (one.value, one.mod_revision, one.create_revision, one.version, lease)

    changes = []
    while after < machine.state.revision:  # a page ends after a divided revision
        page = changes_after(machine, after)
        changes, after = changes + page, page[-1].revision
    return [
        (one.revision, one.key, fields(one.record, one.lease), fields(one.previous, one.previous_lease))
        for one in changes
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_it_acts_as_if_it_ran_after_the_writes_that_passed_it(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(nested, "SPREAD_KEYS", seed % 2)
    monkeypatch.setattr(large_delete, "STEP_KEYS", (1, 4, 8, 2)[seed])
    rng, model, machine, passed = random.Random(seed), Model(), Machine(), 0
    leases, loop = (0, *LEASES) if seed % 3 else (0,), asyncio.get_running_loop()
    with contextlib.closing(LmdbBackend(loop, tmp_path) if seed == 1 else MemoryBackend(loop)) as backend:
        store = backend.state()
        await durable(lambda done: store.create_shard(GROUP, machine.store.images[GROUP], done))
        machine.state = load(store)
        upgraded(activated(machine))
        for seq in range(1, 120):
            before = model.revision
            fill = txn(*[Update(key, b"1", rng.choice(leases)) for key in rng.sample(KEYS, 9)])
            assert machine.plain(fill) == [model.run(fill)]
            operation = replace(random_txn(rng, model.revision), seq=seq)
            for branch in (operation.then, operation.otherwise):
                branch.insert(rng.randint(0, len(branch)), Remove(*random_bounds(rng)))
            machine.do(operation)
            while machine.state.deletion is not None:
                puts = [txn(Update(key, b"2", rng.choice(leases))) for key in rng.sample(KEYS, 5)]
                for other in (random_txn(rng, model.revision), *puts):
                    revision, (result,) = model.revision, machine.plain(other)
                    if result is not LOCKED:
                        assert (None if type(result) is Failure else result) == model.run(other)
                        passed += model.revision > revision
                assert machine.do(operation) == [DELETING]
                machine.entry(MORE)
                if rng.random() < 0.1:
                    await flush(store, machine.state)
                    machine.state = load(store)
            (result,) = machine.do(operation)
            assert (None if type(result) is Failure else result) == model.run(operation)
            assert stored_changes(machine, before) == model_changes(model, before)
            for revision in range(before, model.revision + 1):
                request = replace(ALL, revision=revision)
                assert read_all_parts(machine, request) == ranged(model.at[revision], request, model.revision)
            for key, one in model.at[model.revision].items():
                attached = machine.state.leases.of_key(PREFIX + key)
                assert attached == (KeyLease(one.lease, one.mod_revision) if one.lease else None)
            if seq % 10 == 0:
                machine.plain(CompactTo(0, before))
    assert passed > 30


def test_only_its_own_keys_and_those_of_its_conditions_wait():
    machine = upgraded(filled())
    guarded = NestedTxn(1, [Compare(b"a", "version", "==", 1)], WIPE.then, [])
    assert machine.do(guarded) == [DELETING]
    machine.entry(MORE)
    assert machine.plain(Put(0, b"a", b""), Put(0, b"k00", b""), Put(0, b"k99", b""), txn(ALL)) == [LOCKED] * 4
    assert machine.state.read(1, [Get(0, b"k19"), Get(0, b"a")]) == [LOCKED, Found(b"old", 2, 2, 1)]
    assert machine.plain(Put(0, b"b", b""), Put(0, b"z", b""), CompactTo(0, 4)) == [3, 4, 4]
    complete(machine)
    assert machine.do(guarded) == [NestedDone(5, True, [Changed(5, 20)])]
    assert [(one.key, one.revision) for one in changes_after(machine, 4)] == [(key, 5) for key in DOOMED]
    assert read(machine, GetAt(0, b"k07", 4)) == Found(b"old", 2, 2, 1)
    assert [one.revision for one in read(machine, KeyHistory(0, b"k07", 0, 10)).changes] == [5]


@pytest.mark.parametrize("leased", [b"k00", b"k19", b"guard", b"put"])
def test_leases_and_ttls_end_meanwhile_and_leave_its_keys_alone(leased):
    machine = upgraded(filled())
    machine.plain(TimedPut(0, b"b", b"", 5), txn(Update(b"c", b"", 7), Update(b"d", b"", 8)))
    if leased != b"put":
        machine.plain(txn(Update(leased, b"", 7)))
    put = Update(b"put", b"", 7 if leased == b"put" else 0)
    assert machine.do(NestedTxn(1, [Compare(b"guard", "version", "<", 2)], [*WIPE.then, put], [])) == [DELETING]
    machine.entry(MORE)  # which reaches k00
    home, timed, before = PREFIX + home_key(8), PREFIX + b"b", machine.state.revision
    key_timer, lease_timer = machine.state.timers.get(timed), machine.state.leases.timers.get(home)
    assert read(machine, InspectLease(0, 8, 10)).keys == [b"d"]
    assert (read(machine, InspectLease(0, 7, 10)) is LOCKED) == (leased in (b"k19", b"guard"))
    machine.entry(
        Maintain.of(1, [Expire(TIMERS, [(timed, key_timer.serial)]), ExpireLeases([(home, lease_timer.serial)])])
    )
    assert machine.plain(RevokeLease(0, 7)) == [LeaseRevoked(True, leased == b"k00", before + 3)]
    assert [one.key for one in changes_after(machine, before)] == [b"b", b"d", b"c"]
    complete(machine)
    assert [one.key for one in changes_after(machine, before + 3)] == [*DOOMED, b"put"]
    assert machine.plain(ForgetKeys(0, 7, 0, [], True)) == [0]
    assert (read(machine, InspectLease(0, 7, 10)), read(machine, Get(0, leased))) == (None, None)


def test_a_lease_whose_home_key_is_in_its_range_can_be_used():
    machine, lease = halfway(upgraded(filled())), ord("k") - 0x30
    assert home_key(lease).startswith(b"k")
    machine.plain(GrantLease(0, lease, 5_000))
    assert machine.plain(txn(Update(b"z", b"", lease)))[0].revision == 3
    assert machine.plain(txn(Range(0, home_key(lease), home_key(lease) + b"\0"), Update(b"z", b"", lease))) == [LOCKED]
    assert machine.plain(RevokeLease(0, lease)) == [LeaseRevoked(True, True, 4)]


@pytest.mark.parametrize("cause", ["began under older rules", "filters", "too many in the history"])
def test_it_holds_all_writes_if_it_cannot_change_its_revision(cause, monkeypatch):
    machine = filled() if cause == "began under older rules" else upgraded(filled())
    if cause == "too many in the history":
        monkeypatch.setattr(large_delete, "RENUMBERED_MAX", 0)
    filtered = [Range(0, b"a", b"b", filters=(4, 0, 0, 0))] * (cause == "filters")
    assert machine.do(txn(*WIPE.then, *filtered, seq=1)) == [DELETING]
    assert upgraded(machine).plain(Put(0, b"z", b"")) == [LOCKED]
    assert len(msgspec.msgpack.decode(machine.state.image().meta[1:])[-1]) == 12  # the fields that 0.4 reads
    complete(machine)
    assert (machine.state.history.renumbered, len(changes_after(machine, 2))) == ((), 20)


def test_its_parts_are_kept_exactly_as_long_as_its_revision():
    machine = halfway(upgraded(filled()))
    machine.plain(Put(0, b"b", b""), Put(0, b"z", b""), CompactTo(0, 4))
    kept = early_ranges(machine)
    complete(machine)
    machine.plain(Put(0, b"b", b""), CompactTo(0, 5))
    assert early_ranges(machine) == kept != []
    machine.plain(CompactTo(0, 6))
    assert (early_ranges(machine), machine.state.history.renumbered) == ([], ())


def test_it_completes_without_history_on_a_full_disk():
    machine = halfway(upgraded(filled()))
    machine.entry(Maintain.of(1, [Compact(2_000, 10)]))
    assert machine.plain(Put(0, b"z", b"")) == [3]
    complete(machine)
    assert machine.do(WIPE) == [NestedDone(4, True, [Changed(4, 20)])]
    assert (changes_after(machine, 3).code, machine.state.image().history) == (Code.COMPACTED, ())


def test_it_follows_a_recovery_that_raised_the_revision():
    machine = halfway(upgraded(filled()))
    machine.plain(Restore(0, b"", 1 << 45, []), CompactTo(0, 1 << 45))
    machine.reload()
    complete(machine)
    assert {one.revision for one in changes_after(machine, 1 << 45)} == {(1 << 45) + 1}


def test_a_failed_entry_changes_nothing():
    machine, twin = upgraded(filled(lease=7)), upgraded(filled(lease=7))
    wipe = txn(*WIPE.then, Update(b"put", b"", 7), seq=1)
    entry = [write(wipe), write(Put(1, b"z", b""), session=OTHER), *[MORE] * 30]
    with pytest.raises(DamagedRecord):
        machine.entry(*entry, replace(MORE, operations=write(WIPE).operations))
    assert machine.dump() == twin.dump()
    assert machine.entry(*entry) == twin.entry(*entry)
    assert (machine.dump(), machine.state.revision) == (twin.dump(), 4)


@pytest.mark.parametrize("is_complete", [False, True])
async def test_a_snapshot_has_its_parts(is_complete):
    loop, machine = asyncio.get_running_loop(), Machine()
    with contextlib.closing(MemoryBackend(loop)) as one, contextlib.closing(MemoryBackend(loop)) as other:
        source, target = one.state(), other.state()
        await durable(lambda done: source.create_shard(GROUP, machine.store.images[GROUP], done))
        machine.state = load(source)
        upgraded(activated(machine)).plain(txn(*[Update(key, b"old") for key in DOOMED]))
        halfway(machine).plain(Put(0, b"z", b""))
        if is_complete:
            complete(machine)
        await flush(source, machine.state)
        reader = source.open_snapshot(GROUP, machine.state.descriptor.start, machine.state.descriptor.end)
        await install(target, reader.header, list(takewhile(bool, map(reader.chunk, count()))))
        reader.close()
        machine.state = load(target)
        complete(machine)
        assert [(one.key, one.revision) for one in changes_after(machine, 3)] == [(key, 4) for key in DOOMED]
